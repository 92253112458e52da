/* step-start PROGRAM ARG0 [ARG...], with PROGRAM as its argv[0]: offers a start by exec for a step that was caught before its first
 * instruction (mig/migration/redirect_exec.py). It is static, because the environment is the step's. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "mosrun.h"

int main(int argc, char **argv)
{
	if (argc < 2)
		return 2;
	int offer = offer_start(argv[0], argv + 1);
	fcntl(offer, F_GETFD); /* the tracer takes the descriptor at this call, and detaches */
	if (offer >= 0)
		await_start(offer, argv[0], argv + 1);
	execv(argv[0], argv + 1);
	fprintf(stderr, "mosrun: %s (%d) could not be executed at home, and has not run: %s; run this step again\n", argv[0], getpid(), strerror(errno));
	return 126;
}
