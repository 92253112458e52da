/*
 * Preloaded into CRIU, ahead of mig/criu/shim.c, for a sandboxed guest only; x86-64 only.
 *
 * At a dump (MIG_FAKE is set; mig.criu.dump_sandbox):
 * 1. Every process seems to be in CRIU's mount and user namespace.
 * 2. The kernel seems to have no cgroup namespaces.  CRIU would have the process open /proc to read its cgroup, and it may have none.
 * 3. The path of each file but a device leads through MIG_VIEW, a link in /proc to the view's root.  MIG_VIEW_ROOT is that directory as
 *    the kernel prints it.  CRIU's mount table is the file "mountinfo" in the directory MIG_FAKE.
 *
 * At a restore (mig.cell.restore.sandbox_entry):
 * 4. No symbolic link in a path through MIG_VIEW leads out of the view.
 * 5. chroot(2), the last call that a process makes through libc, also enters the namespaces MIG_MOUNTS and MIG_USERS.
 * 6. CRIU traces the root process only from when it stops it.  Until then CRIU's parent has to.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/openat2.h>
#include <linux/ptrace.h>
#include <linux/securebits.h>
#include <sched.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "../criu/deleted_names.h"
#include "../criu/fifos.h"

#define NEXT(name) ((__typeof__(name) *)dlsym(RTLD_NEXT, #name))
#define MAX_GROUPS 65536
#define DEFAULT_NR_OPEN (1 << 20)

static int is_dump(void)
{
	return getenv("MIG_FAKE") != NULL;
}

static int open_named_by(const char *variable, int flags)
{
	return (int)syscall(SYS_openat, AT_FDCWD, getenv(variable), flags | O_CLOEXEC, 0);
}

/* what follows the directory in the path, or NULL if it is not inside */
static const char *below(const char *path, const char *directory)
{
	size_t n = strlen(directory);

	return !strncmp(path, directory, n) && (!path[n] || path[n] == '/') ? path + n : NULL;
}

int fstatat64(int dirfd, const char *restrict name, struct stat64 *restrict file, int flags)
{
	if (is_dump() && !strcmp(name, "ns/cgroup")) {
		errno = ENOENT;
		return -1;
	}
	if (is_dump() && !strcmp(name, "ns/mnt"))
		name = "/proc/self/ns/mnt";
	else if (is_dump() && !strcmp(name, "ns/user"))
		name = "/proc/self/ns/user";
	return (int)syscall(SYS_newfstatat, dirfd, name, file, flags);
}

ssize_t readlink(const char *restrict link, char *restrict target, size_t size)
{
	const char *view = getenv("MIG_VIEW"), *inside;
	ssize_t n = NEXT(readlink)(link, target, size);
	char path[4096];
	struct statx file;

	if (n <= 0 || !view || !is_dump() || target[0] != '/' || (size_t)n >= sizeof path || !below(link, "/proc/self/fd"))
		return n;
	memcpy(path, target, (size_t)n);
	path[n] = 0;
	/* CRIU does not look up files of /proc, and the shim identifies CRIU's own by their paths */
	if (!strncmp(path, "/memfd:", 7) || below(path, "/proc") || !(inside = below(path, getenv("MIG_VIEW_ROOT"))))
		return n;
	if (syscall(SYS_statx, AT_FDCWD, link, AT_STATX_DONT_SYNC, STATX_TYPE, &file))
		return -1;
	n = snprintf(target, size, "%s%s", S_ISCHR(file.stx_mode) ? "" : view, inside);
	return (size_t)n < size ? use_existing_name(link, target, n, size) : (ssize_t)size;
}

static int open_below(int root, const char *path, int flags, int mode)
{
	struct open_how how = {.flags = (unsigned)flags, .mode = (unsigned)mode, .resolve = RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS};

	if (flags & O_PATH) /* openat2(2) refuses the flags that open(2) ignores */
		how.flags &= O_PATH | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC;
	return (int)syscall(SYS_openat2, root, *path ? path : "/", &how, sizeof how);
}

static int open_in_view(const char *path, int flags)
{
	int root = open_named_by("MIG_VIEW", O_PATH);

	if (root < 0)
		return -1;
	int fd = open_awaiting(open_below, root, path + (*path == '/'), flags);
	if (fd == -2)
		fd = open_below(root, path, flags, 0);
	int saved = errno;
	close(root);
	errno = saved;
	return fd;
}

int openat64(int dirfd, const char *name, int flags, ...)
{
	const char *view = getenv("MIG_VIEW"), *inside;
	va_list ap;

	va_start(ap, flags);
	int mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(ap, int) : 0;
	va_end(ap);
	if (view && is_dump() && !strcmp(name, "mountinfo"))
		dirfd = atoi(getenv("MIG_FAKE"));
	else if (view && !is_dump() && !(flags & O_CREAT) && (inside = below(name, view + 1)))
		return open_in_view(inside, flags);
	return NEXT(openat64)(dirfd, name, flags, mode);
}

/* Inside a user namespace the restorer can only lower a hard limit.  It sets them all. */
static void raise_limits(void)
{
	struct rlimit limit;

	for (int resource = 0; resource < RLIM_NLIMITS; resource++) {
		rlim_t most = resource == RLIMIT_NOFILE ? DEFAULT_NR_OPEN : RLIM_INFINITY;
		if (!getrlimit(resource, &limit) && limit.rlim_max < most) {
			limit.rlim_max = most;
			setrlimit(resource, &limit); /* without CAP_SYS_RESOURCE the restorer could not either */
		}
	}
}

/* Take the guest's real IDs, enter its user namespace, and wait until CRIU's parent traces this process. */
static int enter_users(int users, int ids_file, int arrivals)
{
	static unsigned ids[2 + MAX_GROUPS];
	ssize_t count = read(ids_file, ids, sizeof ids) / (ssize_t)sizeof *ids;
	int pid = (int)syscall(SYS_getpid);

	raise_limits();
	if (count < 2 || prctl(PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP) || syscall(SYS_setgroups, count - 2, ids + 2) ||
	    syscall(SYS_setresgid, ids[1], ids[1], ids[1]) || syscall(SYS_setresuid, ids[0], ids[0], ids[0]) ||
	    prctl(PR_SET_DUMPABLE, 0) /* it still has CRIU's memory and descriptors */ || setns(users, CLONE_NEWUSER) ||
	    write(arrivals, &pid, sizeof pid) != sizeof pid)
		return -1;
	while (syscall(SYS_pause) < 0 && errno == EINTR)
		;
	return 0;
}

int chroot(const char *path)
{
	enum { ROOT, MOUNTS, USERS, IDS, ARRIVALS, COUNT };
	int fds[COUNT] = {(int)syscall(SYS_openat, AT_FDCWD, path, O_PATH | O_CLOEXEC, 0), -1, -1, -1, -1}, failed = fds[ROOT] < 0;

	if (getenv("MIG_MOUNTS"))
		failed |= (fds[MOUNTS] = open_named_by("MIG_MOUNTS", O_RDONLY)) < 0;
	if (getenv("MIG_USERS")) {
		failed |= (fds[USERS] = open_named_by("MIG_USERS", O_RDONLY)) < 0;
		failed |= (fds[IDS] = open_named_by("MIG_IDS", O_RDONLY)) < 0;
		failed |= (fds[ARRIVALS] = open_named_by("MIG_ARRIVALS", O_WRONLY)) < 0;
	}
	failed = failed || (fds[MOUNTS] >= 0 && setns(fds[MOUNTS], CLONE_NEWNS)) || fchdir(fds[ROOT]) || syscall(SYS_chroot, ".") ||
		 (fds[USERS] >= 0 && enter_users(fds[USERS], fds[IDS], fds[ARRIVALS]));
	int saved = errno;
	for (int i = 0; i < COUNT; i++)
		if (fds[i] >= 0)
			close(fds[i]);
	errno = saved;
	return -failed;
}

long ptrace(int request, pid_t pid, void *address, void *data)
{
	static pid_t root; /* the first process that CRIU seizes; -1 once it is traced */

	if (getenv("MIG_USERS") && !root && request == PTRACE_SEIZE) {
		root = pid;
		return 0;
	}
	if (root > 0 && pid == root) {
		root = -1;
		if (NEXT(ptrace)(PTRACE_SEIZE, pid, NULL, NULL))
			return -1;
	}
	return NEXT(ptrace)(request, pid, address, data);
}
