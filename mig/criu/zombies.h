/* See zombies.c. */

/* to be called with each file that CRIU has opened by a relative name */
__attribute__((visibility("hidden"))) void note_core_image(const char *name, int fd);

/* if this process is about to become a zombie, make it the user's */
__attribute__((visibility("hidden"))) void prepare_zombie(void);
