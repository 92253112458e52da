/* Starts a job's program in a cell by exec, in place of a restore (mig/cell/namespaces/launch.py writes the description).
 *
 * The protocol is that of a restore. The keeper sends "launch" with the description attached, and gets "barrier" when the program is
 * loaded but has not run: it is in the ptrace stop of its exec. "go" releases it, and is answered with "restored".
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/capability.h>
#include <linux/close_range.h>
#include <linux/keyctl.h>
#include <linux/openat2.h>
#include <linux/sched.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>

#include "program.h"

enum { GIVEN, COPY, PATH }; /* the source of a descriptor */
enum { FAILURE_SIZE = 101 };

static char *cursor; /* in the description: strings that end in a zero byte */
static char *failure; /* shared with the child */
static pid_t held;

static char *text(void)
{
	char *found = cursor;
	cursor += strlen(found) + 1;
	return found;
}

static unsigned long number(void) { return strtoul(text(), NULL, 10); }

/* -- the child ---------------------------------------------------------------------------------------------------------------------- */

static long must(long result, const char *what)
{
	if (result >= 0)
		return result;
	snprintf(failure, FAILURE_SIZE, "%.60s: %s", what, strerror(errno));
	_exit(1);
}

static void *array(size_t count, size_t size)
{
	void *memory = calloc(count + 1, size);
	must(memory ? 0 : -1, "memory");
	return memory;
}

/* Home has resolved the path already. A symbolic link that has appeared since could lead root to a file of this node. */
static int open_resolved(const char *path, unsigned long flags)
{
	struct open_how how = {.flags = flags | O_CLOEXEC, .resolve = RESOLVE_NO_SYMLINKS};
	return must(syscall(SYS_openat2, AT_FDCWD, path, &how, sizeof how), path);
}

static void set_descriptors(void)
{
	int count = number(), above = number(), *targets = array(count, sizeof(int)), *sources = array(count, sizeof(int));
	struct rlimit files;
	must(getrlimit(RLIMIT_NOFILE, &files), "getrlimit");
	files.rlim_cur = files.rlim_max;
	must(setrlimit(RLIMIT_NOFILE, &files), "setrlimit");
	must(syscall(SYS_close_range, 0, ~0U, CLOSE_RANGE_CLOEXEC), "close_range");
	for (int i = 0; i < count; i++) {
		targets[i] = number();
		int kind = number(), fd;
		char *source = text();
		unsigned long flags = number(), position = number();
		if (kind == COPY) {
			fd = sources[atoi(source)];
		} else if (kind == GIVEN) {
			must(fcntl(fd = atoi(source), F_SETFL, flags), "F_SETFL");
		} else {
			fd = open_resolved(source, flags | O_NOCTTY);
			if (position)
				must(lseek(fd, position, SEEK_SET), source);
		}
		sources[i] = must(fcntl(fd, F_DUPFD_CLOEXEC, above), "F_DUPFD");
	}
	for (int i = 0; i < count; i++)
		must(dup2(sources[i], targets[i]), "dup2");
}

static void set_attributes(void)
{
	must(fchdir(open_resolved(text(), O_PATH | O_DIRECTORY)), "chdir");
	umask(number());
	must(sched_setscheduler(0, number(), &(struct sched_param){0}), "scheduling class");
	must(setpriority(PRIO_PROCESS, 0, number()), "nice value");
	must(dprintf(must(open("/proc/self/oom_score_adj", O_WRONLY | O_CLOEXEC), "oom_score_adj"), "%lu", number()), "oom_score_adj");
	/* As in a restore, this may fail: without auditing, or if omdiscd was started from a login and may not change it. */
	dprintf(open("/proc/self/loginuid", O_WRONLY | O_CLOEXEC), "%lu", number());
	for (unsigned resource = 0, count = number(); resource < count; resource++) {
		struct rlimit limit;
		limit.rlim_cur = number(), limit.rlim_max = number();
		must(setrlimit(resource, &limit), "setrlimit");
	}
}

/* With the inherited session keyring, the guest could read the keys of this node's root. */
static void join_keyring(uid_t uid)
{
	long joined = syscall(SYS_keyctl, KEYCTL_JOIN_SESSION_KEYRING, NULL);
	if (joined < 0 && (errno == ENOSYS || errno == EPERM || errno == EOPNOTSUPP))
		return;
	must(joined, "keyring");
	must(setresuid(uid, 0, 0), "setresuid"); /* the user keyring is that of the real ID */
	must(syscall(SYS_keyctl, KEYCTL_LINK, KEY_SPEC_USER_KEYRING, KEY_SPEC_SESSION_KEYRING), "keyring");
}

static void set_credentials(void)
{
	uid_t uid = number();
	gid_t gid = number();
	unsigned long bounding = number(), inheritable = number(), ambient = number(), count = number();
	gid_t *groups = array(count, sizeof *groups);
	for (unsigned long i = 0; i < count; i++)
		groups[i] = number();
	for (int cap = 0, has; (has = prctl(PR_CAPBSET_READ, cap)) >= 0; cap++)
		if (has && !(bounding >> cap & 1))
			must(prctl(PR_CAPBSET_DROP, cap), "bounding set");
	join_keyring(uid);
	must(setgroups(count, groups), "setgroups");
	must(setresgid(gid, gid, gid), "setresgid");
	must(prctl(PR_SET_KEEPCAPS, 1), "PR_SET_KEEPCAPS");
	must(setresuid(uid, uid, uid), "setresuid");
	struct __user_cap_header_struct version = {.version = _LINUX_CAPABILITY_VERSION_3};
	struct __user_cap_data_struct sets[2] = {{0, ambient, inheritable}, {0, ambient >> 32, inheritable >> 32}};
	must(syscall(SYS_capset, &version, sets), "capset");
	for (int cap = 0; cap < 64; cap++)
		if (ambient >> cap & 1)
			must(prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, cap, 0, 0), "ambient set");
}

/* By system calls, because the C library hides the signals that it reserves. */
static void set_signals(void)
{
	unsigned long ignored = number(), blocked = number();
	for (int sig = 1; sig <= 64; sig++) {
		struct { void (*handler)(int); unsigned long flags, restorer, mask; } action = {ignored >> (sig - 1) & 1 ? SIG_IGN : SIG_DFL, 0, 0, 0};
		if (sig != SIGKILL && sig != SIGSTOP)
			must(syscall(SYS_rt_sigaction, sig, &action, NULL, sizeof blocked), "sigaction");
	}
	must(syscall(SYS_rt_sigprocmask, SIG_SETMASK, &blocked, NULL, sizeof blocked), "sigprocmask");
}

static char **strings(void)
{
	unsigned long count = number();
	char **list = array(count, sizeof *list);
	for (unsigned long i = 0; i < count; i++)
		list[i] = text();
	return list;
}

static _Noreturn void become_guest(pid_t pid)
{
	pid_t session = number(), group = number();
	if (session == pid)
		must(setsid(), "setsid");
	else if (group)
		must(setpgid(0, group), "setpgid");
	char *program = text(), **argv = strings(), **environment = strings(); /* first: its limits may forbid more memory */
	set_descriptors();
	set_attributes();
	set_credentials();
	set_signals();
	must(execve(program, argv, environment), program);
	_exit(1);
}

/* -- its parent --------------------------------------------------------------------------------------------------------------------- */

/* Create the guest, and return whether it has reached the stop of its exec. Otherwise `failure` or errno says why. */
static int create(int cgroup)
{
	int is_sibling = number(), traced[2], status;
	pid_t pid = number();
	struct clone_args args = {
		.flags = CLONE_INTO_CGROUP | (is_sibling ? CLONE_PARENT : 0), .exit_signal = is_sibling ? 0 : SIGCHLD,
		.set_tid = (uintptr_t)&pid, .set_tid_size = 1, .cgroup = cgroup,
	};
	if (pipe2(traced, O_CLOEXEC) || (held = syscall(SYS_clone3, &args, sizeof args)) < 0)
		return 0;
	if (!held) {
		char byte;
		close(traced[1]);
		if (read(traced[0], &byte, 1) != 1)
			_exit(1);
		become_guest(pid);
	}
	int is_traced = !ptrace(PTRACE_SEIZE, held, 0, PTRACE_O_TRACEEXEC | PTRACE_O_EXITKILL) && write(traced[1], "", 1) == 1;
	close(traced[0]);
	close(traced[1]);
	if (!is_traced || waitpid(held, &status, __WALL) < 0)
		return 0;
	errno = EINTR; /* only a signal ends or stops it without a message */
	return status >> 8 == (SIGTRAP | PTRACE_EVENT_EXEC << 8);
}

static int launch(int description, int cgroup)
{
	struct stat file;
	if (fstat(description, &file))
		return 0;
	char *start = cursor = mmap(NULL, file.st_size, PROT_READ, MAP_PRIVATE, description, 0);
	if (start == MAP_FAILED)
		return 0;
	int count = number();
	char *ends = cursor;
	for (int i = 0; i < count; i++)
		text();
	int is_held = create(cgroup), error = errno;
	for (cursor = ends; count--;) /* else the readers of the guest's pipes would never see EOF */
		close(number());
	munmap(start, file.st_size);
	errno = error;
	return is_held;
}

static int receive_description(int control)
{
	char data[64];
	union { struct cmsghdr header; char space[CMSG_SPACE(sizeof(int))]; } attached;
	struct iovec part = {data, sizeof data};
	struct msghdr m = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = &attached, .msg_controllen = sizeof attached};
	int fd = -1;
	if (recvmsg(control, &m, MSG_CMSG_CLOEXEC) > 0 && CMSG_FIRSTHDR(&m))
		memcpy(&fd, CMSG_DATA(&attached.header), sizeof fd);
	return fd;
}

int serve_launch(int control, int cgroup)
{
	struct packet p;
	if (held > 0) {
		if (getpid() == my.users_parent && setresuid(my.uid, -1, -1))
			die("setresuid");
		if (receive_packet(control, &p) <= 0 || ptrace(PTRACE_DETACH, held, 0, 0))
			exit(1);
		p = message("restored");
		put_int(key(&p, "pid"), held);
		send_packet(control, &p, 0);
		close(cgroup);
		return -1;
	}
	int description = receive_description(control);
	if (description < 0 || (failure = mmap(NULL, FAILURE_SIZE, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0)) == MAP_FAILED)
		exit(1);
	int is_held = launch(description, cgroup);
	p = message(is_held ? "barrier" : "failed");
	if (!is_held) {
		for (char *c = failure; *c; c++) /* a path need not be UTF-8, and may have been cut */
			*c = *c < ' ' ? '?' : *c;
		put_text(key(&p, "step"), "exec");
		put_text(key(&p, "message"), *failure ? failure : strerror(errno));
	}
	send_packet(control, &p, 0);
	close(description);
	return is_held ? cgroup : -1;
}
