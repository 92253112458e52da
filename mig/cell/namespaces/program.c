/* mig-cell: the program that a cell's own processes execute once they have only to wait. As forks of the keeper they would take 4 MiB each.
 *
 *   mig-cell NAME NUMBER...     occupy a PID, and do the duties of `struct duties`, whose fields are the numbers (program.py)
 *   mig-cell NAME NUMBER... PLAN...    first create a whole cell, whose processes share those duties (create.c)
 *
 * NAME is the name in ps. Messages are packets of msgpack, as mig/messages/cell.py and mig/messages/children.py define them. All signals
 * except SIGCHLD are already ignored.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/sched.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "program.h"

struct duties my;

/* -- children ----------------------------------------------------------------------------------------------------------------------- */

static void report_change(int status, const struct rusage *used)
{
	struct packet p = message(WIFSTOPPED(status) ? "stopped" : WIFCONTINUED(status) ? "continued" : "exited");
	if (WIFSTOPPED(status)) {
		put_int(key(&p, "sig"), WSTOPSIG(status));
	} else if (!WIFCONTINUED(status)) {
		put_int(key(&p, "status"), status);
		put_seconds(key(&p, "utime"), used->ru_utime);
		put_seconds(key(&p, "stime"), used->ru_stime);
	}
	send_packet(my.control, &p, 0);
}

static void reap(void)
{
	struct rusage used;
	int status;
	for (pid_t pid; (pid = wait4(-1, &status, WNOHANG | WUNTRACED | WCONTINUED, &used)) > 0;) {
		/* The leader's death sends SIGHUP to the guest. End the whole cell, so that this is not reported as the guest's own exit. */
		siginfo_t leader = {0};
		if (my.leader && pid == my.guest)
			waitid(P_PID, my.leader, &leader, WEXITED | WNOHANG | WNOWAIT);
		if (leader.si_pid || (pid == my.leader && (WIFEXITED(status) || WIFSIGNALED(status))))
			exit(1);
		if (pid == my.guest)
			report_change(status, &used);
		else if (pid == my.users_parent && WIFSTOPPED(status)) /* it has to report the guest's exit */
			kill(pid, SIGCONT);
	}
}

/* -- the terminal ------------------------------------------------------------------------------------------------------------------- */

static _Noreturn void idle(void)
{
	prctl(PR_SET_NAME, "mig-stand-in");
	syscall(SYS_close_range, 0, ~0U, 0);
	for (;;)
		pause();
}

/* The functions that change the foreground group return -1 and set errno on failure. */
static int give_terminal(int group)
{
	if (tcsetpgrp(my.slave, group))
		return -1;
	if (group != my.background)
		my.foreground = group;
	return 0;
}

/* Give the terminal back to the guest if `on`, and otherwise to a group outside the guest. */
static int switch_terminal(int on)
{
	pid_t now = tcgetpgrp(my.slave);
	if (now < 0)
		return -1;
	if (on) /* ESRCH: that group has exited */
		return now != my.background || !tcsetpgrp(my.slave, my.foreground) || errno == ESRCH ? 0 : -1;
	if (!my.background) {
		pid_t child = fork();
		if (!child)
			idle();
		if (child < 0 || setpgid(child, child))
			return -1;
		my.background = child;
	}
	if (now == my.background)
		return 0;
	my.foreground = now;
	return tcsetpgrp(my.slave, my.background);
}

static void serve_terminal(void)
{
	struct packet order, reply = message("done");
	int got = receive_packet(my.terminal, &order);
	if (got < 0)
		my.terminal = -1; /* the cell is killed with its keeper */
	if (got <= 0)
		return;
	int group = get(&order, "\xa5group");
	if (group >= 0 ? give_terminal(group) : switch_terminal(get(&order, "\xa2on") > 0)) {
		reply = message("failed");
		put_text(key(&reply, "step"), "terminal");
		put_text(key(&reply, "message"), strerror(errno));
	}
	send_packet(my.terminal, &reply, 0);
}

/* -- the PID cursor ----------------------------------------------------------------------------------------------------------------- */

/* Milliseconds between two checks: while the cursor rests, and while it advances by BUSY_FORKS in IDLE_MS. The rest of a range must absorb
 * a sudden burst of BURST_PER_MS forks until the next check. */
enum { IDLE_MS = 50, BUSY_MS = 10, BUSY_FORKS = 8, BURST_PER_MS = 30 };

static int check_ms = IDLE_MS, previous;
static struct report { int first, highest, renew, overrun; } state, reported;
static long next_report;

static int least(int a, int b) { return a < b ? a : b; }

static int most(int a, int b) { return a > b ? a : b; }

static long now_ms(void)
{
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec * 1000L + t.tv_nsec / 1000000;
}

static int read_cursor(void)
{
	char text[16] = "";
	if (pread(my.cursor, text, sizeof text - 1, 0) <= 0)
		die("reading ns_last_pid");
	return atoi(text);
}

/* Restart at the beginning of the range. The kernel skips PIDs that are in use. */
static void rewind_cursor(void)
{
	char text[16];
	int n = snprintf(text, sizeof text, "%d\n", previous = my.first - 1);
	if (pwrite(my.cursor, text, n, 0) != n)
		die("writing ns_last_pid");
}

static void report_cursor(void)
{
	if (!memcmp(&state, &reported, sizeof state) || now_ms() < next_report)
		return;
	struct packet p = message("cursor");
	put_int(key(&p, "first"), state.first);
	put_int(key(&p, "highest"), state.highest);
	put_bool(key(&p, "renew"), state.renew);
	put_bool(key(&p, "overrun"), state.overrun);
	if (send_packet(my.pids, &p, MSG_DONTWAIT)) /* else the next check tries again */
		reported = state, state.overrun = 0, next_report = now_ms() + IDLE_MS;
}

/* Keep the cell's PID allocation inside the range that home has reserved (mig/pids): ask for the next range early, rewind if it is late,
 * and report PIDs outside the range. Only a process of the cell can: ns_last_pid refers to the PID namespace of whoever accesses it. */
static void steer_cursor(void)
{
	struct packet range;
	int got = receive_packet(my.pids, &range);
	if (got < 0) {
		my.pids = -1;
		return;
	}
	int cursor = read_cursor(), forks = cursor - previous, left = my.last - cursor, size = my.last - my.first + 1;
	int overrun = cursor < my.first - 1 || left < 0;
	int late = overrun || (forks && left < most(size / 4, 3 * forks));
	check_ms = abs(forks) * IDLE_MS >= BUSY_FORKS * check_ms ? BUSY_MS : least(IDLE_MS, most(BUSY_MS, left / BURST_PER_MS));
	previous = cursor;
	state.highest = most(state.highest, least(cursor, my.last));
	state.overrun |= overrun;
	if (got) {
		state.first = state.highest = my.first = get(&range, "\xa5" "first");
		my.last = get(&range, "\xa4last");
		state.renew = next_report = 0;
	} else if (!state.renew && (late || left < size * 5 / 8)) {
		state.renew = 1, next_report = 0;
	}
	if (got || late)
		rewind_cursor();
	report_cursor();
}

/* -- signals from home (mig/cell/namespaces/senders.py) ----------------------------------------------------------------------------- */

static struct signal_order {
	uint64_t number, value;
	int by, target, sig, sender; /* `by`: the process that is to execute the order; without a `target`, it is to exit */
	uid_t uid;
	int has_value;
} signal_order;

/* Call kill(2) with the sender's real user ID, and return an errno or 0. The raw system call changes only this thread's ID. */
static int kill_as_user(void)
{
	return syscall(SYS_setresuid, signal_order.uid, -1, -1) || kill(signal_order.target, signal_order.sig) ? errno : 0;
}

static int run_thread(void *error) { return *(int *)error = kill_as_user(); }

/* The two functions below return an errno or 0, or -1 if they could not try. This one uses a thread, because the guest could kill a
 * process that has its user ID. */
static int kill_from_thread(void)
{
	static _Alignas(16) char stack[16384];
	int error = 0, flags = CLONE_VM | CLONE_FILES | CLONE_FS | CLONE_SIGHAND | CLONE_THREAD | CLONE_VFORK;
	return clone(run_thread, stack + sizeof stack, flags, &error) < 0 ? -1 : error;
}

static int kill_from_child(void)
{
	struct clone_args args = {.exit_signal = SIGCHLD, .set_tid = (uintptr_t)&signal_order.sender, .set_tid_size = 1};
	int status = 0;
	long child = syscall(SYS_clone3, &args, sizeof args);
	if (!child)
		_exit(kill_as_user());
	if (child < 0)
		return -1;
	while (waitpid(child, &status, WUNTRACED) > 0 && WIFSTOPPED(status)) /* the guest may answer with any signal */
		kill(child, SIGCONT);
	return WIFEXITED(status) ? WEXITSTATUS(status) : 0;
}

static void send_signal(void)
{
	struct signal_order *o = &signal_order;
	if (recv(my.signals, o, sizeof *o, MSG_DONTWAIT | MSG_PEEK) != sizeof *o || o->by != getpid())
		return;
	if (recv(my.signals, o, sizeof *o, MSG_DONTWAIT) != sizeof *o) /* the keeper has withdrawn it */
		return;
	int64_t reply[2] = {o->number, !o->target ? 0 : o->has_value ? -1 : o->sender == getpid() ? kill_from_thread() : kill_from_child()};
	if (reply[1] < 0) {
		siginfo_t info = {.si_signo = o->sig, .si_code = SI_QUEUE};
		info.si_pid = o->sender, info.si_uid = o->uid, info.si_ptr = (void *)o->value;
		reply[1] = syscall(SYS_rt_sigqueueinfo, o->target, o->sig, &info) ? errno : 0;
	}
	if (send(my.signals, reply, sizeof reply, MSG_NOSIGNAL) < 0 && errno != EPIPE && errno != ECONNRESET)
		die("send");
	if (!o->target)
		exit(0);
}

/* -- a part's placeholders (mig/cell/split/relatives.py) --------------------------------------------------------------------------- */

static void announce_placeholder(int pid, int group, int is_spawner)
{
	struct packet p = message("placeholder");
	put_int(key(&p, "pid"), pid);
	put_int(key(&p, "group"), group);
	put_bool(key(&p, "is_spawner"), is_spawner);
	send_packet(my.reports, &p, 0);
}

/* The new placeholder returns too, and goes on with the caller's loop. */
static void spawn_placeholder(void)
{
	struct packet order;
	int got = receive_packet(my.reports, &order);
	if (got < 0)
		my.spawns = 0;
	if (got <= 0)
		return;
	pid_t pid = get(&order, "\xa3pid"), group = get(&order, "\xa5group");
	struct clone_args args = {.exit_signal = SIGCHLD, .set_tid = (uintptr_t)&pid, .set_tid_size = 1};
	long child = syscall(SYS_clone3, &args, sizeof args);
	if (!child)
		my.spawns = 0;
	if (child <= 0)
		return;
	if (setpgid(pid, group)) /* the group is in another session, or has no leader here */
		setpgid(pid, pid);
	announce_placeholder(pid, group, 0);
}

/* Read all pending signals, and report those that a process of the cell has sent. */
static void read_signals(int signals)
{
	struct signalfd_siginfo info;
	while (read(signals, &info, sizeof info) > 0) {
		if (my.reports < 0 || info.ssi_code > 0 || !info.ssi_pid)
			continue;
		struct packet p = message("signalled");
		put_int(key(&p, "pid"), getpid());
		put_int(key(&p, "sig"), info.ssi_signo);
		put_int(key(&p, "sender"), info.ssi_pid);
		put(key(&p, "uid"), 0xce, info.ssi_uid, 4);
		if (info.ssi_code == SI_QUEUE)
			put(key(&p, "value"), 0xcf, info.ssi_ptr, 8);
		send_packet(my.reports, &p, 0);
	}
	if (errno != EAGAIN)
		die("signalfd");
}

int main(int argc, char **argv)
{
	int numbers[sizeof my / sizeof(int)], count = sizeof numbers / sizeof *numbers;
	if (argc < 2 + count)
		usage();
	prctl(PR_SET_NAME, argv[1]);
	for (int i = 0; i < count; i++)
		numbers[i] = atoi(argv[2 + i]);
	memcpy(&my, numbers, sizeof my);
	if (argc > 2 + count)
		create_cell(argv + 2 + count);
	state.first = state.highest = previous = my.first;
	if (getpid() == 1) { /* an exec that gains capabilities clears the signal */
		struct pollfd keeper = {.fd = my.control};
		if (prctl(PR_SET_PDEATHSIG, SIGKILL) || poll(&keeper, 1, 0))
			return 1;
	}
	sigset_t wanted;
	(my.reports >= 0 ? sigfillset : sigemptyset)(&wanted);
	sigaddset(&wanted, SIGCHLD);
	int signals = sigprocmask(SIG_BLOCK, &wanted, NULL) ? -1 : signalfd(-1, &wanted, SFD_NONBLOCK);
	if (signals < 0)
		die("signalfd");
	if (my.spawns)
		announce_placeholder(getpid(), 0, 1);
	for (;;) {
		int orders = my.spawns ? my.reports : -1, launch = my.launches >= 0 ? my.control : -1;
		struct pollfd sources[] = {{signals, POLLIN, 0}, {my.terminal, POLLIN, 0}, {my.pids, POLLIN, 0}, {orders, POLLIN, 0}, {launch, POLLIN, 0}};
		send_signal();
		reap();
		if (poll(sources, 5, my.pids >= 0 ? check_ms : -1) < 0 && errno != EINTR)
			die("poll");
		if (my.pids >= 0)
			steer_cursor();
		if (sources[0].revents)
			read_signals(signals);
		if (sources[1].revents)
			serve_terminal();
		if (sources[3].revents)
			spawn_placeholder();
		if (sources[4].revents)
			my.launches = serve_launch(my.control, my.launches);
	}
}
