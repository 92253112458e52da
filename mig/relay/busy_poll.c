/* busy_poll: between a request and its reply the relay briefly busy-polls, if a CPU would otherwise be idle.
 *
 * Request-response traffic waits for every wake-up on its path, and waking a sleeping process takes up to a third of a packet's cost
 * here. So while packets arrive in quick succession, the relay polls for the next one without sleeping, and yields the CPU to any other
 * task. Idle time is measured again every two seconds, while the relay sleeps normally. A burst that follows a silence uses the idle
 * time of that silence, because most bursts end before a new measurement would.
 *
 * The host's relay polls in the same way for the guest's next file request, which it can often answer itself.
 */
#include "relay.h"
#include <fcntl.h>
#include <sched.h>
#include <stdio.h>
#include <time.h>
#include <unistd.h>

enum { AWAKE_NS = 200000, LOOK_NS = 100000000, KNOWN_NS = 2000000000 };
enum { MIN_CREDIT = 4, MAX_CREDIT = 36, MISS_COST = 4 }; /* a script's requests come in bursts, with a longer gap at each exec */

static int uptime = -1;
static long carried; /* time of the last packet; 0 if another event has occurred since */
static int credit;   /* grows with each packet that comes within AWAKE_NS after another, and shrinks with any other */
static struct {
	long since;
	double idle; /* idle time at the start of the measurement */
} look;

static long now_ns(void)
{
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec * 1000000000L + t.tv_nsec;
}

/* Return the total idle time of all CPUs in nanoseconds, or 0 if unknown. */
static double idle_ns(void)
{
	char text[64] = "";
	double up, idle;
	return pread(uptime, text, sizeof text - 1, 0) > 0 && sscanf(text, "%lf %lf", &up, &idle) == 2 ? idle * 1e9 : 0;
}

void busy_poll_prepare(void)
{
	uptime = open("/proc/uptime", O_RDONLY | O_CLOEXEC);
}

static void restart_sample(long now)
{
	look.since = now, look.idle = idle_ns();
}

/* Return whether a CPU is idle. An eighth of one suffices: in a lab, the relay at the other end busy-polls on the same machine. */
static int cpu_to_spare(long now)
{
	static long until; /* a CPU counts as idle until this time */
	if (now < until)
		return 1;
	if (look.since < until && now - until < LOOK_NS) /* we may have kept it busy ourselves */
		restart_sample(now);
	long span = now - look.since;
	double before = look.idle;
	if (span < LOOK_NS)
		return 0;
	restart_sample(now);
	if (look.idle - before > span / 8)
		until = now + KNOWN_NS;
	return now < until;
}

void busy_poll_expect(void)
{
	carried = now_ns();
}

int busy_poll_wait(int epoll, struct epoll_event *events, int most, int timeout)
{
	long until = carried + AWAKE_NS;
	int n = 0;
	if (!look.since)
		restart_sample(now_ns());
	if (!timeout || !carried)
		return epoll_wait(epoll, events, most, timeout);
	if (credit >= MIN_CREDIT && cpu_to_spare(carried))
		while (!(n = epoll_wait(epoll, events, most, 0)) && now_ns() < until)
			sched_yield();
	if (!n)
		n = epoll_wait(epoll, events, most, timeout);
	credit = now_ns() < until ? credit + (credit < MAX_CREDIT) : credit > MISS_COST ? credit - MISS_COST : 0;
	carried = 0;
	return n;
}
