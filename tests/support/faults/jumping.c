/* For LD_PRELOAD: the time of day is ahead by as many seconds as /run/ahead has bytes.  No namespace has a time of day of its own. */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *t)
{
	int failed = syscall(SYS_clock_gettime, clock, t), was = errno;
	struct stat st;
	if (!failed && clock == CLOCK_REALTIME && !stat("/run/ahead", &st))
		t->tv_sec += st.st_size;
	errno = was;
	return failed;
}
