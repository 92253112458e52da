/* confine: the relay gives up all privileges before it reads from the network.
 *
 * It runs under an id that no account has, so that no unprivileged process may signal or trace it, without groups and capabilities.  A seccomp
 * filter leaves it the descriptors that its owner sends, new TCP connections (reconnect.c) and threads (pipe_thread.c). It starts no
 * process. Its root directory has no files, so it can open only those of the mounts that its owner sends (local_copies.c), for reading.
 */
#include "relay.h"
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <linux/audit.h>
#include <linux/capability.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sched.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

/* Above the default ranges of useradd, subordinate ids, SSSD and systemd.  The second is for a user namespace that maps only 16 bits. */
enum { RELAY_ID = 2147000723, SMALL_RELAY_ID = 65529 };

/* Change to a root that only describes our own descriptors, and to which nobody can add a file. */
static int leave_file_system(void)
{
#ifdef __SANITIZE_ADDRESS__
	return 0; /* the sanitizers need /proc */
#endif
	return !chroot("/proc/self/fdinfo") && !chdir("/");
}

static int drop_root(void)
{
	for (int cap = 0; prctl(PR_CAPBSET_READ, cap) >= 0; cap++)
		if (prctl(PR_CAPBSET_DROP, cap))
			return 0;
	if (setgroups(0, NULL))
		return 0;
	uid_t id = RELAY_ID;
	if (setresgid(id, id, id) && errno == EINVAL)
		id = SMALL_RELAY_ID;
	return !setresgid(id, id, id) && !setresuid(id, id, id);
}

/* A change of user leaves the inheritable set, and with SECBIT_NO_SETUID_FIXUP all sets. */
static int drop_capabilities(void)
{
	struct __user_cap_header_struct header = {.version = _LINUX_CAPABILITY_VERSION_3};
	struct __user_cap_data_struct none[_LINUX_CAPABILITY_U32S_3] = {0};
	return !syscall(SYS_capset, &header, none);
}

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define IS(value, yes, no) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, value, yes, no)
#define PASS BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW)
#define FAIL BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | EPERM) /* not fatal: a library may try something that it can do without */
#define ABSENT BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | ENOSYS)
#define ALLOW(call) IS(SYS_##call, 0, 1), PASS

/* The flags of pthread_create. */
enum { THREAD = CLONE_VM | CLONE_FS | CLONE_FILES | CLONE_SIGHAND | CLONE_THREAD | CLONE_SYSVSEM | CLONE_SETTLS | CLONE_PARENT_SETTID | CLONE_CHILD_CLEARTID };

static int filter_system_calls(int may_open)
{
#ifdef __SANITIZE_ADDRESS__
	return 1; /* the sanitizers open files and start a thread to report */
#endif
	struct sock_filter rules[] = {
		LOAD(arch), IS(AUDIT_ARCH_X86_64, 1, 0), FAIL, LOAD(nr),
		ALLOW(read), ALLOW(readv), ALLOW(write), ALLOW(writev), ALLOW(pread64), ALLOW(close), ALLOW(fcntl),
		ALLOW(sendto), ALLOW(sendmsg), ALLOW(sendmmsg), ALLOW(recvfrom), ALLOW(recvmsg), ALLOW(recvmmsg),
		ALLOW(connect), ALLOW(shutdown), ALLOW(getsockopt), ALLOW(setsockopt), ALLOW(getpeername),
		ALLOW(epoll_create1), ALLOW(epoll_ctl), ALLOW(epoll_wait), ALLOW(epoll_pwait), ALLOW(poll), ALLOW(ppoll), ALLOW(sched_yield),
		ALLOW(brk), ALLOW(mmap), ALLOW(mremap), ALLOW(munmap), ALLOW(madvise), ALLOW(futex),
		ALLOW(getrandom), ALLOW(getpid), ALLOW(gettid), ALLOW(clock_gettime), ALLOW(gettimeofday), ALLOW(time),
		ALLOW(rt_sigprocmask), ALLOW(rt_sigreturn), ALLOW(restart_syscall), ALLOW(exit), ALLOW(exit_group),
		ALLOW(eventfd2), ALLOW(close_range), ALLOW(mprotect), ALLOW(set_robust_list), ALLOW(rseq), ALLOW(pipe2), ALLOW(tee), /* for pipe_thread.c */
		IS(SYS_ioctl, 0, 6), LOAD(args[1]), IS(FIONREAD, 3, 0), IS(NS_GET_PID_FROM_PIDNS, 2, 0), IS(NS_GET_TGID_FROM_PIDNS, 1, 0), FAIL, PASS,
		IS(SYS_openat, 0, 4), LOAD(args[2]), IS(PERMITTED_OPEN, may_open, 0), FAIL, PASS,
		IS(SYS_clone3, 0, 1), ABSENT, /* a filter cannot see its flags; glibc falls back to clone */
		IS(SYS_clone, 0, 4), LOAD(args[0]), IS(THREAD, 1, 0), FAIL, PASS,
		IS(SYS_socket, 1, 0), FAIL,
		LOAD(args[0]), IS(AF_INET, 2, 0), IS(AF_INET6, 1, 0), FAIL,
		LOAD(args[1]), IS(SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 1, 0), FAIL,
		LOAD(args[2]), IS(0, 1, 0), FAIL,
		PASS,
	};
	struct sock_fprog program = {sizeof rules / sizeof *rules, rules};
	return !prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) || errno == EINVAL; /* a kernel without CONFIG_SECCOMP_FILTER */
}

int confine(void)
{
	int has_no_files = leave_file_system();
	return (geteuid() || drop_root()) && drop_capabilities() && !prctl(PR_SET_DUMPABLE, 0) && !prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) &&
	       filter_system_calls(has_no_files);
}
