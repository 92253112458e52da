/* sequential_reads: the host's relay reads ahead of a guest that reads a large file in order.
 *
 * The kernel's own window must stay small, because it also applies to page faults. So each 128 KiB would wait for a round trip. Here a
 * stream has up to CHUNKS larger READs in flight, from which the kernel's are answered.
 *
 * Home marks the reply to a READ as CACHEABLE while it holds a lease on the file. The chunks are then valid like the kernel's pages: until
 * the node's generation changes (cache.c). A READ that already waits for a chunk gets it all the same. Its pages are locked, so the
 * invalidation waits for it and drops them.
 *
 * For a program that reads more than a chunk at once, the kernel reads far enough ahead itself. Its stream only knows of the lease.
 */
#include "relay.h"
#include "behind.h"
#include "fuse.h"
#include <errno.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>

#define AHEAD_NUMBER (1ULL << 54) /* in the unique number of a chunk's READ, followed by its stream and slot */

enum { STREAMS = 4, CHUNKS = 4, CHUNK = 512 << 10, RING = CHUNKS * CHUNK, WAITERS = 8 };
enum { FIRST_RUN = 512 << 10 }; /* bytes in order after which a stream begins; it never runs further ahead than it has been read */
enum { IDLE_MS = 1000 };        /* after this, another file may take a stream's place */
enum { IN_FLIGHT = INT_MIN };

struct waiter {
	int device;
	uint32_t size;
	uint64_t unique, offset;
};

static struct stream {
	uint64_t node, handle; /* node 0: it has ended, and is free once no chunk is in flight */
	uint32_t generation;
	long used_at;
	uint64_t next, run;    /* the end of the last READ, and the bytes in order up to there */
	uint64_t asked;        /* the unique number of the READ whose reply may permit the stream */
	int is_permitted, has_last_chunk, in_flight, waiting;
	uint64_t origin, from, to; /* file offsets: of the first chunk ever, and the range of those in the ring */
	int length[CHUNKS];    /* or IN_FLIGHT, or a negative errno */
	unsigned char *ring;   /* followed by room for a READ that wraps around */
	struct waiter waiters[WAITERS];
} streams[STREAMS];

static int slot(const struct stream *s, uint64_t offset)
{
	return (offset - s->origin) / CHUNK % CHUNKS;
}

static void end(struct stream *s)
{
	s->node = 0;
	if (!s->in_flight) {
		free(s->ring);
		*s = (struct stream){0};
	}
}

static struct stream *find(uint64_t node, uint64_t handle)
{
	for (struct stream *s = streams; s < streams + STREAMS; s++)
		if (s->node == node && s->handle == handle)
			return s;
	return NULL;
}

/* Begin to follow a handle in the least recently used stream. Returns NULL if all are busy. */
static struct stream *begin(uint64_t node, const struct fuse_read_in *r, uint32_t generation, long now)
{
	struct stream *oldest = NULL;
	for (struct stream *s = streams; s < streams + STREAMS; s++)
		if (!s->in_flight && (!s->ring || now - s->used_at > IDLE_MS) && (!oldest || s->used_at < oldest->used_at))
			oldest = s;
	if (oldest) {
		end(oldest);
		oldest->node = node, oldest->handle = r->fh, oldest->generation = generation;
	}
	return oldest;
}

/* Answer a READ within the ring's range. Returns 0 if a chunk that it needs is still in flight. */
static int deliver(struct stream *s, const struct waiter *w)
{
	size_t at = (w->offset - s->origin) % RING, skip = at % CHUNK;
	int length = s->length[at / CHUNK], second = s->length[(at / CHUNK + 1) % CHUNKS];
	if (length == CHUNK && skip + w->size > CHUNK)
		length = second < 0 ? second : CHUNK + second;
	if (length == IN_FLIGHT)
		return 0;
	size_t n = length <= (int)skip ? 0 : length - skip < w->size ? length - skip : w->size;
	if (at + n > RING)
		memcpy(s->ring + RING, s->ring, at + n - RING);
	fuse_reply(w->device, w->unique, length < 0 ? -length : 0, s->ring + at, n); /* it fails only if the request has ended */
	return 1;
}

/* Drop the chunks that the guest has passed with the READ r, and request further ones. */
static void advance(struct conn *c, struct stream *s, const struct fuse_in_header *in, const struct fuse_read_in *r)
{
	uint64_t needed = r->offset;
	for (int i = 0; i < s->waiting; i++)
		needed = s->waiters[i].offset < needed ? s->waiters[i].offset : needed;
	while (s->from + CHUNK <= needed && s->length[slot(s, s->from)] != IN_FLIGHT)
		s->from += CHUNK;
	while (!s->has_last_chunk && s->to < s->from + RING && s->to + CHUNK <= s->next + s->run) {
		struct {
			struct fuse_in_header in;
			struct fuse_read_in read;
		} m = {*in, *r};
		m.in.len = sizeof m, m.in.unique = AHEAD_NUMBER | ((s - streams) * CHUNKS + slot(s, s->to));
		m.read.offset = s->to, m.read.size = CHUNK;
		fuse_add_flag((unsigned char *)&m, HAS_CACHE | WOULD_CACHE | IS_PREFETCH);
		if (!behind_send_read(c, &m, sizeof m))
			return;
		s->length[slot(s, s->to)] = IN_FLIGHT, s->to += CHUNK, s->in_flight++;
	}
}

static int continues(const struct stream *s, const struct fuse_read_in *r)
{
	return s->ring ? r->size <= CHUNK && r->offset >= s->from && r->offset <= s->to : r->offset == s->next;
}

int sequential_reads_answer(struct conn *c, const struct fuse_in_header *in, const struct fuse_read_in *r, unsigned char *message)
{
	if (!in->uid || r->read_flags || r->offset > INT64_MAX / 2) /* the flags show direct I/O */
		return 0;
	uint32_t generation = cache_generation(c->cache, in->nodeid);
	long now = now_ms();
	struct stream *s = find(in->nodeid, r->fh);
	if (s && (s->generation != generation || !continues(s, r)))
		end(s), s = NULL;
	if (!s && (behind_may_change(in->nodeid) || !(s = begin(in->nodeid, r, generation, now))))
		return 0;
	s->next = r->offset + r->size, s->run += r->size, s->used_at = now;
	if (!s->asked && s->run >= FIRST_RUN) {
		s->asked = in->unique;
		fuse_add_flag(message, WOULD_CACHE);
	}
	if (s->is_permitted && !s->ring && r->size <= CHUNK && (s->ring = malloc(RING + CHUNK)))
		s->origin = s->from = s->to = r->offset;
	if (!s->ring)
		return 0;
	advance(c, s, in, r);
	struct waiter w = {c->plain, r->size, in->unique, r->offset};
	if (s->next > s->to)
		return 0;
	if (deliver(s, &w))
		return 1;
	if (s->waiting == WAITERS)
		return 0;
	s->waiters[s->waiting++] = w;
	return 1;
}

int sequential_reads_reply(const struct fuse_out_header *out, const unsigned char *body, size_t size)
{
	uint64_t unique = out->unique & ~(CACHEABLE | DROP_ALL);
	int is_cacheable = out->unique & CACHEABLE && !out->error;
	if (unique < AHEAD_NUMBER || unique >= AHEAD_NUMBER + STREAMS * CHUNKS) {
		for (struct stream *s = streams; is_cacheable && s < streams + STREAMS; s++)
			s->is_permitted |= s->node && s->asked == unique;
		return 0;
	}
	struct stream *s = &streams[unique / CHUNKS % STREAMS];
	int *length = &s->length[unique % CHUNKS], kept = 0;
	if (*length != IN_FLIGHT)
		return 1;
	*length = out->error < 0 && out->error > -512 ? out->error : out->error || size > CHUNK ? -EIO : (int)size;
	memcpy(s->ring + unique % CHUNKS * CHUNK, body, *length > 0 ? *length : 0);
	s->in_flight--, s->has_last_chunk |= *length < CHUNK;
	for (int i = 0; i < s->waiting; i++)
		if (!deliver(s, &s->waiters[i]))
			s->waiters[kept++] = s->waiters[i];
	s->waiting = kept;
	if (!s->node || !is_cacheable || *length < 0)
		end(s);
	return 1;
}

int sequential_reads_are_leased(const struct cache *k, uint64_t node, uint64_t handle)
{
	const struct stream *s = find(node, handle);
	return s && s->is_permitted && s->generation == cache_generation(k, node);
}

int sequential_reads_are_in_flight(void)
{
	for (struct stream *s = streams; s < streams + STREAMS; s++)
		if (s->in_flight)
			return 1;
	return 0;
}

void sequential_reads_close(uint64_t node, uint64_t handle)
{
	struct stream *s = find(node, handle);
	if (s)
		end(s);
}

void sequential_reads_stop(void)
{
	for (struct stream *s = streams; s < streams + STREAMS; s++)
		s->in_flight = 0, end(s);
}
