/* The reverse deputy: the program that a guest's child runs in its parent's cell after it has been split off, under its original pid.
 *
 * It reports the signals that the guest's processes send to it, repeats the child's stops and exit status for its parent, and relays the
 * pipes between the child and the rest of the guest.  Its link is a SOCK_SEQPACKET socket that the keeper proxies to the home agent, so
 * it moves on with its parent like any other process.  No libc; x86-64.
 *
 * A process is not told whether a signal was for it or for its group.  So it has a child, the group monitor, which only a signal to
 * the group reaches, and which shares its link.
 *
 * environment: DEPUTY=<link fd>,<signals to drop, hex mask>,<comm>   PIPES=<number>,<fd>,<mode>,...
 * packets:     from us  H hello   S a signal (a = number, b = 1 if it must be forwarded, data = struct sender)
 *                       D data read from pipe a (none: EOF)   A all data was written to pipe a   B pipe a has no reader
 *              monitor  G signal a was sent to the group (data as for S)   K the reverse deputy was killed, but not its group
 *              to us    W write the data to pipe a   R read from pipe a once   C close pipe a
 *                       Z stop by signal a, unless we have had other than b SIGCONTs   P cancel the signal at our parent's death
 *                       X end as wait status a says; if b, a child goes on with the pipes
 * The layout is mirrored in mig/agent/split/relay.py. */

#include "syscalls.h"
#include "signals.h"

enum {
	WRITE = 1, OPEN = 2, CLOSE = 3, POLL = 7, DUP2 = 33, SETITIMER = 38,
	SENDTO = 44, CLONE = 56, WAIT4 = 61, CHDIR = 80, RT_SIGTIMEDWAIT = 128, PRCTL = 157, SETRLIMIT = 160,
	GETPPID = 110, SIGNALFD4 = 289, CLOSE_RANGE = 436,
};
enum { SIGRTMAX = 64 };
enum { POLLIN = 1, POLLOUT = 4, POLLERR = 8, O_WRONLY = 1, O_NONBLOCK = 04000, MSG_NOSIGNAL = 0x4000 };
enum { EINTR = 4, EAGAIN = 11, ECONNRESET = 104 };
enum { RLIMIT_CORE = 4, PR_SET_PDEATHSIG = 1, PR_SET_DUMPABLE = 4, PR_SET_NAME = 15, WNOHANG = 1, WALL = 0x40000000 };
enum { PIPES = 32, CHUNK = 65536, HEAD = 16 };
enum mode { UNUSED, READS, WRITES };

struct pollfd { int fd; short events, revents; };
struct sender { int code, pid, uid, pad; L value; };
struct packet { unsigned char op, pad[3]; int a; L b; union { char data[CHUNK]; struct sender sender; }; };
struct siginfo { int signo, err, code, pid, uid, unused[7]; L value, rest[9]; }; /* struct signalfd_siginfo */
struct pipe { enum mode mode; L done, size; char data[CHUNK]; };

static struct pollfd fds[PIPES + 2], *const signals = fds + PIPES, *const link = fds + PIPES + 1;
static struct pipe pipes[PIPES];
static struct packet packet;
static L continues, pid, monitor;
static U pending_at_start;

static void report(int op, int a, L b, L size)
{
	packet.op = op, packet.a = a, packet.b = b;
	while (sc6(SENDTO, link->fd, (L)&packet, HEAD + size, MSG_NOSIGNAL, 0, 0) == -EINTR)
		;
}

static void report_signal(int op, int sig, L b, struct sender sender)
{
	packet.sender = sender;
	report(op, sig, b, sizeof sender);
}

/* Have the group monitor report what is pending, and exit.  SIGRTMAX is the last signal that it takes. */
static void end_monitor(void)
{
	if (monitor > 0) {
		sc(KILL, monitor, SIGCONT, 0, 0);
		sc(KILL, monitor, SIGRTMAX, 0, 0);
		while (sc(WAIT4, monitor, 0, 0, 0) == -EINTR)
			;
	}
	monitor = 0;
}

static void reap(void)
{
	for (L child; (child = sc(WAIT4, -1, 0, WALL | WNOHANG, 0)) > 0;) /* the originals of the child's descendants, as a rule */
		if (child == monitor)
			monitor = 0;
}

static void finish(int status)
{
	L none[2] = { 0, 0 };
	end_monitor();
	if (status & 127) {
		sc(SETRLIMIT, RLIMIT_CORE, (L)none, 0, 0);
		sc(PRCTL, PR_SET_DUMPABLE, 0, 0, 0);
		act(status & 127, 0);
	}
	sc(EXIT_GROUP, status & 127 ? 128 + (status & 127) : status >> 8 & 255, 0, 0, 0);
}

static void close_pipe(int i)
{
	if (pipes[i].mode)
		sc(CLOSE, fds[i].fd, 0, 0, 0);
	pipes[i].mode = UNUSED, fds[i].fd = -1;
}

static void serve_writer(int i)
{
	struct pipe *p = pipes + i;
	L n = fds[i].revents & POLLERR ? -1 : 0;

	while (n >= 0 && p->done < p->size && (n = sc(WRITE, fds[i].fd, (L)(p->data + p->done), p->size - p->done, 0)) > 0)
		p->done += n;
	if (n == -EAGAIN || n == -EINTR)
		return;
	fds[i].events = 0;
	if (n < 0)
		close_pipe(i);
	report(n < 0 ? 'B' : 'A', i, 0, 0);
}

static void serve_reader(int i)
{
	L n = sc(READ, fds[i].fd, (L)packet.data, CHUNK, 0);

	if (n == -EAGAIN || n == -EINTR)
		return;
	if (n < 0)
		finish(SIGKILL); /* never a false EOF */
	fds[i].fd = ~fds[i].fd; /* poll ignores it until the next request */
	report('D', i, 0, n);
}

static void serve_link(void)
{
	L size = sc(READ, link->fd, (L)&packet, sizeof packet, 0);
	int i = packet.a;

	if (size == -EINTR || size == -ECONNRESET) /* the latter comes once, ahead of the queued orders */
		return;
	if (size < HEAD)
		finish(sc(GETPID, 0, 0, 0, 0) == pid ? SIGKILL : 0);
	if (packet.op == 'Z') {
		if (packet.b == continues)
			stop(packet.a, 1);
	} else if (packet.op == 'P')
		sc(PRCTL, PR_SET_PDEATHSIG, 0, 0, 0);
	else if (packet.op == 'X') {
		end_monitor();
		if (!packet.b || sc(CLONE, SIGCHLD, 0, 0, 0))
			finish(packet.a);
		sc(PRCTL, PR_SET_NAME, (L)"mig-deputy", 0, 0);
	} else if (i < 0 || i >= PIPES)
		finish(SIGKILL);
	else if (!pipes[i].mode) {
		if (packet.op != 'C')
			report(packet.op == 'R' ? 'D' : 'B', i, 0, 0);
	} else if (packet.op == 'W') {
		pipes[i].done = 0, pipes[i].size = size - HEAD, fds[i].events = POLLOUT;
		for (L at = 0; at < size - HEAD; at++)
			((volatile char *)pipes[i].data)[at] = packet.data[at];
	} else {
		if (fds[i].fd < 0)
			fds[i].fd = ~fds[i].fd;
		if (packet.op == 'C')
			close_pipe(i);
	}
}

static void serve_signal(void)
{
	static struct siginfo si;

	if (sc(READ, signals->fd, (L)&si, sizeof si, 0) != sizeof si)
		return;
	continues += si.signo == SIGCONT;
	if (si.signo == SIGCHLD && si.code > 0)
		reap();
	else if (si.signo == SIGCONT && continues == 1 && pending_at_start >> (SIGCONT - 1) & 1 && !si.pid)
		report('S', SIGCONT, 1, 0); /* it came during the split, when home's signals were held, so the child has not had it */
	else /* the keeper has no pid here, and what it or the terminal sends reaches the child through its deputy at home */
		report_signal('S', si.signo, si.code <= 0 && si.pid && si.pid != sc(GETPID, 0, 0, 0, 0),
			      (struct sender){ si.code, si.pid, si.uid, 0, si.value });
}

static U number(char **p, int base)
{
	U v = 0;
	for (; **p && **p != ','; (*p)++)
		v = v * base + (**p <= '9' ? **p - '0' : **p - 'a' + 10);
	if (**p)
		(*p)++;
	return v;
}

/* Give `fd` an open file description of its own that does not block: the guest's other processes may share the present one. */
static void reopen(int fd)
{
	static char path[32] = "/proc/self/fd/";
	int end = 14, own;

	for (int rest = fd; end == 14 || rest; rest /= 10)
		end++;
	path[end] = 0;
	for (int rest = fd; end > 14; rest /= 10)
		path[--end] = '0' + rest % 10;
	if ((own = sc(OPEN, (L)path, O_WRONLY | O_NONBLOCK, 0, 0)) < 0 || sc(DUP2, own, fd, 0, 0) < 0)
		finish(SIGKILL);
	sc(CLOSE, own, 0, 0, 0);
}

/* Close all descriptors but those in `fds`. */
static void close_others(void)
{
	for (U from = 0, next; from < 0xffffffff; from = next + 1) {
		next = 0xffffffff;
		for (int i = 0; i < PIPES + 2; i++)
			if (fds[i].fd >= 0 && (U)fds[i].fd >= from && (U)fds[i].fd < next)
				next = fds[i].fd;
		if (next > from && sc(CLOSE_RANGE, from, next - 1, 0, 0) < 0)
			finish(SIGKILL);
	}
}

static void monitor_group(void)
{
	static struct { int signo, err, code, pad, pid, uid; L value, rest[12]; } si; /* siginfo_t */
	L now[2] = { 0, 0 };

	for (int i = 0; i < PIPES; i++)
		fds[i].fd = -1;
	close_others();
	sc(PRCTL, PR_SET_NAME, (L)"mig-deputy", 0, 0);
	sc(PRCTL, PR_SET_PDEATHSIG, SIGCONT, 0, 0); /* it also ends a stop */
	for (;;) {
		int is_orphan = sc(GETPPID, 0, 0, 0, 0) != pid, sig = sc(RT_SIGTIMEDWAIT, (L)&ALL, (L)&si, is_orphan ? (L)now : 0, SIGSET_BYTES);

		if (sig == -EAGAIN)
			report('K', 0, 0, 0);
		if (sig == -EAGAIN || (sig == SIGRTMAX && si.pid == pid))
			sc(EXIT_GROUP, 0, 0, 0, 0);
		if (sig > 0 && si.code <= 0 && si.pid && si.pid != pid)
			report_signal('G', sig, 0, (struct sender){ si.code, si.pid, si.uid, 0, si.value });
	}
}

static int has_pipes(void)
{
	for (int i = 0; i < PIPES; i++)
		if (pipes[i].mode)
			return 1;
	return 0;
}

__attribute__((used)) void reverse_deputy(L *sp)
{
	char **env = (char **)(sp + 1 + *sp + 1), *config, *list;
	L zero[4] = { 0, 0, 0, 0 };
	U drop;

	if (!env[0] || env[0][0] != 'D' || !env[1] || env[1][0] != 'P')
		sc(EXIT_GROUP, 2, 0, 0, 0);
	config = env[0] + sizeof "DEPUTY", list = env[1] + sizeof "PIPES";
	sc(RT_SIGPROCMASK, SIG_SETMASK, (L)&ALL, 0, SIGSET_BYTES);
	for (int timer = 0; timer < 3; timer++) /* interval timers survive execve */
		sc(SETITIMER, timer, (L)zero, 0, 0);
	for (int i = 0; i < PIPES + 2; i++)
		fds[i].fd = -1;
	pid = sc(GETPID, 0, 0, 0, 0);
	link->fd = number(&config, 10), link->events = POLLIN;
	drop = number(&config, 16);
	while (drop && sc(RT_SIGTIMEDWAIT, (L)&drop, 0, (L)zero, SIGSET_BYTES) > 0)
		; /* pending when the process was dumped: the child has them */
	sc(RT_SIGPENDING, (L)&pending_at_start, SIGSET_BYTES, 0, 0);
	sc(PRCTL, PR_SET_NAME, (L)config, 0, 0);
	sc(CHDIR, (L)"/", 0, 0, 0); /* the child may remove its directory */
	while (*list) {
		U i = number(&list, 10) % PIPES;
		fds[i].fd = number(&list, 10), pipes[i].mode = number(&list, 10);
	}
	close_others();
	for (int i = 0; i < PIPES; i++)
		if (pipes[i].mode == READS)
			fds[i].fd = ~fds[i].fd, fds[i].events = POLLIN;
		else if (pipes[i].mode)
			reopen(fds[i].fd);
	reap();
	if (!(monitor = sc(CLONE, SIGCHLD, 0, 0, 0)))
		monitor_group();
	signals->fd = sc(SIGNALFD4, -1, (L)&ALL, SIGSET_BYTES, O_NONBLOCK), signals->events = POLLIN;
	report('H', pid, 0, 0);
	while (sc(GETPID, 0, 0, 0, 0) == pid || has_pipes()) {
		if (sc(POLL, (L)fds, PIPES + 2, -1, 0) <= 0)
			continue;
		if (signals->revents)
			serve_signal();
		for (int i = 0; i < PIPES; i++)
			if (fds[i].revents)
				pipes[i].mode == READS ? serve_reader(i) : serve_writer(i);
		if (link->revents)
			serve_link();
	}
	finish(0);
}

asm(".globl _start\n"
    "_start: mov %rsp, %rdi\n"
    " and $-16, %rsp\n"
    " call reverse_deputy\n"
    " hlt");
