/* awake: between a question and its answer the relay waits awake, for a moment, where a CPU would be idle otherwise.
 *
 * Who asks one thing after the other waits for each wake-up on the way, and to wake a process that sleeps takes up to a third of what a packet
 * costs here.  So while packets come one soon after the other, the next one is waited for without sleep, and whoever else wants this CPU has
 * it meanwhile.  Whether a CPU is idle is found out anew every two seconds, while we sleep as ever.  Questions that begin after a silence go
 * by how it was in that silence: most of them are over before a new look would be.
 */
#include "relay.h"
#include <fcntl.h>
#include <sched.h>
#include <stdio.h>
#include <time.h>
#include <unistd.h>

enum { AWAKE_NS = 200000, SOON = 16, LOOK_NS = 100000000, KNOWN_NS = 2000000000 };

static int uptime = -1;
static long carried; /* when the last packet was; 0: something else has happened since */
static int soon;     /* packets in a row that came within AWAKE_NS after another */
static struct {
	long since;
	double idle; /* as it was then */
} look;

static long now_ns(void)
{
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec * 1000000000L + t.tv_nsec;
}

/* Nanoseconds for which CPUs had nothing to do, all together; 0: not known. */
static double idle_ns(void)
{
	char text[64] = "";
	double up, idle;
	return pread(uptime, text, sizeof text - 1, 0) > 0 && sscanf(text, "%lf %lf", &up, &idle) == 2 ? idle * 1e9 : 0;
}

void awake_prepare(void)
{
	uptime = open("/proc/uptime", O_RDONLY | O_CLOEXEC);
}

static void look_anew(long now)
{
	look.since = now, look.idle = idle_ns();
}

/* An eighth of one is enough: between two machines of one host, as in a lab, the relay at the other end waits awake on another. */
static int cpu_to_spare(long now)
{
	static long until; /* there is one */
	if (now < until)
		return 1;
	if (look.since < until && now - until < LOOK_NS) /* we may have kept it busy ourselves */
		look_anew(now);
	long span = now - look.since;
	double before = look.idle;
	if (span < LOOK_NS)
		return 0;
	look_anew(now);
	if (look.idle - before > span / 8)
		until = now + KNOWN_NS;
	return now < until;
}

void awake_carried(void)
{
	carried = now_ns();
}

int awake_wait(int epoll, struct epoll_event *events, int most, int timeout)
{
	long until = carried + AWAKE_NS;
	int n = 0;
	if (!look.since)
		look_anew(now_ns());
	if (!timeout || !carried)
		return epoll_wait(epoll, events, most, timeout);
	if (soon >= SOON && cpu_to_spare(carried))
		while (!(n = epoll_wait(epoll, events, most, 0)) && now_ns() < until)
			sched_yield();
	if (!n)
		n = epoll_wait(epoll, events, most, timeout);
	soon = now_ns() < until ? soon + (soon < SOON) : 0;
	carried = 0;
	return n;
}
