/*
 * Preloaded into CRIU; x86-64 only.  Everything that is not named here goes to the kernel unchanged.
 *
 * 1. Where root lacks CAP_SYS_RESOURCE (containers) prlimit(2) on another user's process is EPERM, and CRIU, which only wants to read
 *    the limits, gives up.  It calls through libc's syscall(); a refused query is answered from /proc/PID/limits instead.
 *
 * 2. For a dump that leaves memory out: MIG_FAKE is the number of a directory descriptor.  Where CRIU opens /proc/PID/smaps (or pagemap,
 *    where the kernel has no PAGEMAP_SCAN) and that directory has sm.PID (pm.PID), it gets that file.  Where it asks by PAGEMAP_SCAN what
 *    to dump, the ranges in hd.PID hold nothing; guard pages, which are a matter of mappings, it finds there too.
 *
 * 3. For a restore with terminals that the cell has made (mig.cell.namespaces.ptys).  MIG_LEADERS names a file of lines "SID N": the new
 *    leader of session SID acquires /dev/pts/N as its controlling terminal at once, because only later children inherit it.  Where
 *    CRIU opens "/.cell/master/PID/FD", it gets that descriptor of that process: a master cannot be opened a second time.  No image that
 *    another node sends can have such a name (mig.criu.validate).
 *
 * 4. For a dump of a program that was started with somebody else's epoll descriptor open (mig.criu.dump_epolls).  CRIU gives up where it
 *    finds none of the watched files.  The file "ep" in the directory MIG_FAKE lists such descriptors as lines "PID FD"; where CRIU asks
 *    /proc/self/fdinfo what its copy of one watches, nothing is.
 *
 * 5. Where CRIU asks for all TCP sockets of a tree that has none (no file "tcp" in the directory MIG_FAKE), it is told of listening ones alone:
 *    the kernel would search its whole table of connections, twice, 4 ms each.
 *
 * 6. For each file that is mapped CRIU only wants to know which it is, and its build-id.  On another node an open of home's files asks home,
 *    1 to 2 ms a file, so such a file is opened as a path; its build-id is added to the image by mig.criu.build_ids.  A read from such a
 *    descriptor fails with EBADF.
 *
 * 7. Shared memory that travels beside the images.  At a dump the file "sh" in the directory MIG_FAKE lists such areas by device and inode:
 *    lseek(SEEK_DATA) reports no data in them to CRIU.  For an unlinked file this is noted in "left-N", where N is the number of
 *    its image.  At a restore CRIU makes a memory file, and then opens the image that names its pages; or it opens the image of a file, and
 *    then makes that.  Where IMAGE.ours is there instead (mig.cell.restore.shared_memory), the file that it names replaces CRIU's.
 *
 * 8. For a dump of a program with an io_uring (mig.criu.io_uring): CRIU does not find such descriptors, which the kernel does not let it have.
 *
 * 9. Connections that travel beside the images (mig.network.plain).  The file "pl" in the directory MIG_FAKE lists them by device and inode,
 *    in ascending order: CRIU finds neither their descriptors nor that an epoll descriptor watches them.
 *
 * 10. Files that /proc shows as deleted although they have a name: see deleted_names.c.
 *
 * 11. Some calls are made as the user of the tree: see as_owner.c.
 *
 * 12. For a dump of unlinked files.  CRIU tells them apart by 32 bits of their inode numbers, but compares those with all 64: of a file with a
 *    larger number each process would get a copy of its own.  So it is shown a hash of 32 bits (mig.criu.unlinked).
 *
 * 13. Orphans (mig.criu.orphans).  At a dump the file "orphans.img" in the directory MIG_FAKE has lines "ROOT ORPHAN": /proc shows CRIU each
 *    orphan as a child of the root.  At a restore MIG_ORPHANS names that file, and each orphan is cloned by a child that exits at once.
 *
 * 14. CRIU calls fstatfs(2) on each file to learn the type of its file system. On another node each call would ask home, so the answer for
 *    a FUSE mount is repeated.
 *
 * 15. A dump reads /proc/PID/map_files in a new instance of procfs.  A cached link has the access mode of an earlier mapping at its addresses
 *    (mig.kernel.map_files), with which root would reopen the present file.
 *
 * 16. Named pipes that have had no writer yet: see fifos.c.  Pipes that are open for reading and writing: see two_way_pipes.c.
 *    The unread data of pipes: see pipe_data.c.
 *    IPV6_V6ONLY, TCP window scaling and Multipath TCP: see inet_sockets.c.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/inet_diag.h>
#include <linux/kcmp.h>
#include <linux/mount.h>
#include <linux/netlink.h>
#include <linux/sched.h>
#include <linux/sock_diag.h>
#include <netinet/in.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/wait.h>
#include <unistd.h>

#include "deleted_names.h"
#include "fifos.h"
#include "zombies.h"

/* which source this was compiled from: mig.criu.layout compares, because an older shim hides nothing and says nothing */
#ifndef MIG_SOURCE
#define MIG_SOURCE "unknown"
#endif
__attribute__((used)) static const char source[] = "mig-shim-source:" MIG_SOURCE;

int open_as_root_or_owner(int dirfd, const char *name, int flags, int mode); /* as_owner.c */

#define FUSE_MAGIC 0x65735546
#define PAGEMAP_SCAN 0xC0606610UL
#define PAGE_IS_GUARD (1UL << 8)

struct scan { /* struct pm_scan_arg */
	unsigned long size, flags, start, end, walk_end, vec, vec_len, max_pages;
	unsigned long category_inverted, category_mask, category_anyof_mask, return_mask;
};

/* the rows of /proc/PID/limits, in the order of the RLIMIT_ numbers */
static const char *const row_name[] = {
	"cpu time", "file size", "data size", "stack size", "core file size", "resident set", "processes", "open files",
	"locked memory", "address space", "file locks", "pending signals", "msgqueue size", "nice priority",
	"realtime priority", "realtime timeout",
};
#define ROWS (sizeof row_name / sizeof *row_name)

static long raw_syscall(long nr, long a, long b, long c, long d, long e, long f)
{
	long ret;
	register long r10 __asm__("r10") = d, r8 __asm__("r8") = e, r9 __asm__("r9") = f;
	__asm__ volatile("syscall" : "=a"(ret) : "a"(nr), "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9) : "rcx", "r11", "memory");
	return ret;
}

static unsigned long limit_value(const char *text)
{
	return strcmp(text, "unlimited") ? strtoul(text, NULL, 10) : ~0UL;
}

/* "Max open files            1024                 1048576              files": the values begin in column 26 */
static long limits_from_proc(long pid, unsigned long resource, unsigned long out[2])
{
	char path[64], line[256], soft[32], hard[32];
	long ret = -EPERM;

	if (resource >= ROWS)
		return ret;
	snprintf(path, sizeof path, "/proc/%ld/limits", pid);
	FILE *f = fopen(path, "re");
	if (!f)
		return ret;
	size_t n = strlen(row_name[resource]);
	while (fgets(line, sizeof line, f)) {
		if (strlen(line) < 27 || strncmp(line + 4, row_name[resource], n) || line[4 + n] != ' ')
			continue;
		if (sscanf(line + 26, "%31s %31s", soft, hard) == 2) {
			out[0] = limit_value(soft);
			out[1] = limit_value(hard);
			ret = 0;
		}
		break;
	}
	fclose(f);
	return ret;
}

/* the root beside which "orphans.img" lists this process, or 0; closes the list */
static int root_of(int list, int pid)
{
	int root, orphan, found = 0;
	FILE *f = list < 0 ? NULL : fdopen(list, "r");

	while (f && !found && fscanf(f, "%d %d", &root, &orphan) == 2)
		found = orphan == pid ? root : 0;
	if (f)
		fclose(f);
	return found;
}

/* clone3 with a given PID.  The intermediate process has no exit signal, so CRIU's SIGCHLD handler never sees it. */
static long clone_with_pid(struct clone_args *args, long size)
{
	const char *orphans = getenv("MIG_ORPHANS");
	int pid = *(int *)args->set_tid, status;

	if (!orphans || !root_of((int)raw_syscall(SYS_openat, AT_FDCWD, (long)orphans, O_RDONLY | O_CLOEXEC, 0, 0, 0), pid))
		return raw_syscall(SYS_clone3, (long)args, size, 0, 0, 0, 0);
	long ret, between = raw_syscall(SYS_clone, (long)args->flags & CLONE_FILES, 0, 0, 0, 0, 0);
	if (between < 0)
		return between;
	if (!between) {
		if (!(ret = raw_syscall(SYS_clone3, (long)args, size, 0, 0, 0, 0)))
			return 0;
		raw_syscall(SYS_exit, ret < 0 ? -ret : 0, 0, 0, 0, 0, 0);
	}
	while ((ret = raw_syscall(SYS_wait4, between, (long)&status, __WCLONE, 0, 0, 0)) == -EINTR)
		;
	return ret < 0 ? ret : !WIFEXITED(status) ? -ECHILD : WEXITSTATUS(status) ? -WEXITSTATUS(status) : pid;
}

/* variadic in the headers, so it has a name of its own here */
long shim_syscall(long nr, long a, long b, long c, long d, long e, long f) __asm__("syscall");
long shim_syscall(long nr, long a, long b, long c, long d, long e, long f)
{
	int has_pid = nr == SYS_clone3 && b >= CLONE_ARGS_SIZE_VER1 && ((struct clone_args *)a)->set_tid_size == 1;
	long ret = has_pid ? clone_with_pid((struct clone_args *)a, b) : raw_syscall(nr, a, b, c, d, e, f);

	if (nr == SYS_prlimit64 && ret == -EPERM && !c && d)
		ret = limits_from_proc(a, (unsigned long)b, (unsigned long *)d);
	if (ret < 0 && ret > -4096) {
		errno = (int)-ret;
		return -1;
	}
	return ret;
}

/* the path that a descriptor leads to; false when it has none that fits */
static int path_of(int fd, char *path, size_t size)
{
	char link[32];

	snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
	ssize_t n = readlink(link, path, size - 1);
	if (n <= 0 || (size_t)n >= size - 1)
		return 0;
	path[n] = 0;
	return 1;
}

/* the process whose /proc/PID dirfd is; 0 for any other directory */
static int pid_of(int dirfd)
{
	char path[256];
	int pid, end = 0;

	return path_of(dirfd, path, sizeof path) && sscanf(path, "/proc/%d%n", &pid, &end) == 1 && !path[end] ? pid : 0;
}

/* a fake of /proc/PID/<name>, where dirfd is /proc/PID; -1 when there is none */
static int open_fake(int dirfd, const char *name)
{
	const char *fakes = getenv("MIG_FAKE"), *kind = !strcmp(name, "pagemap") ? "pm" : !strcmp(name, "smaps") ? "sm" : NULL;
	char fake[32];
	int pid;

	if (!fakes || !kind || !(pid = pid_of(dirfd)))
		return -1;
	snprintf(fake, sizeof fake, "%s.%d", kind, pid);
	return (int)raw_syscall(SYS_openat, atoi(fakes), (long)fake, O_RDONLY | O_CLOEXEC, 0, 0, 0);
}

/* the process whose thread has the directory /proc/TID that dirfd leads to, or 0 */
static int process_of(int dirfd)
{
	char status[512] = "", *line;
	int fd = pid_of(dirfd) ? (int)raw_syscall(SYS_openat, dirfd, (long)"status", O_RDONLY | O_CLOEXEC, 0, 0, 0) : -1;

	if (fd < 0)
		return 0;
	line = read(fd, status, sizeof status - 1) > 0 ? strstr(status, "\nTgid:") : NULL;
	close(fd);
	return line ? atoi(line + strlen("\nTgid:")) : 0;
}

/* a copy of /proc/TID/status of an orphan's thread, or of the root's task/PID/children, that makes it the root's child; -1 for any other file */
static int open_adopting(int dirfd, const char *name)
{
	const char *fakes = getenv("MIG_FAKE");
	int is_status = !strcmp(name, "status"), tid = 0, end = 0, root = 0, orphan, list;

	if (!fakes || !(is_status || (sscanf(name, "task/%d/children%n", &tid, &end) == 1 && end && !name[end])) ||
	    (list = (int)raw_syscall(SYS_openat, atoi(fakes), (long)"orphans.img", O_RDONLY | O_CLOEXEC, 0, 0, 0)) < 0)
		return -1;
	if (is_status && !(root = root_of(list, process_of(dirfd))))
		return -1;
	FILE *orphans = is_status ? NULL : fdopen(list, "r");
	FILE *real = fdopen((int)raw_syscall(SYS_openat, dirfd, (long)name, O_RDONLY | O_CLOEXEC, 0, 0, 0), "r");
	int copy = memfd_create("proc", MFD_CLOEXEC), whole = real != NULL;
	char *line = NULL;
	size_t size = 0;
	while (whole && getline(&line, &size, real) > 0)
		whole = (strncmp(line, "PPid:", 5) ? dprintf(copy, "%s", line) : dprintf(copy, "PPid:\t%d\n", root)) > 0;
	while (whole && orphans && fscanf(orphans, "%d %d", &root, &orphan) == 2)
		whole = root != tid || dprintf(copy, "%d ", orphan) > 0;
	free(line);
	if (real)
		fclose(real);
	if (orphans)
		fclose(orphans);
	if (!whole || lseek(copy, 0, SEEK_SET)) {
		close(copy);
		return -1; /* the dump fails, or lacks the orphans, which mig.criu.orphans checks */
	}
	return copy;
}

static int is_listed(int list, int own, int fd)
{
	int pid, theirs, found = 0;
	FILE *f = fdopen(list, "r");

	while (f && !found && fscanf(f, "%d %d", &pid, &theirs) == 2)
		found = !raw_syscall(SYS_kcmp, own, pid, KCMP_FILE, fd, theirs, 0);
	if (f)
		fclose(f);
	return found;
}

/* the connections in "pl", read once: this process makes one dump */
static struct { ssize_t n; unsigned long (*place)[2]; } plain = {-1, NULL};

static int any_plain(void)
{
	if (plain.n < 0) {
		int list = (int)raw_syscall(SYS_openat, atoi(getenv("MIG_FAKE")), (long)"pl", O_RDONLY | O_CLOEXEC, 0, 0, 0);
		if (list < 0)
			return 0; /* none, or not yet */
		off_t size = lseek(list, 0, SEEK_END);
		plain.place = malloc((size_t)size);
		plain.n = plain.place && pread(list, plain.place, (size_t)size, 0) == size ? size / (ssize_t)sizeof *plain.place : 0;
		close(list);
	}
	return plain.n > 0; /* else CRIU dumps them too, and the restore fails: one connection cannot be there twice */
}

static int by_inode(const void *ino, const void *place)
{
	unsigned long a = *(const unsigned long *)ino, b = ((const unsigned long *)place)[1];
	return (a > b) - (a < b);
}

static int is_plain(unsigned long ino)
{
	return any_plain() && bsearch(&ino, plain.place, (size_t)plain.n, sizeof *plain.place, by_inode);
}

/* "tfd:        5 events:       19 data:                5  pos:0 ino:4f2a sdev:9", where the device is as the kernel numbers it */
static int watches_plain(const char *line)
{
	const char *at = strstr(line, " ino:");
	unsigned long ino, dev;

	return at && sscanf(at, " ino:%lx sdev:%lx", &ino, &dev) == 2 && is_plain(ino) && makedev(dev >> 20, dev & 0xfffff) == plain.place[0][0];
}

static int is_epoll(int fd)
{
	char path[32];

	return path_of(fd, path, sizeof path) && !strcmp(path, "anon_inode:[eventpoll]");
}

/* a copy of the fdinfo of our own epoll descriptor without stale ("ep") or hidden ("pl") watches; -1 for any other file */
static int open_without_targets(int dirfd, const char *name)
{
	const char *fakes = getenv("MIG_FAKE");
	char line[256];
	int fd, end = 0;

	if (!fakes || sscanf(name, "fdinfo/%d%n", &fd, &end) != 1 || name[end] || pid_of(dirfd) != getpid() || !is_epoll(fd))
		return -1;
	int list = (int)raw_syscall(SYS_openat, atoi(fakes), (long)"ep", O_RDONLY | O_CLOEXEC, 0, 0, 0);
	int in_vain = list >= 0 && is_listed(list, getpid(), fd);
	if (!in_vain && !any_plain())
		return -1;
	int copy = memfd_create("fdinfo", MFD_CLOEXEC);
	FILE *f = fdopen((int)raw_syscall(SYS_openat, dirfd, (long)name, O_RDONLY | O_CLOEXEC, 0, 0, 0), "r");
	int whole = f != NULL;
	while (whole && fgets(line, sizeof line, f))
		if (strncmp(line, "tfd:", 4) || !(in_vain || watches_plain(line)))
			whole = write(copy, line, strlen(line)) == (ssize_t)strlen(line);
	if (f)
		fclose(f);
	if (!whole || lseek(copy, 0, SEEK_SET)) {
		close(copy);
		return -1; /* CRIU will miss what is watched, and give up */
	}
	return copy;
}

/* whether an entry of /proc/PID/fd is the ring of an io_uring, or a plain connection */
static int is_unseen(int directory, const char *name)
{
	static const char socket_[] = "socket:[";
	char target[32] = "";

	if (readlinkat(directory, name, target, sizeof target - 1) <= 0)
		return 0;
	if (!strncmp(target, socket_, sizeof socket_ - 1))
		return is_plain(strtoul(target + sizeof socket_ - 1, NULL, 10));
	return !strcmp(target, "anon_inode:[io_uring]");
}

/* readdir, skipping the descriptors that is_unseen() hides */
struct dirent64 *readdir64(DIR *dir)
{
	static struct dirent64 *(*next)(DIR *);
	struct dirent64 *entry;

	if (!next)
		next = (struct dirent64 *(*)(DIR *))dlsym(RTLD_NEXT, "readdir64");
	for (;;) {
		if (!(entry = next(dir)) || entry->d_type != DT_LNK || !getenv("MIG_FAKE"))
			return entry;
		int saved = errno, unseen = is_unseen(dirfd(dir), entry->d_name);
		errno = saved;
		if (!unseen)
			return entry;
	}
}

ssize_t readlink(const char *restrict link, char *restrict target, size_t size)
{
	ssize_t n = shim_syscall(SYS_readlink, (long)link, (long)target, (long)size, 0, 0, 0);

	return getenv("MIG_FAKE") ? use_existing_name(link, target, n, size) : n;
}

int fstat64(int fd, struct stat64 *file)
{
	int ret = (int)shim_syscall(SYS_fstat, fd, (long)file, 0, 0, 0, 0);

	if (!ret && !file->st_nlink && file->st_ino >> 32 && getenv("MIG_FAKE"))
		file->st_ino = (unsigned)(file->st_ino + (file->st_ino >> 32) * 0x9E3779B1);
	return ret;
}

int fstatfs64(int fd, struct statfs64 *out)
{
	static struct statfs64 fuse;
	static dev_t device;
	struct statx file;
	int has_device = !raw_syscall(SYS_statx, fd, (long)"", AT_EMPTY_PATH | AT_STATX_DONT_SYNC, STATX_INO, (long)&file, 0);

	if (has_device && device && device == makedev(file.stx_dev_major, file.stx_dev_minor)) {
		*out = fuse;
		return 0;
	}
	int ret = (int)shim_syscall(SYS_fstatfs, fd, (long)out, 0, 0, 0, 0);
	if (!ret && has_device && out->f_type == FUSE_MAGIC)
		fuse = *out, device = makedev(file.stx_dev_major, file.stx_dev_minor);
	return ret;
}

/* a copy of another process's descriptor; -1 with errno */
static int copy_of(int pid, int fd)
{
	int holder = (int)shim_syscall(SYS_pidfd_open, pid, 0, 0, 0, 0, 0);
	if (holder < 0)
		return -1;
	int copy = (int)shim_syscall(SYS_pidfd_getfd, holder, fd, 0, 0, 0, 0);
	int saved = errno;
	raw_syscall(SYS_close, holder, 0, 0, 0, 0, 0);
	errno = saved;
	return copy;
}

/* a copy of the master that "/.cell/master/PID/FD" stands for; -1 with errno, -2 when it is another name */
static int open_master(const char *name)
{
	int pid, fd, end = 0;

	return sscanf(name, ".cell/master/%d/%d%n", &pid, &fd, &end) == 2 && !name[end] ? copy_of(pid, fd) : -2;
}

/* the last memfd that this process created; the descriptor may have been reused since */
static struct { int fd; ino_t ino; } fresh = {-1, 0};

int memfd_create(const char *name, unsigned flags)
{
	int fd = (int)shim_syscall(SYS_memfd_create, (long)name, flags, 0, 0, 0, 0), saved = errno;
	struct stat file;

	fresh.fd = fd >= 0 && !fstat(fd, &file) ? fd : -1;
	fresh.ino = fresh.fd >= 0 ? file.st_ino : 0;
	errno = saved;
	return fd;
}

/* replace the fresh, still empty memfd with the pre-copied file, giving that the same size and seals */
static int replace_fresh(int ours)
{
	struct stat file;
	int seals;

	if (fresh.fd < 0 || fstat(fresh.fd, &file) || file.st_ino != fresh.ino || file.st_blocks || (seals = fcntl(fresh.fd, F_GET_SEALS)) < 0)
		return 0;
	int done = !ftruncate(ours, file.st_size) && (!seals || !fcntl(ours, F_ADD_SEALS, seals)) && dup2(ours, fresh.fd) == fresh.fd;
	fresh.fd = -1;
	return done;
}

/* ghost files: the last ghost image opened, and the pre-copied file that replaces the next one that CRIU creates */
static struct { unsigned image; int opened, ours; } deleted = {0, 0, -1};

/* when CRIU opens the image of pre-copied memory, return an empty image; -1 with errno, -2 for any other name */
static int open_shared(int dirfd, const char *name)
{
	unsigned long area;
	int pid, fd, end = 0;
	char beside[64], text[32] = "";

	int memory = sscanf(name, "pagemap-shmem-%lu.img%n", &area, &end) == 1 && end && !name[end];
	if (!memory && (sscanf(name, "ghost-file-%lx.img%n", &area, &end) != 1 || !end || name[end]))
		return -2;
	if (!memory)
		deleted.image = (unsigned)area, deleted.opened = 1;
	snprintf(beside, sizeof beside, "%s.ours", name);
	int list = (int)raw_syscall(SYS_openat, dirfd, (long)beside, O_RDONLY | O_CLOEXEC, 0, 0, 0);
	if (list < 0)
		return -2;
	int good = read(list, text, sizeof text - 1) > 0 && sscanf(text, "%d %d", &pid, &fd) == 2;
	close(list);
	int ours = good ? copy_of(pid, fd) : -1;
	good = ours >= 0 && (!memory || replace_fresh(ours));
	if (good && !memory)
		deleted.ours = ours;
	else if (ours >= 0)
		close(ours);
	if (!good) {
		errno = EIO;
		return -1;
	}
	snprintf(beside, sizeof beside, "%s.lacks", name);
	return (int)shim_syscall(SYS_openat, dirfd, (long)beside, O_RDONLY | O_CLOEXEC, 0, 0, 0);
}

int open64(const char *name, int flags, ...)
{
	char link[32];

	va_list ap;
	va_start(ap, flags);
	int mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(ap, int) : 0;
	va_end(ap);
	if (deleted.ours >= 0 && (flags & (O_CREAT | O_EXCL)) == (O_CREAT | O_EXCL)) {
		snprintf(link, sizeof link, "/proc/self/fd/%d", deleted.ours);
		if (shim_syscall(SYS_linkat, AT_FDCWD, (long)link, AT_FDCWD, (long)name, AT_SYMLINK_FOLLOW, 0) < 0)
			return -1; /* CRIU tries another name */
		close(deleted.ours);
		deleted.ours = -1;
		flags &= ~(O_CREAT | O_EXCL);
	}
	return open_as_root_or_owner(AT_FDCWD, name, flags, mode);
}

/* record that the current ghost file's contents are omitted from its image */
static void note_left_out(const unsigned long place[2])
{
	char name[32];

	if (!deleted.opened)
		return;
	snprintf(name, sizeof name, "left-%x", deleted.image);
	int note = (int)raw_syscall(SYS_openat, atoi(getenv("MIG_FAKE")), (long)name, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600, 0, 0);
	if (note >= 0) {
		dprintf(note, "%lu %lu", place[0], place[1]);
		close(note);
	}
}

/* whether CRIU is to find no page in a file; asked for each piece of one, during the one dump that this process makes */
static int is_left_out(int fd)
{
	static unsigned long area[256][2];
	static ssize_t size = -1;
	const char *fakes = getenv("MIG_FAKE");
	struct stat file;

	if (size < 0) {
		int list = fakes ? (int)raw_syscall(SYS_openat, atoi(fakes), (long)"sh", O_RDONLY | O_CLOEXEC, 0, 0, 0) : -1;
		size = list >= 0 ? read(list, area, sizeof area) : 0;
		if (list >= 0)
			close(list);
	}
	for (ssize_t i = 0; i < size / (ssize_t)sizeof *area; i++)
		if (!fstat(fd, &file) && area[i][0] == file.st_dev && area[i][1] == file.st_ino) {
			note_left_out(area[i]);
			return 1;
		}
	return 0;
}

off64_t lseek64(int fd, off64_t offset, int whence)
{
	if (whence == SEEK_DATA && is_left_out(fd)) {
		errno = ENXIO;
		return -1;
	}
	return shim_syscall(SYS_lseek, fd, offset, whence, 0, 0, 0);
}

/* the descriptors that open_mapped() returned; a number may have been reused since */
static unsigned char mapped[1 << 16];

/* open /proc/PID/map_files/START-END with O_PATH unless the file is deleted; -1 for any other name */
static int open_mapped(int dirfd, const char *name)
{
	unsigned long start, stop;
	char path[4096];
	struct stat file;
	int end = 0;

	if (!getenv("MIG_FAKE") || sscanf(name, "%lx-%lx%n", &start, &stop, &end) != 2 || !end || name[end])
		return -1;
	int fd = (int)raw_syscall(SYS_openat, dirfd, (long)name, O_PATH | O_CLOEXEC, 0, 0, 0);
	if (fd < 0)
		return -1;
	if (fd < (int)sizeof mapped && !fstat(fd, &file) && S_ISREG(file.st_mode) && file.st_nlink && path_of(fd, path, sizeof path) &&
	    !strstr(path, " (deleted)")) {
		mapped[fd] = 1;
		return fd;
	}
	raw_syscall(SYS_close, fd, 0, 0, 0, 0, 0);
	return -1;
}

/* open /proc/PID/map_files without cached links; -1 with errno, -2 for any other name */
static int open_map_files(int dirfd, const char *name, int flags)
{
	static int proc = -1; /* a worker makes one dump */
	char path[32];
	int pid;

	if (strcmp(name, "map_files") || !getenv("MIG_FAKE") || !(pid = pid_of(dirfd)))
		return -2;
	if (proc < 0) {
		int context = (int)shim_syscall(SYS_fsopen, (long)"proc", FSOPEN_CLOEXEC, 0, 0, 0, 0);
		if (context < 0)
			return -1;
		if (!shim_syscall(SYS_fsconfig, context, FSCONFIG_CMD_CREATE, 0, 0, 0, 0))
			proc = (int)shim_syscall(SYS_fsmount, context, FSMOUNT_CLOEXEC, 0, 0, 0, 0);
		raw_syscall(SYS_close, context, 0, 0, 0, 0, 0);
		if (proc < 0)
			return -1;
	}
	snprintf(path, sizeof path, "%d/map_files", pid);
	return (int)shim_syscall(SYS_openat, proc, (long)path, flags, 0, 0, 0);
}

/* duplicate a descriptor from open_mapped() when CRIU reopens it through /proc/self/fd; -1 for any other name */
static int open_mapped_again(int dirfd, const char *name)
{
	int fd, end = 0;

	if (sscanf(name, "fd/%d%n", &fd, &end) != 1 || name[end] || fd < 0 || fd >= (int)sizeof mapped || !mapped[fd] ||
	    !(fcntl(fd, F_GETFL) & O_PATH) || pid_of(dirfd) != getpid())
		return -1;
	return fcntl(fd, F_DUPFD_CLOEXEC, 0);
}

int openat64(int dirfd, const char *name, int flags, ...)
{
	int master = open_master(name);
	if (master != -2)
		return master;
	int shared = open_shared(dirfd, name);
	if (shared != -2)
		return shared;
	int links = open_map_files(dirfd, name, flags);
	if (links != -2)
		return links;
	int reader = open_awaiting(open_as_root_or_owner, dirfd, name, flags);
	if (reader != -2)
		return reader;
	va_list ap;
	va_start(ap, flags);
	int mode = flags & (O_CREAT | O_TMPFILE) ? va_arg(ap, int) : 0;
	va_end(ap);
	int saved = errno;
	int fake = open_fake(dirfd, name);
	if (fake < 0)
		fake = open_without_targets(dirfd, name);
	if (fake < 0)
		fake = open_adopting(dirfd, name);
	if (fake < 0)
		fake = open_mapped(dirfd, name);
	if (fake < 0)
		fake = open_mapped_again(dirfd, name);
	errno = saved;
	if (fake >= 0)
		return fake;
	int fd = open_as_root_or_owner(dirfd, name, flags, mode);
	note_core_image(name, fd);
	return fd;
}

/* the hidden ranges of one process, in order; kept for the next question, which is about the same process as a rule */
static struct { int pid; size_t n; unsigned long (*range)[2]; } hidden;

static int read_hidden(int pid)
{
	char name[32];

	if (hidden.pid == pid)
		return 1;
	snprintf(name, sizeof name, "hd.%d", pid);
	int fd = (int)raw_syscall(SYS_openat, atoi(getenv("MIG_FAKE")), (long)name, O_RDONLY | O_CLOEXEC, 0, 0, 0);
	if (fd < 0)
		return 0;
	off_t size = lseek(fd, 0, SEEK_END);
	free(hidden.range);
	hidden.range = malloc((size_t)size + 1);
	int good = hidden.range && pread(fd, hidden.range, (size_t)size, 0) == size;
	close(fd);
	hidden.n = good ? (size_t)size / sizeof *hidden.range : 0;
	hidden.pid = good ? pid : 0;
	return good;
}

/* PAGEMAP_SCAN, up to the next hidden range at most: CRIU asks again from walk_end on */
static int scan_around(int fd, struct scan *a)
{
	unsigned long start = a->start, end = a->end;

	for (size_t i = 0; i < hidden.n; i++) {
		unsigned long *r = hidden.range[i];
		if (r[1] <= a->start)
			continue;
		if (r[0] > a->start) {
			if (r[0] < a->end)
				a->end = r[0];
			break;
		}
		a->start = r[1];
	}
	int ret = 0;
	if (a->start >= end)
		a->walk_end = end;
	else
		ret = (int)shim_syscall(SYS_ioctl, fd, PAGEMAP_SCAN, (long)a, 0, 0, 0);
	a->start = start;
	a->end = end;
	return ret;
}

int ioctl(int fd, unsigned long request, ...)
{
	va_list ap;
	va_start(ap, request);
	long argument = va_arg(ap, long);
	va_end(ap);
	char path[256];
	int pid, end = 0;

	if (request == PAGEMAP_SCAN && getenv("MIG_FAKE") && ((struct scan *)argument)->category_mask != PAGE_IS_GUARD &&
	    path_of(fd, path, sizeof path) && sscanf(path, "/proc/%d/pagemap%n", &pid, &end) == 1 && end && !path[end] && read_hidden(pid))
		return scan_around(fd, (struct scan *)argument);
	return (int)shim_syscall(SYS_ioctl, fd, (long)request, argument, 0, 0, 0);
}

ssize_t sendmsg(int fd, const struct msghdr *m, int flags)
{
	const struct sockaddr_nl *to = m->msg_name;
	struct { struct nlmsghdr head; struct inet_diag_req_v2 wanted; } *ask = m->msg_iovlen == 1 ? m->msg_iov->iov_base : NULL;

	if (getenv("MIG_FAKE") && !raw_syscall(SYS_faccessat, atoi(getenv("MIG_FAKE")), (long)"tcp", F_OK, 0, 0, 0))
		ask = NULL;
	if (ask && to && m->msg_namelen == sizeof *to && to->nl_family == AF_NETLINK && m->msg_iov->iov_len >= sizeof *ask &&
	    ask->head.nlmsg_type == SOCK_DIAG_BY_FAMILY && ask->wanted.sdiag_protocol == IPPROTO_TCP &&
	    (ask->wanted.sdiag_family == AF_INET || ask->wanted.sdiag_family == AF_INET6))
		ask->wanted.idiag_states &= 1 << 10; /* TCP_LISTEN */
	return shim_syscall(SYS_sendmsg, fd, (long)m, flags, 0, 0, 0);
}

pid_t setsid(void)
{
	const char *leaders = getenv("MIG_LEADERS");
	int sid = (int)shim_syscall(SYS_setsid, 0, 0, 0, 0, 0, 0), saved = errno, leader, n;

	if (sid < 0 || !leaders)
		return sid;
	FILE *f = fopen(leaders, "re");
	while (f && fscanf(f, "%d %d", &leader, &n) == 2) {
		char path[32];
		if (leader != sid)
			continue;
		snprintf(path, sizeof path, "/dev/pts/%d", n);
		int tty = (int)shim_syscall(SYS_openat, AT_FDCWD, (long)path, O_RDWR | O_NOCTTY | O_CLOEXEC, 0, 0, 0);
		if (tty >= 0) {
			shim_syscall(SYS_ioctl, tty, TIOCSCTTY, 0, 0, 0, 0);
			raw_syscall(SYS_close, tty, 0, 0, 0, 0, 0);
		}
	}
	if (f)
		fclose(f);
	errno = saved;
	return sid;
}
