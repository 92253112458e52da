/* See deleted_names.c. */
#pragma once

#include <sys/types.h>

/* Corrects the `n` bytes that readlink(2) has returned for `link` in `target`, which has room for `size`.  Returns the new length. */
__attribute__((visibility("hidden"))) ssize_t use_existing_name(const char *link, char *target, ssize_t n, size_t size);
