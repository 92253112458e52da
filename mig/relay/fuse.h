/* FUSE requests that the host's relay answers itself (fuse.c). */
#ifndef RELAY_FUSE_H
#define RELAY_FUSE_H
#include <stddef.h>

/* Answer the request of length n on the device, if its reply does not depend on home. Returns 0 if it must be forwarded. */
int fuse_answer_locally(int device, const unsigned char *request, size_t n);
#endif
