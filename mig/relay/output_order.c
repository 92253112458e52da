/* output_order: the host's relay holds a guest's change to a file, its packets, or the data of an offloaded pipe, until its earlier output
 * is in the pipes that have other writers.
 *
 * See mig/cell/resources/output_order.py. One poll(2) tells whether output may be in flight. If so, the request is set aside, as if it had
 * not been read yet, until the keeper echoes a u64 ticket. Other requests pass. One ticket is outstanding at a time. Ticket 0 from the
 * keeper is a heartbeat; to the keeper it says that requests were released without its answer. A ticket is BRIEF if it is only for
 * writes, packets and pipes, which are seldom a signal.
 *
 * The same queue holds such a change, or a non-blocking lock request, until the earlier RELEASEs that free a lock are answered
 * (release_order.c). close(2) does not wait for those, so the request could overtake them on another connection. It also holds a request
 * that names a young child (pid_barrier.c).
 */
#include "relay.h"
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* In the order in which they must be polled: the keeper sets DIRTY before it reads a pipe. */
enum { PIPES, DIRTY, POLLED };
enum { SILENT_MS = 10000 }; /* the keeper itself may be waiting for an inode that a held request has locked */
enum { NODES = 4096 };
enum { TOKEN = 4096 }; /* a write of this size is data */
enum { LOG_MS = 20, LOG_BURST = 100 }; /* a file is a log while more writes than these, one in each such interval, would be held */
enum { NO_SIGNAL, UNLIKELY_SIGNAL, POSSIBLE_SIGNAL, SIGNAL };
#define BRIEF (1ULL << 63)

struct held {
	struct held *next;
	struct conn *conn; /* only the device from which it was read takes its reply */
	uint64_t ticket, unique, pid_ticket; /* 0: it does not wait for output, for a RELEASE, or for a deputy */
	size_t size;
	unsigned char message[];
};

static int keeper = -1;
static uint32_t keeper_pid;
static struct pollfd polled[POLLED] = {{-1, POLLIN, 0}, {-1, POLLIN, 0}};
static struct held *first;
static uint64_t wanted, asked, answered;
static uint64_t strict; /* the last ticket that is not BRIEF */
static long heard_at, asked_at;
static long waited_ms; /* for all tickets so far */
static unsigned char was_locked[NODES]; /* by node; a collision only holds a close in vain */
static long log_until[NODES];            /* likewise; the token bucket of is_log */

static void ask(void)
{
	if (asked != answered || wanted <= asked)
		return;
	asked++, heard_at = asked_at = now_ms();
	uint64_t ticket = asked | (asked == strict ? 0 : BRIEF);
	send(keeper, &ticket, sizeof ticket, MSG_DONTWAIT | MSG_NOSIGNAL); /* a failure ends in the timeout, or in EOF */
}

static void disconnect(void)
{
	if (keeper >= 0) {
		forget(keeper);
		close(keeper);
		close(polled[PIPES].fd);
		close(polled[DIRTY].fd);
	}
	keeper = -1, answered = asked = wanted;
}

void output_order_connect(const int fds[3], uint32_t pid)
{
	disconnect();
	keeper = fds[0], polled[PIPES].fd = fds[1], polled[DIRTY].fd = fds[2], keeper_pid = pid;
}

void output_order_receive(void)
{
	uint64_t ticket;
	ssize_t n = recv(keeper, &ticket, sizeof ticket, MSG_DONTWAIT);
	if (n < 0 && would_block())
		return;
	heard_at = now_ms();
	if (n != sizeof ticket) {
		disconnect();
	} else if ((ticket & ~BRIEF) == asked) {
		answered = asked, waited_ms += heard_at - asked_at;
		ask();
	}
}

/* Count a write that follows new output, and return whether there are too many of them to give each a round trip. The time of
 * those round trips does not count, or a slow network would keep every log below the limit. */
static int is_log(uint64_t node)
{
	long now = now_ms() - waited_ms, *until = &log_until[node % NODES];
	if (*until > now + LOG_BURST * LOG_MS)
		return 1;
	*until = (*until > now ? *until : now) + LOG_MS;
	return 0;
}

/* Return whether another process may take the request for its turn: it changes a name or attributes, may release a lock, or is a write.
 * That is more likely, and cheaper to hold, if it is short and waits for home anyway, as it does if others write the file too. */
static int classify(const struct fuse_in_header *in, const unsigned char *body, size_t size)
{
	union {
		struct fuse_open_in open;
		struct fuse_lk_in lock;
		struct fuse_write_in write;
	} b = {0};
	memcpy(&b, body, size < sizeof b ? size : sizeof b);
	switch (in->opcode) {
	case FUSE_CREATE: case FUSE_MKNOD: case FUSE_MKDIR: case FUSE_SYMLINK: case FUSE_LINK: case FUSE_UNLINK: case FUSE_RMDIR:
	case FUSE_RENAME: case FUSE_RENAME2: case FUSE_SETATTR: case FUSE_SETXATTR: case FUSE_REMOVEXATTR:
		return SIGNAL;
	case FUSE_OPEN:
		return b.open.flags & (O_ACCMODE | O_TRUNC) ? SIGNAL : NO_SIGNAL;
	case FUSE_SETLK: case FUSE_SETLKW:
		was_locked[in->nodeid % NODES] = 1;
		return b.lock.lk.type != F_WRLCK ? SIGNAL : NO_SIGNAL;
	case FUSE_FLUSH:
		return was_locked[in->nodeid % NODES] ? SIGNAL : NO_SIGNAL;
	case FUSE_WRITE:
		if (!(b.write.write_flags & FUSE_WRITE_CACHE))
			return b.write.size < TOKEN && !behind_delegates(in->nodeid, b.write.fh) ? POSSIBLE_SIGNAL : UNLIKELY_SIGNAL;
	}
	return NO_SIGNAL;
}

static int is_guest(const struct fuse_in_header *in)
{
	return in->uid || (keeper_pid && in->pid != keeper_pid);
}

/* Return how strictly the request, packets or frames must wait; NO_SIGNAL: not at all. */
static int must_wait(const struct conn *c, const unsigned char *message, size_t n)
{
	struct fuse_in_header in;
	if (c->fuse != FUSE)
		return keeper >= 0 && (c->offload || tunnel_has_data(message, n)) && poll(polled, POLLED, 0) ? POSSIBLE_SIGNAL : NO_SIGNAL;
	if (n < sizeof in)
		return NO_SIGNAL;
	memcpy(&in, message, sizeof in);
	if (in.opcode == FUSE_INTERRUPT) /* it must not overtake its request */
		return first ? POSSIBLE_SIGNAL : NO_SIGNAL;
	int kind = classify(&in, message + sizeof in, n - sizeof in);
	if (!kind || keeper < 0 || !is_guest(&in) || !poll(polled, POLLED, 0))
		return NO_SIGNAL;
	return kind == UNLIKELY_SIGNAL && is_log(in.nodeid) ? NO_SIGNAL : kind;
}

/* Return the unique number of a request that must wait for an earlier RELEASE, or else 0. */
static uint64_t awaits_release(const struct conn *c, const unsigned char *message, size_t n)
{
	struct {
		struct fuse_in_header in;
		uint32_t flags;
	} m = {0};
	if (c->fuse != FUSE || n < sizeof m.in)
		return 0;
	memcpy(&m, message, n < sizeof m ? n : sizeof m);
	if (!release_order_precedes(m.in.unique))
		return 0;
	switch (m.in.opcode) {
	case FUSE_SETLK: case FUSE_GETLK:
		return m.in.unique;
	case FUSE_RELEASE:
		return release_order_frees_lock(m.in.unique) ? m.in.unique : 0;
	case FUSE_OPEN: /* a loop that opens, locks and closes a file would pay a round trip each time */
		if (!(m.flags & O_TRUNC))
			return 0;
	}
	return is_guest(&m.in) && classify(&m.in, message + sizeof m.in, n - sizeof m.in) ? m.in.unique : 0;
}

int output_order_hold(struct conn *c, const unsigned char *message, size_t n)
{
	uint64_t unique = awaits_release(c, message, n);
	uint64_t pid_ticket = c->fuse == FUSE ? pid_barrier_request(message, n) : 0;
	int kind = must_wait(c, message, n);
	if (!kind && !unique && !pid_ticket)
		return 0;
	struct held *h = malloc(sizeof *h + n), **last = &first;
	if (!h)
		abort(); /* the request would overtake the output */
	if (kind)
		wanted = asked + (keeper >= 0);
	if (kind == SIGNAL)
		strict = wanted;
	c->is_held = c->fuse != FUSE;
	*h = (struct held){NULL, c, kind ? wanted : 0, unique, pid_ticket, n};
	memcpy(h->message, message, n);
	while (*last)
		last = &(*last)->next;
	*last = h;
	ask();
	return 1;
}

/* Return the link to the first request that may pass. A RELEASE overtakes those that wait for output, which may be waiting for it. */
static struct held **find_next(void)
{
	struct held **at = &first;
	for (struct held *h; (h = *at); at = &h->next)
		if (h->ticket <= answered && pid_barrier_has_passed(h->pid_ticket) && !release_order_precedes(h->unique) &&
		    (h == first || release_order_frees_lock(h->unique)))
			break;
	return at;
}

struct conn *output_order_next(void)
{
	const struct held *h = *find_next();
	return h ? h->conn : NULL;
}

size_t output_order_take(struct conn *c, unsigned char *message)
{
	struct held **at = find_next(), *h = *at;
	if (!h || h->conn != c)
		return 0;
	size_t n = h->size;
	memcpy(message, h->message, n);
	*at = h->next;
	free(h);
	c->is_held = 0;
	for (c = all; c; c = c->next) /* one may have yielded to this request, or have the next */
		c->again |= c->fuse == FUSE || c->is_held || c->fuse == TUN;
	return n;
}

void output_order_drop(const struct conn *c)
{
	for (struct held **at = &first, *h; (h = *at);)
		if (h->conn == c) {
			*at = h->next;
			free(h);
		} else {
			at = &h->next;
		}
}

void output_order_check(void)
{
	if (asked != answered && now_ms() - heard_at >= SILENT_MS) {
		send(keeper, &(uint64_t){0}, sizeof asked, MSG_DONTWAIT | MSG_NOSIGNAL);
		answered = asked = wanted;
	}
}
