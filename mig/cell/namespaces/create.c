/* Creates the namespaces and processes of a cell whose guest starts by exec (create.py).
 *
 * The keeper gets "init" with the PID of the cell's process 1, and "done" when that has mounted its /proc. It then makes the other mounts,
 * and sends "pivoted". The process that is to launch the guest answers with "worker".
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/sched.h>
#include <sched.h>
#include <signal.h>
#include <sys/ioctl.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/syscall.h>

#include "program.h"

enum { INIT = 1, GROUP_LEADERS = 2 };

/* The numbers that follow the duties on the command line. After them come the clock offsets, and the guest's pipe ends. */
static struct {
	int network, cgroup; /* descriptors */
	int tty;             /* the number of the controlling terminal, or -1 */
	int leader, parent, host, leads_group, joins, worker, group_leaders[GROUP_LEADERS]; /* as in ancestors.py */
} plan;
static const char *step;

static long must(long result)
{
	if (result >= 0)
		return result;
	struct packet p = message("failed");
	put_text(key(&p, "step"), step);
	put_text(key(&p, "message"), strerror(errno));
	send_packet(my.control, &p, 0);
	exit(1);
}

static void send_pid(const char *op, pid_t pid)
{
	struct packet p = message(op);
	put_int(key(&p, "pid"), pid);
	send_packet(my.control, &p, 0);
}

static void drop(int *fd)
{
	if (*fd >= 0)
		close(*fd);
	*fd = -1;
}

/* Return as process 1 of new namespaces, and as a child of the keeper. */
static void become_init(const char *offsets)
{
	int reported[2];
	char byte;
	must(setsid());
	if (plan.network >= 0)
		must(setns(plan.network, CLONE_NEWNET));
	must(unshare(CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWUTS | CLONE_NEWIPC | (*offsets ? CLONE_NEWTIME : 0)));
	if (*offsets) {
		int fd = must(open("/proc/self/timens_offsets", O_WRONLY));
		must(dprintf(fd, "%s", offsets));
		close(fd);
	}
	must(pipe(reported));
	struct clone_args args = {.flags = CLONE_PARENT | CLONE_INTO_CGROUP, .cgroup = plan.cgroup};
	pid_t init = must(syscall(SYS_clone3, &args, sizeof args));
	if (init) {
		send_pid("init", init);
		exit(0);
	}
	close(reported[1]);
	must(read(reported[0], &byte, 1)); /* the keeper learns our PID before anything can fail */
	must(prctl(PR_SET_PDEATHSIG, SIGKILL));
	close(reported[0]);
	drop(&plan.network);
	drop(&plan.cgroup);
}

/* Only a process of the PID namespace can mount its /proc. The working directory has the mount point. */
static void await_mounts(void)
{
	struct packet p = message("done");
	must(mount("none", "/", NULL, MS_REC | MS_SLAVE, NULL));
	must(mount("proc", "proc", "proc", 0, NULL));
	my.cursor = must(open("proc/sys/kernel/ns_last_pid", O_RDWR));
	must(dprintf(my.cursor, "%d", plan.worker - 1));
	must(chdir("/")); /* pivot_root moves only those that stand at the old root */
	send_packet(my.control, &p, 0);
	if (recv(my.control, p.data, sizeof p.data, 0) <= 0)
		exit(1);
}

/* Fork a child with this PID, and return whether we are that child. It has its name from the start. */
static int fork_as(pid_t pid, const char *name)
{
	char own[16];
	struct clone_args args = {.exit_signal = SIGCHLD, .set_tid = (uintptr_t)&pid, .set_tid_size = 1};
	prctl(PR_GET_NAME, own);
	prctl(PR_SET_NAME, name);
	if (!must(syscall(SYS_clone3, &args, sizeof args)))
		return 1;
	prctl(PR_SET_NAME, own);
	return 0;
}

/* Create the guest's ancestors and group leaders. Returns in each of them. */
static void fork_ancestors(void)
{
	if (plan.leader > INIT && !fork_as(plan.leader, plan.leader == plan.parent ? "mig-foster" : "mig-cell"))
		return;
	if (plan.leader) {
		must(setsid());
		if (my.slave >= 0)
			must(ioctl(my.slave, TIOCSCTTY, 0));
	}
	if (plan.host != getpid()) {
		if (!fork_as(plan.host, "mig-foster"))
			return;
		if (plan.leads_group)
			must(setpgid(0, 0));
	}
	for (int i = 0; i < GROUP_LEADERS && plan.group_leaders[i]; i++) {
		if (fork_as(plan.group_leaders[i], "mig-stand-in"))
			return;
		must(setpgid(plan.group_leaders[i], 0));
	}
	if (plan.joins)
		must(setpgid(0, plan.joins));
	send_pid("worker", plan.host);
}

static void keep_own_duties(char **pipe_ends)
{
	pid_t me = getpid();
	if (me != plan.host) {
		drop(&my.launches);
		while (*pipe_ends)
			close(atoi(*pipe_ends++));
	}
	if (me != plan.leader || my.slave < 0)
		drop(&my.terminal);
	if (me == INIT)
		return;
	drop(&my.pids);
	drop(&my.cursor);
	my.leader = 0;
	if (me != plan.parent)
		my.guest = 0;
	if (me != plan.parent && me != plan.leader) {
		drop(&my.control);
		drop(&my.slave);
	}
}

void create_cell(char **words)
{
	int numbers[sizeof plan / sizeof(int)];
	char path[32];
	for (size_t i = 0; i < sizeof numbers / sizeof *numbers && *words; i++)
		numbers[i] = atoi(*words++);
	if (!*words)
		usage();
	memcpy(&plan, numbers, sizeof plan);
	for (int sig = 1; sig < NSIG; sig++) /* the guest may signal its whole group, or all processes */
		signal(sig, sig == SIGCHLD ? SIG_DFL : SIG_IGN);
	step = "namespaces";
	become_init(*words++);
	step = "mounts";
	await_mounts();
	step = "family";
	snprintf(path, sizeof path, "/dev/pts/%d", plan.tty);
	if (plan.tty >= 0)
		my.slave = must(open(path, O_RDWR | O_NOCTTY));
	fork_ancestors();
	keep_own_duties(words);
}
