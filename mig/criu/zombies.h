/* See zombies.c. */

/* to be called with each file that CRIU has opened by a relative name */
__attribute__((visibility("hidden"))) void note_core_image(const char *name, int fd);

/* to be called before a process sends sig to itself; returns the signal to send */
__attribute__((visibility("hidden"))) int prepare_zombie(int sig);
