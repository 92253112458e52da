/* A start by exec (mosrun_start.c). */

/* Send the arguments on a new link, and return the descriptor of its other end for omdiscd; -1 if the program must move after its exec. */
int offer_start(const char *program, char **argv);

/* Undo offer_start before executing another program. */
void withdraw_start(int offer);

/* Wait for the outcome of that offer. Returns only if the program is to be executed here: a message if the start has failed, else NULL. */
const char *await_start(int offer, const char *program, char **argv);
