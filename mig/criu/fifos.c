/* Part of shim.so and sandbox.so: restores the readers of a named pipe that has had no writer yet.
 *
 * CRIU opens each named pipe with O_RDWR for a moment, so that the real open does not block. After that writer a reader polls as hung up.
 * MIG_AWAITING names a file that lists the pipes for which CRIU gets a non-blocking reader instead (mig.criu.pipe_data).
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "fifos.h"

static int awaits_writer(const char *name)
{
	const char *list = getenv("MIG_AWAITING");
	FILE *f = list ? fopen(list, "re") : NULL;
	char *path = NULL;
	size_t size = 0;
	int found = 0;

	while (f && !found && getdelim(&path, &size, 0, f) > 1)
		found = !strcmp(path + 1, name);
	free(path);
	if (f)
		fclose(f);
	return found;
}

int open_awaiting(opener *open_at, int dirfd, const char *name, int flags)
{
	static char opened[PATH_MAX];
	static int reader = -1;

	if (reader >= 0 && !strcmp(name, opened)) {
		/* a second open could miss a writer that the first has unblocked */
		int copy = fcntl(reader, F_SETFL, flags) ? -1 : fcntl(reader, F_DUPFD, 0);
		reader = -1;
		return copy;
	}
	if (flags != O_RDWR || strlen(name) >= sizeof opened || !awaits_writer(name))
		return -2;
	strcpy(opened, name);
	return reader = open_at(dirfd, name, O_RDONLY | O_NONBLOCK, 0);
}
