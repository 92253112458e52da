/* Questions pass mig/relay/busy_poll.c on a machine whose time is ours; the linker gives it the functions below (--wrap).
 *
 * Each three arguments are a period: its milliseconds, the microseconds between two packets (0: none comes), and how many CPUs are idle.
 * For each it prints the share of its packets that were waited for awake.
 */
#include "relay.h"
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

enum { YIELD_NS = 5000 };

static long now = 1000000000000, due; /* when the next packet comes */
static double idle, cpus;
static int slept;

static void pass(long ns, double idle_cpus)
{
	now += ns, idle += idle_cpus > 0 ? ns * idle_cpus : 0;
}

int __wrap_clock_gettime(clockid_t clock, struct timespec *t)
{
	(void)clock;
	t->tv_sec = now / 1000000000, t->tv_nsec = now % 1000000000;
	return 0;
}

ssize_t __wrap_pread(int fd, void *to, size_t room, off_t offset)
{
	(void)fd, (void)offset;
	return snprintf(to, room, "%.2f %.2f\n", now / 1e9, idle / 1e9);
}

int __wrap_sched_yield(void)
{
	pass(YIELD_NS, cpus - 1);
	return 0;
}

int __wrap_epoll_wait(int epoll, struct epoll_event *events, int most, int timeout)
{
	(void)epoll, (void)events, (void)most;
	if (timeout && now < due) {
		slept = 1;
		pass(due - now, cpus);
	}
	return now >= due;
}

int main(int argc, char **argv)
{
	for (int i = 1; i + 2 < argc; i += 3) {
		long end = now + atol(argv[i]) * 1000000, gap = atol(argv[i + 1]) * 1000, packets = 0, awake = 0;
		for (cpus = atof(argv[i + 2]); now < end; packets++) {
			due = gap ? now + gap : end, slept = 0;
			busy_poll_wait(-1, NULL, 1, -1);
			busy_poll_expect();
			awake += !slept;
		}
		printf("%f\n", (double)awake / packets);
	}
	return 0;
}
