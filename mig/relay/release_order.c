/* release_order: nothing leaves a cell before home has freed the locks that the guest has given up by closing their files.
 *
 * A flock or OFD lock ends with the RELEASE of its file, for which close(2) does not wait. A process on another node that the guest tells
 * next would find the lock still taken. So output waits here, and requests in output_order.c, until such RELEASEs are answered. The
 * kernel's unique numbers tell which are earlier.
 *
 * An open file on NFS counts as a lock, because its name cannot be removed until it is closed (mig/homefs/nfs.py).
 *
 * The answer may depend on the keeper's messages (mig/homefs/locks/killed_cell.py) and on the acknowledgements of invalidations. Those two
 * connections are exempt, and the keeper itself waits before a message that passes on news of the guest.
 */
#include "relay.h"
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define ORDERED_HANDLE (1ULL << 62) /* also in mig/homefs/protocol.py */

enum { BUCKETS = 1024 };
enum { MAX_UNREAD = 2 * 1024 }; /* unique numbers, two for each request: this bounds the wait for a device that is never empty */

/* An owner that may have a lock through a file handle. */
struct holder {
	struct holder *next;
	uint64_t node, handle, owner, release;
	uint32_t flags;
};

struct waiter {
	struct waiter *next;
	uint64_t mark;
	int fd;
};

static struct holder *holders[BUCKETS]; /* by node */
static struct holder *closing;          /* those whose RELEASE is unanswered, sorted by its unique number */
static size_t count;                    /* of both */
static struct waiter *waiters;
static uint64_t newest;                 /* the highest unique number that was read */
static int first_lock = -1;             /* see release_order_exempt */

static void drop(struct holder **at)
{
	struct holder *h = *at;
	*at = h->next, count--;
	free(h);
}

static void close_first_lock(void)
{
	if (first_lock >= 0)
		close(first_lock);
	first_lock = -1;
}

int release_order_precedes(uint64_t unique)
{
	return closing && closing->release < unique;
}

int release_order_frees_lock(uint64_t unique)
{
	const struct holder *h = closing;
	while (h && h->release < unique)
		h = h->next;
	return h && h->release == unique;
}

/* -- marks: each stands for the requests up to that unique number ------------------------------------------------------------- */

/* Return the mark of the guest's closes so far, including those that the kernel still has; 0 if none of them can free a lock. */
static uint64_t make_mark(void)
{
	struct conn *c = all;
	if (!count)
		return 0;
	while (c && c->fuse != FUSE)
		c = c->next;
	if (!c || !poll(&(struct pollfd){c->plain, POLLIN, 0}, 1, 0))
		return closing ? newest : 0;
	for (; c; c = c->next) /* epoll reports nothing if the request is withdrawn */
		if (c->fuse == FUSE && !c->plain_in)
			c->plain_in = PERHAPS, c->again = 1;
	return newest + MAX_UNREAD;
}

static int is_reached(uint64_t mark)
{
	return !count || (mark <= newest && !release_order_precedes(mark + 1));
}

/* Lower all marks to limit, and wake those who have reached theirs. */
static void wake(uint64_t limit)
{
	for (struct conn *c = all; c; c = c->next) {
		if (c->release_mark > limit)
			c->release_mark = limit;
		c->again |= c->release_mark && is_reached(c->release_mark);
	}
	for (struct waiter **at = &waiters, *w; (w = *at);) {
		if (w->mark > limit)
			w->mark = limit;
		if (is_reached(w->mark)) {
			*at = w->next;
			close(w->fd);
			free(w);
		} else {
			at = &w->next;
		}
	}
}

void release_order_output(struct conn *c)
{
	if (c->fuse != FUSE && !c->ignores_releases)
		c->release_mark = make_mark();
}

int release_order_holds(struct conn *c)
{
	if (c->release_mark && is_reached(c->release_mark)) {
		c->release_mark = 0;
		behind_output(c); /* the RELEASE may have been answered here */
	}
	return c->release_mark != 0;
}

void release_order_notify(int fd)
{
	struct waiter *w = malloc(sizeof *w);
	if (!w)
		abort(); /* the keeper's message would overtake the RELEASE */
	*w = (struct waiter){waiters, make_mark(), fd};
	waiters = w;
	wake(UINT64_MAX);
}

void release_order_exempt(struct conn *c, int fd)
{
	if (c)
		c->ignores_releases = c->again = 1, c->release_mark = 0;
	if (fd < 0)
		return;
	close_first_lock();
	first_lock = fd;
	if (count)
		close_first_lock();
}

/* -- requests and replies ----------------------------------------------------------------------------------------------------- */

static void note_lock(uint64_t node, const struct fuse_lk_in *lock)
{
	struct holder **at = &holders[node % BUCKETS], *h;
	while ((h = *at) && (h->handle != lock->fh || h->owner != lock->owner || h->flags != lock->lk_flags))
		at = &h->next;
	if (h && lock->lk.type == F_UNLCK && !lock->lk.start && lock->lk.end >= INT64_MAX) {
		drop(at);
	} else if (!h && lock->lk.type != F_UNLCK) {
		if (!(*at = malloc(sizeof *h)))
			abort(); /* its RELEASE would be overtaken */
		**at = (struct holder){NULL, node, lock->fh, lock->owner, 0, lock->lk_flags};
		count++;
		close_first_lock();
	}
}

/* Forget a process's record locks. They end with the FLUSH, for which it waits. */
static void note_flush(uint64_t node, uint64_t owner)
{
	for (struct holder **at = &holders[node % BUCKETS], *h; (h = *at);)
		if (h->node == node && h->owner == owner)
			drop(at);
		else
			at = &h->next;
}

static void note_release(const struct fuse_in_header *in, uint64_t handle)
{
	for (struct holder **at = &holders[in->nodeid % BUCKETS], **to = &closing, *h; (h = *at);) {
		if (h->handle != handle) {
			at = &h->next;
			continue;
		}
		while (*to && (*to)->release < in->unique)
			to = &(*to)->next;
		*at = h->next;
		h->release = in->unique, h->next = *to;
		*to = h;
	}
}

void release_order_request(const unsigned char *message, size_t n)
{
	struct {
		struct fuse_in_header in;
		union {
			struct fuse_lk_in lock;
			struct fuse_flush_in flush;
			struct fuse_release_in release;
		};
	} m = {0};
	int had_locks = count != 0;
	memcpy(&m, message, n < sizeof m ? n : sizeof m);
	if (m.in.unique > newest)
		newest = m.in.unique;
	if ((m.in.opcode == FUSE_FLUSH || m.in.opcode == FUSE_RELEASE) && (m.flush.fh & (LOCAL_HANDLE | ORDERED_HANDLE)) == ORDERED_HANDLE)
		note_lock(m.in.nodeid, &(struct fuse_lk_in){.fh = m.flush.fh, .lk.type = F_RDLCK});
	if (m.in.opcode == FUSE_SETLK || m.in.opcode == FUSE_SETLKW)
		note_lock(m.in.nodeid, &m.lock);
	else if (m.in.opcode == FUSE_FLUSH)
		note_flush(m.in.nodeid, m.flush.lock_owner);
	else if (m.in.opcode == FUSE_RELEASE)
		note_release(&m.in, m.release.fh);
	if (had_locks)
		wake(UINT64_MAX);
}

void release_order_drained(void)
{
	if (count)
		wake(newest);
}

void release_order_reply(const void *message)
{
	struct fuse_out_header out;
	if (!closing)
		return;
	memcpy(&out, message, sizeof out);
	for (struct holder **at = &closing; *at && (*at)->release <= out.unique;)
		if ((*at)->release == out.unique)
			drop(at);
		else
			at = &(*at)->next;
	wake(UINT64_MAX);
}

void release_order_stop(const struct conn *c)
{
	if (c->fuse != FUSE)
		return;
	for (int i = 0; i < BUCKETS; i++)
		while (holders[i])
			drop(&holders[i]);
	while (closing)
		drop(&closing);
	newest = 0;
	wake(UINT64_MAX);
}
