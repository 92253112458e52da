/* queue: the requests that write-behind (behind.c) has yet to send, and the count of what it has promised and home has confirmed. */
#include "relay.h"
#include "behind.h"
#include "fuse.h"
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { SYNC = 4097 };                    /* also in mig/homefs/protocol.py */
enum { LINGER_MS = 2, STREAM_MS = 10 };  /* how long a request is queued; a run of consecutive writes, if it is alone */
enum { LAZY_MS = 50, LAZY_BYTES = 256 }; /* likewise a few for which nothing waits; more would delay the request that takes them along */

static uint64_t promised, synced, confirmed; /* running totals, in bytes of disk space; other requests count as their length */
static uint64_t written;                     /* the value of promised after the last write */
static struct conn *sender;                  /* the connection of the queue and of all unconfirmed requests; NULL: there are none */
static struct buffer queue;
static unsigned char *last_write;            /* the last message in the queue, if another write may be appended to it */
static unsigned char *last_setattr;          /* likewise, if another SETATTR may be merged into it */
static struct {
	uint64_t handle;
	size_t at, cost;
	unsigned char *last_write;
} last_close;                                /* the RELEASE at the end of the queue, and the state before it; handle 0: there is none */
static struct {
	int fd;
	uint64_t count;
} waiter = {-1, 0};                          /* see queue_notify */
static int is_due;
static long queued_at, due_at;               /* queued_at is 0 while the queue is lazy */

int queue_start(void)
{
	return !queue.data && resize_buffer(&queue, WINDOW + FUSE_BUFFER);
}

/* -- requests ----------------------------------------------------------------------------------------------------------------- */

unsigned char *queue_append_lazily(struct conn *c, const void *data, size_t n)
{
	if (n > queue.size - queue.to)
		abort(); /* the device is not read while half a window is queued */
	if (!queue.to)
		queued_at = 0, due_at = now_ms() + LAZY_MS;
	sender = c, last_write = last_setattr = NULL, last_close.handle = 0, queue.to += n;
	if (!queued_at && queue.to >= LAZY_BYTES)
		queued_at = now_ms(), due_at = queued_at + 1;
	return memcpy(queue.data + queue.to - n, data, n);
}

unsigned char *queue_append(struct conn *c, const void *data, size_t n)
{
	unsigned char *at = queue_append_lazily(c, data, n);
	if (!queued_at)
		queued_at = now_ms();
	due_at = queued_at + LINGER_MS;
	return at;
}

void queue_append_header(struct conn *c, uint32_t opcode, uint64_t unique)
{
	struct fuse_in_header in = {.len = sizeof in, .opcode = opcode, .unique = unique};
	queue_append(c, &in, sizeof in);
}

size_t queue_size(void)
{
	return queue.to;
}

int queue_is_due(void)
{
	return is_due;
}

long queue_due_at(void)
{
	return due_at;
}

void queue_send(void)
{
	is_due = 1;
}

void queue_flush(void)
{
	if (promised > synced)
		queue_append_header(sender, SYNC, SYNC_NUMBER | (synced = promised));
	if (queue.to)
		is_due = sender->again = 1;
}

void queue_flush_if_full(void)
{
	if (queue.to >= WINDOW / 2 || promised - synced >= WINDOW / 2)
		queue_flush();
}

size_t queue_take(unsigned char *to, size_t room)
{
	if (!is_due)
		queue_flush();
	size_t n = queue.to - queue.from < room ? queue.to - queue.from : room;
	memcpy(to, queue.data + queue.from, n);
	last_write = last_setattr = NULL, last_close.handle = 0;
	if ((queue.from += n) == queue.to)
		queue.from = queue.to = is_due = 0;
	queue_release_sender();
	return n;
}

/* A chunk that is read ahead keeps the sender too, because the RELEASE of its file could overtake it. */
void queue_release_sender(void)
{
	if (!sender || queue.to || promised > confirmed || sequential_reads_are_in_flight())
		return;
	for (struct conn *c = all; c; c = c->next)
		if (c != sender && behind_has(c) && c->plain_in)
			c->again = 1;
	sender = NULL;
}

int behind_excludes(const struct conn *c)
{
	return sender && sender != c && behind_has(c);
}

/* -- promises ----------------------------------------------------------------------------------------------------------------- */

uint64_t queue_promised(void)
{
	return promised;
}

uint64_t queue_unconfirmed(void)
{
	return promised - confirmed;
}

unsigned char *queue_promise(struct conn *c, const unsigned char *message, size_t cost)
{
	uint32_t n;
	memcpy(&n, message, sizeof n);
	unsigned char *at = (cost ? queue_append : queue_append_lazily)(c, message, n);
	fuse_add_flag(at, IS_ANSWERED);
	promised += cost;
	return at;
}

/* Merge new times, permissions or owners into the queue's last SETATTR, if that is for the same node. Compressors make four in a row. */
static int merge(uint64_t node, const struct fuse_setattr_in *set)
{
	struct {
		struct fuse_in_header in;
		struct fuse_setattr_in set;
	} last;
	if (!last_setattr)
		return 0;
	memcpy(&last, last_setattr, sizeof last);
	if (last.in.nodeid != node)
		return 0;
	if (set->valid & FATTR_ATIME)
		last.set.valid &= ~FATTR_ATIME_NOW, last.set.atime = set->atime, last.set.atimensec = set->atimensec;
	if (set->valid & FATTR_MTIME)
		last.set.valid &= ~FATTR_MTIME_NOW, last.set.mtime = set->mtime, last.set.mtimensec = set->mtimensec;
	if (set->valid & FATTR_MODE)
		last.set.mode = set->mode;
	if (set->valid & FATTR_UID)
		last.set.uid = set->uid;
	if (set->valid & FATTR_GID)
		last.set.gid = set->gid;
	last.set.valid |= set->valid;
	memcpy(last_setattr, &last, sizeof last);
	return 1;
}

void queue_promise_setattr(struct conn *c, const unsigned char *message, uint64_t node, const struct fuse_setattr_in *set)
{
	if (!merge(node, set))
		last_setattr = queue_promise(c, message, PARTIAL_BLOCKS); /* an ACL may need a block */
	written = promised;
}

/* Add the data of a write to the queue's last write, if it continues that. */
static int coalesce(struct conn *c, const struct fuse_write_in *w, const unsigned char *data)
{
	struct {
		struct fuse_in_header in;
		struct fuse_write_in w;
	} last;
	unsigned char *at = last_write;
	if (!at)
		return 0;
	memcpy(&last, at, sizeof last);
	if (last.w.fh != w->fh || last.w.offset + last.w.size != w->offset || last.w.flags != w->flags || last.w.size + w->size > MAX_WRITE)
		return 0;
	queue_append(c, data, w->size);
	last.in.len += w->size, last.w.size += w->size;
	last_write = memcpy(at, &last, sizeof last);
	if (at == queue.data)
		due_at = queued_at + STREAM_MS;
	return 1;
}

void queue_promise_write(struct conn *c, const unsigned char *message, const struct fuse_write_in *w)
{
	if (!coalesce(c, w, message + sizeof(struct fuse_in_header) + sizeof *w))
		last_write = queue_promise(c, message, PARTIAL_BLOCKS);
	written = promised += w->size;
}

void queue_promise_sent(struct conn *c, unsigned char *message, size_t cost)
{
	fuse_add_flag(message, IS_ANSWERED);
	sender = c, written = promised += cost;
	queue_flush();
}

void queue_promise_close(struct conn *c, const unsigned char *message, size_t cost, uint64_t handle)
{
	typeof(last_close) close = {handle, queue.to, cost, last_write};
	queue_promise(c, message, cost);
	last_close = close;
}

uint64_t queue_last_close(void)
{
	return is_due ? 0 : last_close.handle;
}

void queue_cancel_close(void)
{
	queue.to = last_close.at, last_write = last_close.last_write, promised -= last_close.cost, last_close.handle = 0;
	queue_release_sender();
}

/* -- confirmations ------------------------------------------------------------------------------------------------------------ */

static void wake_waiter(void)
{
	if (waiter.fd >= 0)
		close(waiter.fd);
	waiter.fd = -1;
}

void queue_confirm(uint64_t count)
{
	if (count <= confirmed || count > promised)
		return;
	confirmed = count;
	if (synced < count)
		synced = count;
	for (struct conn *c = all; c; c = c->next)
		if (c->ticket && c->ticket <= confirmed)
			c->ticket = 0, c->again = 1;
	if (sender && sender->plain_in)
		sender->again = 1; /* see bulk_is_full */
	if (waiter.count <= confirmed)
		wake_waiter();
	queue_release_sender();
}

void behind_output(struct conn *c)
{
	if (!sender || behind_has(c) || c->ignores_writes)
		return;
	if (promised > confirmed)
		c->ticket = promised;
	queue_flush();
}

void queue_notify(int fd, int for_all)
{
	if ((for_all ? promised : written) <= confirmed) {
		close(fd);
		return;
	}
	wake_waiter(); /* the owner has given up on that one */
	waiter.fd = fd, waiter.count = promised;
	queue_flush();
}

int queue_stop(void)
{
	int has_lost_writes = written > confirmed;
	if (!has_lost_writes) /* the end of the mount closes all files and releases all locks */
		queue_confirm(promised);
	wake_waiter();
	sender = NULL;
	return has_lost_writes;
}
