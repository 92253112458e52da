/* See fifos.c. */
#pragma once

typedef int opener(int dirfd, const char *name, int flags, int mode);

/* Opens `name`, which is relative to the guest's root, by `open_at`.  Returns -1 with errno, or -2 if it is no pipe that awaits a writer. */
__attribute__((visibility("hidden"))) int open_awaiting(opener *open_at, int dirfd, const char *name, int flags);
