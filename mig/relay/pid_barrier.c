/* pid_barrier: the host's relay holds output that contains the PID of a young child, until that child exists at home.
 *
 * See mig/cell/children/pid_barrier.py. Names, short writes, channel data and packets are searched for decimal numbers. One that lies in
 * the cell's PID ranges and belongs to a living process goes to the keeper, in a packet of u32. One packet is outstanding at a time. The
 * reply is DONE, followed by the PIDs that need not be reported again for a while, or a HEARTBEAT.
 *
 * All changes and output after a sync(2) of the guest wait likewise, until home has synced (mig/cell/resources/sync_calls.py).
 */
#include "relay.h"
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <unistd.h>

/* These are also in mig/cell/children/pid_barrier.py. */
enum { RANGES = 4, MOST_PIDS = 256 };
enum { GAVE_UP, ANY_PID }; /* in place of a PID */
#define AFTER_SYNC UINT32_MAX /* likewise */
enum { HEARTBEAT, DONE };

enum { PID_LIMIT = 1 << 22 };
enum { SEARCHED = 4096 };   /* bytes of one message; bulk data would cost more than it could tell */
enum { SILENT_MS = 10000 }; /* the keeper itself may be waiting for an inode that a held request has locked */
enum { SHOWN = 1024, SHOWN_MS = 1000 }; /* a PID may be reused */

static int keeper = -1, pid_namespace = -1;
static const _Atomic uint64_t *ranges; /* shared with the keeper: the first PID in the low half, the last in the high one */
static uint32_t named[MOST_PIDS], named_count; /* for the next ticket */
static struct pollfd syncs = {-1, POLLIN, 0};
static uint64_t asked, answered, passed, sync_ticket;
static long heard_at;
static int is_silent;
static struct {
	uint32_t pid;
	long until;
} shown[SHOWN];

static void tell(const uint32_t *pids, size_t count)
{
	send(keeper, pids, count * sizeof *pids, MSG_DONTWAIT | MSG_NOSIGNAL); /* a failure ends in the timeout, or in EOF */
}

static void ask(void)
{
	if (asked != answered || !named_count)
		return;
	tell(named, named_count);
	asked++, named_count = 0, heard_at = now_ms();
}

static void pass(uint64_t ticket)
{
	passed = ticket > passed ? ticket : passed;
	for (struct conn *c = all; c; c = c->next)
		if (c->pid_ticket && c->pid_ticket <= passed)
			c->pid_ticket = 0, c->again = 1;
}

static void disconnect(void)
{
	if (keeper >= 0) {
		forget(keeper);
		close(keeper);
		close(pid_namespace);
		munmap((void *)ranges, RANGES * sizeof *ranges);
	}
	if (syncs.fd >= 0)
		close(syncs.fd);
	keeper = syncs.fd = -1, named_count = is_silent = 0;
	pass(answered = ++asked);
	memset(shown, 0, sizeof shown);
}

void pid_barrier_connect(const int fds[4])
{
	disconnect();
	keeper = fds[0], pid_namespace = fds[1], syncs.fd = fds[3];
	if ((ranges = mmap(NULL, RANGES * sizeof *ranges, PROT_READ, MAP_SHARED, fds[2], 0)) == MAP_FAILED)
		die("mmap");
	close(fds[2]);
}

void pid_barrier_receive(void)
{
	uint32_t reply[1 + MOST_PIDS];
	ssize_t n = keeper < 0 ? 0 : recv(keeper, reply, sizeof reply, MSG_DONTWAIT);
	if (n < 0 && would_block())
		return;
	if (n < (ssize_t)sizeof *reply) {
		disconnect();
		return;
	}
	heard_at = now_ms(), is_silent = 0;
	if (reply[0] != DONE)
		return;
	for (const uint32_t *pid = reply + 1; pid < reply + n / sizeof *reply; pid++)
		shown[*pid % SHOWN].pid = *pid, shown[*pid % SHOWN].until = heard_at + SHOWN_MS;
	pass(answered = asked);
	ask();
}

void pid_barrier_check(void)
{
	if (asked != answered && !is_silent && now_ms() - heard_at >= SILENT_MS) {
		tell(&(uint32_t){GAVE_UP}, 1);
		is_silent = 1;
		pass(asked + !!named_count);
	}
}

int pid_barrier_has_passed(uint64_t ticket)
{
	return ticket <= passed;
}

static int is_in_ranges(uint32_t number)
{
	for (int i = 0; i < RANGES; i++) {
		uint64_t range = ranges[i];
		if (number && number >= (uint32_t)range && number <= range >> 32)
			return 1;
	}
	return 0;
}

/* Return whether the cell has a process, rather than a thread, with that PID. Before Linux 6.11 only the keeper can tell. */
static int may_be_alive(uint32_t pid)
{
	int process = ioctl(pid_namespace, NS_GET_TGID_FROM_PIDNS, (unsigned long)pid);
	return process < 0 ? errno != ESRCH : process == ioctl(pid_namespace, NS_GET_PID_FROM_PIDNS, (unsigned long)pid);
}

static int is_shown(uint32_t pid)
{
	return shown[pid % SHOWN].pid == pid && now_ms() < shown[pid % SHOWN].until;
}

static void name(uint32_t pid)
{
	for (uint32_t i = 0; i < named_count; i++)
		if (named[i] == pid)
			return;
	if (named_count < MOST_PIDS)
		named[named_count++] = pid;
	else
		named[0] = ANY_PID;
}

/* Return the ticket for which everything must wait because of a sync, or 0. */
static uint64_t after_sync(void)
{
	if (syncs.fd >= 0 && !is_silent && poll(&syncs, 1, 0) > 0) {
		name(AFTER_SYNC), sync_ticket = asked + 1;
		ask();
	}
	return sync_ticket > passed ? sync_ticket : 0;
}

uint64_t pid_barrier_search(const unsigned char *text, size_t n)
{
	if (keeper < 0 || is_silent)
		return 0;
	uint64_t ticket = after_sync();
	for (const unsigned char *at = text, *end = text + n; at < end; at++) {
		uint32_t number = 0;
		for (; at < end && *at >= '0' && *at <= '9'; at++)
			number = number < PID_LIMIT ? 10 * number + (*at - '0') : number;
		if (number && is_in_ranges(number) && !is_shown(number) && may_be_alive(number))
			name(number), ticket = asked + 1;
	}
	ask();
	return ticket;
}

uint64_t pid_barrier_request(const unsigned char *message, size_t n)
{
	struct {
		struct fuse_in_header in;
		union {
			struct fuse_open_in open;
			struct fuse_write_in write;
		};
	} m = {0};
	memcpy(&m, message, n < sizeof m ? n : sizeof m);
	switch (n > sizeof m.in ? m.in.opcode : 0) {
	case FUSE_CREATE: case FUSE_MKNOD: case FUSE_MKDIR: case FUSE_SYMLINK: case FUSE_LINK: case FUSE_RENAME: case FUSE_RENAME2:
	case FUSE_SETXATTR:
		return pid_barrier_search(message + sizeof m.in, n - sizeof m.in);
	case FUSE_WRITE: /* holding a write-back could keep the keeper from reading the child's arguments */
		if (n <= sizeof m || m.write.write_flags & FUSE_WRITE_CACHE)
			return 0;
		if (n - sizeof m < SEARCHED || !m.write.offset)
			return pid_barrier_search(message + sizeof m, n - sizeof m < SEARCHED ? n - sizeof m : SEARCHED);
		return after_sync();
	case FUSE_OPEN:
		return m.open.flags & O_TRUNC ? after_sync() : 0;
	case FUSE_UNLINK: case FUSE_RMDIR: case FUSE_SETATTR: case FUSE_FALLOCATE: case FUSE_COPY_FILE_RANGE: case FUSE_REMOVEXATTR:
		return after_sync();
	}
	return 0;
}

void pid_barrier_output(struct conn *c, const unsigned char *data, size_t n)
{
	uint64_t ticket = 0;
	if (c->fuse == TUN) {
		if (!(ticket = tunnel_search(data, n, SEARCHED)))
			ticket = after_sync();
	} else if (c->carries_output && !c->fuse) { /* a program that has told its PID usually waits, so nothing follows that */
		ticket = n < SEARCHED ? pid_barrier_search(data, n) : pid_barrier_search(data + n - SEARCHED, SEARCHED);
	}
	if (ticket)
		c->pid_ticket = ticket;
}
