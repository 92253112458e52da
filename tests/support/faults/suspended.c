/* For LD_PRELOAD: what a suspend leaves behind.  CLOCK_MONOTONIC lacks as many milliseconds as /run/suspended has bytes; CLOCK_BOOTTIME
 * does not.  A time namespace cannot do this, as its offsets are fixed once it has a process. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <semaphore.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000LL

static struct timespec add_missing(struct timespec t, int times)
{
	struct stat st;
	int was = errno;
	long long ns = t.tv_sec * SECOND + t.tv_nsec;
	if (!stat("/run/suspended", &st))
		ns += times * st.st_size * 1000000LL;
	errno = was;
	return (struct timespec){ns / SECOND, ns % SECOND};
}

int clock_gettime(clockid_t clock, struct timespec *t)
{
	int failed = syscall(SYS_clock_gettime, clock, t);
	if (!failed && clock == CLOCK_MONOTONIC)
		*t = add_missing(*t, -1);
	return failed;
}

/* Python's sleeps and lock timeouts are deadlines of that clock. */
int clock_nanosleep(clockid_t clock, int flags, const struct timespec *t, struct timespec *left)
{
	struct timespec real = clock == CLOCK_MONOTONIC && (flags & TIMER_ABSTIME) ? add_missing(*t, 1) : *t;
	return ((__typeof__(clock_nanosleep) *)dlsym(RTLD_NEXT, "clock_nanosleep"))(clock, flags, &real, left);
}

int sem_clockwait(sem_t *sem, clockid_t clock, const struct timespec *t)
{
	struct timespec real = clock == CLOCK_MONOTONIC ? add_missing(*t, 1) : *t;
	return ((__typeof__(sem_clockwait) *)dlsym(RTLD_NEXT, "sem_clockwait"))(sem, clock, &real);
}
