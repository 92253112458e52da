/* Part of shim.so: reopens the read end of a new pipe for reading and writing if CRIU gives it an odd size (mig.criu.two_way_pipes). */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int newest[2] = {-1, -1};

int pipe(int ends[2])
{
	if (syscall(SYS_pipe, ends))
		return -1;
	newest[0] = ends[0], newest[1] = ends[1];
	return 0;
}

static int reopen(int fd)
{
	char link[32];

	snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
	int both = (int)syscall(SYS_open, link, O_RDWR);
	if (both < 0)
		return -1;
	int ret = dup2(both, fd);
	close(both);
	return ret;
}

int fcntl64(int fd, int command, ...)
{
	static int (*next)(int, int, ...);
	va_list ap;

	va_start(ap, command);
	long argument = va_arg(ap, long);
	va_end(ap);
	if (command == F_SETPIPE_SZ && argument & 1 && fd == newest[1] && getenv("MIG_LEADERS") && reopen(newest[0]) < 0)
		return -1;
	if (!next)
		next = (int (*)(int, int, ...))dlsym(RTLD_NEXT, "fcntl64");
	return next(fd, command, argument);
}
