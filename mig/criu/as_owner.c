/*
 * Part of CRIU's shim: the calls that are made as the user of the tree.  MIG_OWNER is "UID GID GROUP...", if all processes have the same.
 *
 * 1. Root is nobody on NFS with root_squash, so a call on a file that is denied to root is repeated as the user.
 *
 * 2. Firewall rules by user and SO_REUSEPORT go by the credentials with which a socket was created, so a restore creates it as the user.
 *    Only its owner may fchmod a unix socket.
 *
 * 3. SO_PEERCRED of a unix socket shows the effective IDs of the process that called socketpair, listen or connect.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <unistd.h>

#define MAX_GROUPS 65536
#define NEXT(name) ({ static __typeof__(name) *next; next ? next : (next = (__typeof__(name) *)dlsym(RTLD_NEXT, #name)); })

static struct { long uid, gid, count; int death_signal; gid_t groups[MAX_GROUPS]; } before;

/* false if there is no single owner, or with errno if its groups cannot be set */
static int become_owner(void)
{
	static gid_t groups[MAX_GROUPS];
	char *owner = getenv("MIG_OWNER");

	if (!owner)
		return 0;
	long uid = strtol(owner, &owner, 10), gid = strtol(owner, &owner, 10), n = 0;
	while (*owner == ' ' && n < MAX_GROUPS)
		groups[n++] = (gid_t)strtoul(owner + 1, &owner, 10);
	before.count = syscall(SYS_getgroups, MAX_GROUPS, before.groups);
	if (before.count < 0 || syscall(SYS_setgroups, n, groups))
		return 0;
	prctl(PR_GET_PDEATHSIG, &before.death_signal); /* a change of credentials clears it */
	before.gid = syscall(SYS_setfsgid, gid);
	before.uid = syscall(SYS_setfsuid, uid);
	return 1;
}

/* undoes become_owner(), and passes on the result of the call that was made meanwhile */
static int switch_back(int result)
{
	syscall(SYS_setfsuid, before.uid);
	syscall(SYS_setfsgid, before.gid);
	syscall(SYS_setgroups, before.count, before.groups);
	prctl(PR_SET_PDEATHSIG, before.death_signal);
	return result;
}

/* for a process that is about to exit */
__attribute__((visibility("hidden"))) void become_owner_for_good(void)
{
	if (!become_owner())
		return;
	long uid = syscall(SYS_setfsuid, -1), gid = syscall(SYS_setfsgid, -1);
	syscall(SYS_setresgid, gid, gid, gid);
	syscall(SYS_setresuid, uid, uid, uid);
	prctl(PR_SET_DUMPABLE, 0); /* that has set it to fs.suid_dumpable */
}

/* EPERM is the answer to a chown, chmod or utimes by somebody who is not the file's owner */
#define OR_AS_OWNER(call, again) \
	({ int ret = (int)(call); ret < 0 && (errno == EACCES || errno == EPERM) && become_owner() ? switch_back((int)(again)) : ret; })
#define RETRIED(name, parameters, ...) \
	int name parameters { return OR_AS_OWNER(NEXT(name)(__VA_ARGS__), NEXT(name)(__VA_ARGS__)); }

RETRIED(bind, (int fd, __CONST_SOCKADDR_ARG address, socklen_t size), fd, address, size)
RETRIED(chdir, (const char *name), name)
RETRIED(chmod, (const char *name, mode_t mode), name, mode)
RETRIED(fchdir, (int fd), fd)
RETRIED(fchmodat, (int dirfd, const char *name, mode_t mode, int flags), dirfd, name, mode, flags)
RETRIED(fchownat, (int dirfd, const char *name, uid_t uid, gid_t gid, int flags), dirfd, name, uid, gid, flags)
RETRIED(fstatat64, (int dirfd, const char *restrict name, struct stat64 *restrict file, int flags), dirfd, name, file, flags)
RETRIED(lutimes, (const char *name, const struct timeval times[2]), name, times)
RETRIED(mkdir, (const char *name, mode_t mode), name, mode)
RETRIED(mkdirat, (int dirfd, const char *name, mode_t mode), dirfd, name, mode)
RETRIED(rmdir, (const char *name), name)
RETRIED(stat64, (const char *restrict name, struct stat64 *restrict file), name, file)
RETRIED(unlink, (const char *name), name)
RETRIED(unlinkat, (int dirfd, const char *name, int flags), dirfd, name, flags)

/* access(2) goes by the real UID, which stays root's */
int faccessat(int dirfd, const char *name, int mode, int flags)
{
	return OR_AS_OWNER(NEXT(faccessat)(dirfd, name, mode, flags), syscall(SYS_faccessat2, dirfd, name, mode, flags | AT_EACCESS));
}

int access(const char *name, int mode)
{
	return OR_AS_OWNER(syscall(SYS_access, name, mode), syscall(SYS_faccessat2, AT_FDCWD, name, mode, AT_EACCESS));
}

__attribute__((visibility("hidden"))) int open_as_root_or_owner(int dirfd, const char *name, int flags, int mode)
{
	flags |= 0100000; /* O_LARGEFILE */
	return OR_AS_OWNER(syscall(SYS_openat, dirfd, name, flags, mode), syscall(SYS_openat, dirfd, name, flags, mode));
}

/* linkat without CAP_DAC_READ_SEARCH, which AT_EMPTY_PATH needs */
static long link_unprivileged(int from, const char *old, int to, const char *new, int flags)
{
	char link[32];

	if (*old || !(flags & AT_EMPTY_PATH))
		return syscall(SYS_linkat, from, old, to, new, flags);
	snprintf(link, sizeof link, "/proc/self/fd/%d", from);
	return syscall(SYS_linkat, AT_FDCWD, link, to, new, AT_SYMLINK_FOLLOW);
}

int linkat(int from, const char *old, int to, const char *new, int flags)
{
	return OR_AS_OWNER(syscall(SYS_linkat, from, old, to, new, flags), link_unprivileged(from, old, to, new, flags));
}

static pid_t criu_pid;

__attribute__((constructor)) static void note_criu_pid(void)
{
	criu_pid = getpid();
}

int new_socket(int family, int type, int protocol); /* inet_sockets.c */

int socket(int family, int type, int protocol)
{
	int is_guests = family == AF_INET || family == AF_INET6 || (family == AF_UNIX && getpid() != criu_pid);

	if (!getenv("MIG_OWNER") || getenv("MIG_FAKE") || !is_guests)
		return new_socket(family, type, protocol);
	return become_owner() ? switch_back(new_socket(family, type, protocol)) : -1;
}

/* a system call on a unix socket, by a process that is being restored with the owner's effective IDs; CRIU's own sockets stay root's */
static int as_peer(long number, long a, long b, long c, long d)
{
	uid_t uid = geteuid();
	gid_t gid = getegid();

	if (getenv("MIG_FAKE") || getpid() == criu_pid || !become_owner())
		return (int)syscall(number, a, b, c, d);
	long owner = syscall(SYS_setfsuid, -1), group = syscall(SYS_setfsgid, -1);
	long ret = syscall(SYS_setresgid, -1, group, -1) || syscall(SYS_setresuid, -1, owner, -1) ? -1 : syscall(number, a, b, c, d);
	if (syscall(SYS_setresuid, -1, uid, -1) || syscall(SYS_setresgid, -1, gid, -1))
		abort();
	switch_back(0);
	/* the socket's file may have become inaccessible since the guest connected */
	return (int)(ret < 0 && errno == EACCES ? syscall(number, a, b, c, d) : ret);
}

static int has_peer_credentials(int fd)
{
	int family = 0, type = 0;
	socklen_t size = sizeof family;

	return !getsockopt(fd, SOL_SOCKET, SO_DOMAIN, &family, &size) && family == AF_UNIX &&
	       !getsockopt(fd, SOL_SOCKET, SO_TYPE, &type, &size) && type != SOCK_DGRAM;
}

int socketpair(int family, int type, int protocol, int ends[2])
{
	return as_peer(SYS_socketpair, family, type, protocol, (long)ends);
}

int listen(int fd, int backlog)
{
	return has_peer_credentials(fd) ? as_peer(SYS_listen, fd, backlog, 0, 0) : (int)syscall(SYS_listen, fd, backlog);
}

int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t size)
{
	long to = (long)address.__sockaddr__;

	return has_peer_credentials(fd) ? as_peer(SYS_connect, fd, to, size, 0) : (int)syscall(SYS_connect, fd, to, size);
}
