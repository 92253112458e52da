/* behind: write-behind in the host's relay, and the output barrier that hides it (mig/homefs/coherence/write_behind.py).
 *
 * Home may delegate a file handle, or the record locks of one file (record_locks.c). The relay then answers writes, closes and lock
 * requests at once, and queues them (queue.c) for home, which executes them without a reply. So it does with the times and mode of a new
 * file (new_files.c). They are "promised" until home confirms them, by its reply to a SYNC or to a later request. Three rules keep that
 * invisible:
 *
 * - While anything is unconfirmed, all requests of the mount use one connection, so home executes them in order.
 * - Data on all other connections waits for what was promised before it was read. Everything that leaves a cell passes here, and so does the
 *   acknowledgement of an invalidation, for which a program at home waits when it opens a delegated file.
 * - Nothing is promised while home works on a request. So no promise is queued behind a request that waits for another guest. A READ
 *   of a leased file never does, and holds up no write.
 *
 * If the mount ends with unconfirmed writes, all connections are closed, because their data may depend on those writes.
 */
#include "relay.h"
#include "behind.h"
#include "fuse.h"
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* These are also in mig/homefs/protocol.py. */
enum { RETURN_LOCKS = 4098 };
enum { WANTS_DELEGATION = 4, WANTS_ATTRIBUTES = 32, WANTS_NEIGHBOURS = 512, WANTS_NAMES = 1024, WANTS_FILES = 2048 }; /* see fuse_add_flag */
enum { WANTS_LINKED = 8192, EXPECTS_STAT = 32768, WANTS_WIDE_WINDOW = 512 };
#define DELEGATED (1ULL << 61)                  /* in the unique number of a reply */

enum { HANDLES = 256, NODES = 4096 };
enum { SHARED_MS = 50 }; /* for so long after another request, the next one waits behind at most one chunk */
#define MAX_OFFSET (1ULL << 40) /* below the largest file size of any file system on which home delegates */

union body {
	uint64_t handle;
	struct fuse_open_in open;
	struct fuse_write_in write;
	struct fuse_read_in read;
	struct fuse_getattr_in get;
	struct fuse_lk_in lock;
	struct fuse_setattr_in attr;
	struct fuse_copy_file_range_in copy;
};

static struct cache *mount;    /* identifies the connections of the mount; NULL: write-behind is off */
static struct delegation handles[HANDLES];
static uint32_t epoch;         /* incrementing it revokes all delegations */
static int has_locks;          /* the mount has had a lock request, so closing a file may release a lock */
static char was_locked[NODES]; /* likewise for each node */
static long other_request_at;  /* when home was last asked for anything but a READ */

int behind_has(const struct conn *c)
{
	return mount && c->cache == mount;
}

int behind_is_valid(const struct delegation *d)
{
	return d->epoch == epoch && d->generation == cache_invalidations(mount, d->node);
}

int behind_send_read(struct conn *c, const void *request, size_t n)
{
	if (now_ms() - other_request_at < SHARED_MS && sequential_reads_are_in_flight())
		return 0;
	for (struct request *r = requests; r; r = r->next)
		if (r->conn == c && r->opcode != FUSE_READ && r->opcode != FUSE_SETLKW)
			return 0;
	queue_append(c, request, n);
	queue_flush();
	return 1;
}

/* -- requests that are answered here ------------------------------------------------------------------------------------------ */

static int may_promise(size_t cost)
{
	return !home_is_busy(NULL) && queue_unconfirmed() + cost <= WINDOW;
}

/* Answer a request that has no result, if it may be promised at that cost. The caller must then queue it. */
static int acknowledge(struct conn *c, const struct fuse_in_header *in, size_t cost)
{
	return may_promise(cost) && fuse_reply(c->plain, in->unique, 0, NULL, 0);
}

static int defer(struct conn *c, const struct fuse_in_header *in, const unsigned char *message, size_t cost)
{
	if (!acknowledge(c, in, cost))
		return 0;
	queue_promise(c, message, cost);
	return 1;
}

/* Return the valid delegation of a handle, or NULL. */
static const struct delegation *find(uint64_t node, uint64_t handle)
{
	const struct delegation *d = &handles[handle % HANDLES];
	return d->handle == handle && d->node == node && behind_is_valid(d) ? d : NULL;
}

int behind_delegates(uint64_t node, uint64_t handle)
{
	return find(node, handle) != NULL;
}

/* Answer a WRITE. Returns the length of what the caller must send instead of the queue, or -1 if home must answer. */
static ssize_t defer_write(struct conn *c, const struct fuse_in_header *in, const struct fuse_write_in *w, unsigned char *message)
{
	const struct delegation *d = find(in->nodeid, w->fh);
	size_t headers = sizeof *in + sizeof *w;
	if (!d || !d->is_writable || d->uid != in->uid || d->gid != in->gid || in->len != headers + w->size || w->offset > MAX_OFFSET)
		return -1;
	if (w->write_flags & FUSE_WRITE_CACHE || w->flags & (O_DSYNC | O_DIRECT) || home_holds_up_writes(mount) || !bulk_may_promise(d, w))
		return -1;
	if (!fuse_reply(c->plain, in->unique, 0, &(struct fuse_write_out){.size = w->size}, sizeof(struct fuse_write_out)))
		return -1;
	new_file_written(in->nodeid, w->offset + w->size);
	own_writes_written(in->nodeid, w, message + headers);
	if (w->size > USUAL_WRITE && !queue_size()) {
		queue_promise_sent(c, message, w->size + PARTIAL_BLOCKS);
		return in->len;
	}
	queue_promise_write(c, message, w);
	return 0;
}

/* Answer a SETATTR of a new file's times or permissions, which cannot fail for its owner, and queue it. */
static int defer_attributes(struct conn *c, const struct fuse_in_header *in, const struct fuse_setattr_in *set, const unsigned char *message)
{
	struct fuse_attr_out out;
	uint64_t handle = new_file_set(in->nodeid, set, &out);
	const struct delegation *d = handle ? find(in->nodeid, handle) : NULL;
	if (!d || d->uid != in->uid || d->gid != in->gid)
		return 0;
	if (!may_promise(PARTIAL_BLOCKS) || !fuse_reply(c->plain, in->unique, 0, &out, sizeof out))
		return 0;
	queue_promise_setattr(c, message, in->nodeid, set);
	own_writes_forget();
	return 1;
}

/* Answer a RELEASE and queue it, so that it can be cancelled. A file that is open for writing cannot be executed, so that is a promise. */
static int defer_close(struct conn *c, const struct fuse_in_header *in, const struct delegation *d, const unsigned char *message)
{
	if (was_locked[in->nodeid % NODES])
		return defer(c, in, message, in->len);
	size_t cost = d->is_writable ? in->len : 0;
	if (!acknowledge(c, in, cost))
		return 0;
	queue_promise_close(c, message, cost, d->handle);
	return 1;
}

/* Answer an OPEN with the handle of the queue's last RELEASE, and cancel that (reopen.c). */
static int cancel_close(struct conn *c, const struct fuse_in_header *in, const unsigned char *message)
{
	uint64_t handle = queue_last_close();
	if (!handle || !find(in->nodeid, handle) || !reopen_answer(c->plain, in, message + sizeof *in, handle))
		return 0;
	queue_cancel_close();
	return 1;
}

/* Answer any other request if it is delegated. */
static int answer(struct conn *c, const struct fuse_in_header *in, const union body *b, const unsigned char *message)
{
	const struct delegation *d;
	int may_unlock = was_locked[in->nodeid % NODES];
	switch (in->opcode) {
	case FUSE_GETATTR:
		if (!(b->get.getattr_flags & FUSE_GETATTR_FH))
			attributes_note_stat(in->nodeid);
		else if (in->uid && find(in->nodeid, b->get.fh) && own_writes_answer(c->plain, in))
			return 1;
		return in->uid && attributes_answer(c->plain, in, cache_invalidations(mount, in->nodeid), epoch);
	case FUSE_READ:
		return in->uid && find(in->nodeid, b->handle) && own_writes_read(c->plain, in, &b->read);
	case FUSE_READDIR: case FUSE_READDIRPLUS:
		return in->uid && early_readdir_answer(c, in, &b->read, cache_invalidations(mount, in->nodeid) + epoch);
	case FUSE_SETATTR:
		return defer_attributes(c, in, &b->attr, message);
	case FUSE_COPY_FILE_RANGE: /* upon this error the kernel reads and writes, which needs no round trip */
		return cache_has_contents(mount, in->nodeid, b->handle) && find(b->copy.nodeid_out, b->copy.fh_out) &&
		       fuse_reply(c->plain, in->unique, EOPNOTSUPP, NULL, 0);
	case FUSE_GETXATTR: case FUSE_LISTXATTR:
		return xattrs_answer(c, in, message + sizeof *in);
	case FUSE_FLUSH: /* without locks it only reports a failed write-back, which ends the epoch; so a recall does not matter */
		if (may_unlock)
			return find(in->nodeid, b->handle) && defer(c, in, message, in->len);
		d = &handles[b->handle % HANDLES];
		return d->handle == b->handle && d->node == in->nodeid && d->epoch == epoch && fuse_reply(c->plain, in->unique, 0, NULL, 0);
	case FUSE_RELEASE: case FUSE_RELEASEDIR:
		if (in->opcode == FUSE_RELEASE && !(b->handle & LOCAL_HANDLE) && idle_handles_release(c->plain, in, message, b->handle))
			return 1;
		return (d = find(in->nodeid, b->handle)) && defer_close(c, in, d, message);
	case FUSE_OPEN: case FUSE_OPENDIR:
		return idle_handles_open(c->plain, in, message + sizeof *in) || cancel_close(c, in, message);
	case FUSE_SETLK: case FUSE_SETLKW:
		return locks_cover(in->nodeid, &b->lock) && defer(c, in, message, in->len);
	}
	return 0;
}

/* Queue a FORGET, or the RELEASE of a cached open that home has pinned, if possible. The kernel's FORGET may free a deleted file's space,
 * unlike that of an unused prefetch. */
static int postpone(struct conn *c, const struct fuse_in_header *in, const union body *b, const unsigned char *message)
{
	if (queue_size() >= WINDOW / 2 || home_is_busy(NULL))
		return 0;
	if (in->opcode == FUSE_FORGET)
		return !!(in->unique ? queue_append : queue_append_lazily)(c, message, in->len);
	return in->opcode == FUSE_RELEASE && b->handle & LOCAL_HANDLE && !was_locked[in->nodeid % NODES] && defer(c, in, message, 0);
}

/* -- requests that home answers ----------------------------------------------------------------------------------------------- */

/* Return whether a request makes all delegations invalid. The keeper opens a directory before each dump, and binds files with ioctls. */
static int revokes_all(const struct fuse_in_header *in, const union body *b)
{
	return (!in->uid && (in->opcode == FUSE_OPENDIR || in->opcode == FUSE_IOCTL)) ||
	       (in->opcode == FUSE_SETATTR && b->attr.valid & (FATTR_UID | FATTR_GID)); /* another quota applies */
}

/* Return whether to ask for a delegation with this request, and complete the description of what is wanted. */
static int wants_delegation(struct request *r, const union body *b, unsigned char *message)
{
	switch (r->opcode) {
	case FUSE_OPEN: case FUSE_OPENDIR: case FUSE_CREATE:
		r->wanted.is_writable = !!(b->open.flags & O_ACCMODE);
		return 1;
	case FUSE_WRITE:
		r->wanted.is_writable = 1;
		if (b->write.write_flags & FUSE_WRITE_CACHE)
			return 0;
		if (!bulk_request(r->unique, &b->write))
			return !find(r->wanted.node, b->handle);
		fuse_add_flag(message, WANTS_WIDE_WINDOW);
		return 1;
	case FUSE_SETLK: case FUSE_SETLKW:
		for (struct request *other = r->next; other; other = other->next)
			if (other->wanted.node == r->wanted.node)
				return 0;
		return locks_request(&r->wanted, &b->lock, r->unique);
	}
	return 0;
}

static void record(struct conn *c, const struct fuse_in_header *in, const union body *b, unsigned char *message)
{
	struct request *r = malloc(sizeof *r);
	if (!r)
		abort(); /* without the record, a promise could be queued behind the request */
	*r = (struct request){requests, c, in->unique, queue_promised(), in->opcode, cache_all_invalidations(mount),
			      {in->nodeid, b->handle, 0, in->uid, in->gid, cache_invalidations(mount, in->nodeid), epoch, 0, 0},
			      fuse_only_reads(in->opcode, b->open.flags)};
	int wants_names = early_readdir_request(in, b->open.flags, r->wanted.generation + epoch, !home_is_busy(NULL));
	if (wants_names)
		fuse_add_flag(message, WANTS_NAMES);
	int commits = in->opcode == FUSE_FSYNC && was_locked[in->nodeid % NODES]; /* a database's next transaction begins with a stat or read */
	int expects_stat = attributes_expect_stat(in);
	if (attributes_await(in, r->wanted.generation, epoch, !home_is_busy(NULL), wants_names || commits || expects_stat))
		fuse_add_flag(message, WANTS_ATTRIBUTES | (expects_stat ? EXPECTS_STAT : 0));
	if (in->uid && !home_is_busy(NULL) && xattrs_await(c, in, message + sizeof *in))
		fuse_add_flag(message, WANTS_NEIGHBOURS);
	if (own_writes_request(in, message + sizeof *in, !home_is_busy(NULL)))
		fuse_add_flag(message, WANTS_DELEGATION);
	int may_idle = !was_locked[in->nodeid % NODES] && idle_handles_request(in, message);
	reopen_request(in, message, !may_idle && !home_is_busy(NULL));
	requests = r;
	if (in->opcode != FUSE_READ)
		other_request_at = now_ms();
	if (in->uid && wants_delegation(r, b, message))
		fuse_add_flag(message, WANTS_DELEGATION);
}

/* Answer the request that was just recorded if home has executed it ahead. Else let home attach the answers to those that will follow. */
static int read_ahead(struct conn *c, const struct fuse_in_header *in, unsigned char *message)
{
	if ((in->opcode != FUSE_LOOKUP && in->opcode != FUSE_OPEN) || !in->uid || in->unique & PREFETCH_NUMBER)
		return 0;
	struct answer *a = file_readahead_take(mount, in, message + sizeof *in, epoch);
	if (a) {
		requests->confirms = 0; /* it does not follow the queue */
		file_readahead_deliver(c, a, in->unique);
	} else if (!behind_is_changing()) {
		file_readahead_ask(mount, in, epoch);
		fuse_add_flag(message, WANTS_FILES | WANTS_LINKED);
	}
	return a != NULL;
}

size_t behind_request(struct conn *c, unsigned char *message, size_t n)
{
	struct fuse_in_header in;
	union body b = {0};
	if (!behind_has(c) || n < sizeof in)
		return cache_request(c, message, n);
	memcpy(&in, message, sizeof in);
	memcpy(&b, message + sizeof in, n - sizeof in < sizeof b ? n - sizeof in : sizeof b);
	int is_lock = in.opcode == FUSE_SETLK || in.opcode == FUSE_SETLKW;
	has_locks |= is_lock, was_locked[in.nodeid % NODES] |= is_lock;
	locks_expire();
	if (!fuse_only_reads(in.opcode, b.open.flags))
		file_readahead_change(&in, message + sizeof in, b.handle);
	int is_forget = in.opcode == FUSE_FORGET || in.opcode == FUSE_BATCH_FORGET;
	if (is_forget || (in.nodeid && !fuse_only_reads(in.opcode, b.open.flags)))
		idle_handles_revoke(in.nodeid); /* that of a BATCH_FORGET is 0 */
	if (in.opcode == FUSE_FLUSH || in.opcode == FUSE_RELEASE || in.opcode == FUSE_GETLK)
		locks_contest(in.nodeid);
	if (in.opcode == FUSE_RELEASE)
		sequential_reads_close(in.nodeid, b.handle), local_copies_close(in.nodeid, b.handle);
	if (in.opcode == FUSE_READ) {
		if (local_copies_answer(c, &in, &b.read) || sequential_reads_answer(c, &in, &b.read, message))
			return 0;
		local_copies_ask(mount, &in, &b.read, message);
	}
	ssize_t unqueued = in.opcode == FUSE_WRITE ? defer_write(c, &in, &b.write, message) : answer(c, &in, &b, message) ? 0 : -1;
	int is_answered = unqueued >= 0;
	if (!is_answered || in.opcode == FUSE_RELEASE)
		new_files_forget(&in);
	if (is_answered && !fuse_only_reads(in.opcode, b.open.flags) && in.opcode != FUSE_COPY_FILE_RANGE) /* that was refused */
		attributes_forget(&in, b.handle, cache_invalidations(mount, in.nodeid));
	if (is_answered) {
		queue_flush_if_full();
		return unqueued;
	}
	if (is_lock)
		locks_contest(in.nodeid);
	epoch += revokes_all(&in, &b);
	if (!(n = cache_request(c, message, n)))
		return 0;
	attributes_forget(&in, b.handle, cache_invalidations(mount, in.nodeid));
	idle_handles_expire(c);
	int has_pins = n != in.len;
	if (!has_pins && postpone(c, &in, &b, message))
		return 0;
	if (!is_forget && in.opcode != FUSE_INTERRUPT)
		record(c, &in, &b, message + n - in.len);
	if (!has_pins && read_ahead(c, &in, message))
		return 0;
	file_readahead_expire(c, epoch);
	if (!fuse_is_quick(in.opcode, b.open.flags) || has_pins) /* else its reply replaces that of a SYNC */
		queue_flush();
	if (!queue_size())
		return n;
	queue_append(c, message, n);
	if (is_forget)
		queue_flush_if_full();
	else
		queue_send();
	return 0;
}

static void accept_delegation(struct request *r, int is_marked, const unsigned char *body, size_t size)
{
	struct delegation d = r->wanted;
	if (r->opcode == FUSE_CREATE && size >= sizeof(struct fuse_entry_out) + sizeof d.handle) {
		memcpy(&d.node, body, sizeof d.node);
		memcpy(&d.handle, body + sizeof(struct fuse_entry_out), sizeof d.handle);
		d.generation = cache_invalidations(mount, d.node); /* a recall may be missed, but the barrier alone keeps writes in order */
		if (is_marked && r->invalidations == cache_all_invalidations(mount))
			new_file_created(body, d.handle);
	} else if ((r->opcode == FUSE_OPEN || r->opcode == FUSE_OPENDIR) && size >= sizeof d.handle) {
		memcpy(&d.handle, body, sizeof d.handle);
	} else if (r->opcode == FUSE_WRITE) {
		d.wide_until = bulk_reply(r->unique, is_marked);
	} else {
		return;
	}
	handles[d.handle % HANDLES] = d;
}

size_t behind_reply(struct conn *c, unsigned char *message, size_t n)
{
	struct fuse_out_header out;
	if (!behind_has(c))
		return cache_reply(c, message, n);
	n = local_copies_reply(message, n);
	memcpy(&out, message, sizeof out);
	int is_delegated = out.unique & DELEGATED && !out.error, has_attributes = out.unique & HAS_ATTRIBUTES && !out.error;
	epoch += !!(out.unique & DROP_ALL);
	out.unique &= ~(DELEGATED | HAS_ATTRIBUTES);
	memcpy(message, &out, sizeof out);
	if (sequential_reads_reply(&out, message + sizeof out, n - sizeof out)) {
		cache_reply(c, message, sizeof out); /* for its marks */
		queue_release_sender();
		return 0;
	}
	uint64_t unique = out.unique & ~(CACHEABLE | DROP_ALL | LEASED);
	if (unique & SYNC_NUMBER) {
		queue_confirm(unique & ~SYNC_NUMBER);
		return 0;
	}
	struct request **at = &requests, *r;
	while ((r = *at) && r->unique != unique)
		at = &r->next;
	if (r) {
		*at = r->next;
		queue_confirm(r->confirms);
		n = attributes_take_lost(mount, r->opcode, unique, r->invalidations, r->wanted.epoch, message, n);
		if (has_attributes)
			n = attributes_take(r->wanted.node, unique, message, n);
		if (r->opcode == FUSE_OPENDIR && !out.error)
			n = early_readdir_take(unique, message, n);
		if (out.unique & CACHEABLE && (r->opcode == FUSE_GETXATTR || r->opcode == FUSE_LISTXATTR))
			n = xattrs_take(unique, message, n);
		n = own_writes_reply(unique, message, n, is_delegated);
		epoch += r->opcode == FUSE_WRITE && out.error; /* home reports a failed write-back at the next close */
		if ((r->opcode == FUSE_OPEN || r->opcode == FUSE_OPENDIR) && is_delegated)
			reopen_reply(out.unique, message + sizeof out, n - sizeof out);
		if (r->opcode == FUSE_OPEN)
			idle_handles_reply(unique, is_delegated && out.unique == (unique | LEASED), message + sizeof out, n - sizeof out);
		if (!locks_reply(unique, is_delegated) && is_delegated)
			accept_delegation(r, !!(out.unique & CACHEABLE), message + sizeof out, n - sizeof out);
		free(r);
	}
	return cache_reply(c, message, n);
}

/* -- the relay's loop --------------------------------------------------------------------------------------------------------- */

int behind_is_idle(const struct conn *c)
{
	return behind_has(c) && !home_is_busy(NULL);
}

static int may_return_locks(const struct conn *c)
{
	return locks_must_return() && !queue_is_due() && !home_is_busy(c);
}

/* Return the earlier of two times, of which 0 is never. */
static long earlier(long a, long b)
{
	return !a || (b && b < a) ? b : a;
}

int behind_timeout(const struct conn *c)
{
	if (!behind_has(c) || behind_excludes(c))
		return -1;
	locks_expire();
	if (queue_is_due() || may_return_locks(c))
		return 0;
	long until = earlier(queue_size() ? queue_due_at() : locks_held_until(), earlier(file_readahead_due(epoch), idle_handles_due()));
	if (!until)
		return -1;
	long left = until - now_ms();
	return left > 0 ? left : 0;
}

size_t behind_overdue(struct conn *c, unsigned char *to, size_t room)
{
	if (behind_timeout(c))
		return 0;
	file_readahead_expire(c, epoch);
	idle_handles_expire(c);
	if (may_return_locks(c))
		queue_append_header(c, RETURN_LOCKS, locks_return());
	return queue_take(to, room);
}

void behind_notify(int fd)
{
	idle_handles_revoke(0); /* the guest has ended */
	if (mount)
		queue_notify(fd, has_locks);
	else
		close(fd);
}

void behind_start(void)
{
	for (struct conn *c = all; c; c = c->next)
		if (c->cache && !c->dead && queue_start())
			mount = c->cache, epoch = 1; /* no entry of handles is valid */
}

void behind_stop(struct conn *c)
{
	if (!behind_has(c))
		return;
	int has_lost_writes = queue_stop();
	for (struct conn *other = all; other; other = other->next)
		other->dead |= has_lost_writes || behind_has(other);
	sequential_reads_stop();
	mount = NULL;
}
