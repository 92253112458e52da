/* statx: birth times, at no extra round trip.
 *
 * From Linux 6.6 the kernel sends a STATX if a program asks for the birth time, as each stat of Node, Rust and Java does. It becomes a
 * GETATTR here, so that all caches apply, and its reply is converted back. Home appends the birth time (mig/homefs/birth_times.py).
 *
 * No entry can give the kernel a birth time, so it asks once for each inode although it has the other attributes. After a mount's first
 * STATX, home therefore puts the birth time into the generation of each entry, and the entry answers that STATX. It is valid until its
 * timeout, an invalidation of its node, or the reply to any request that may have changed something.
 */
#include "relay.h"
#include "fuse.h"
#include <errno.h>
#include <linux/fuse.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>

/* These are also in mig/homefs/protocol.py. */
enum { WANTS_BIRTH = 16384 };       /* in the last two bytes of a request's header */
enum { UNKNOWN, NO_BIRTH, EPOCH }; /* a birth time is one of these, or EPOCH plus nanoseconds */

enum { STATX_OPCODE = 52, SLOTS = 1 << 14, NS = 1000000000 };

/* struct fuse_statx_out, which older headers lack */
struct statx_out {
	uint64_t attr_valid;
	uint32_t attr_valid_nsec, flags;
	uint64_t spare[2];
	struct statx stat;
};

/* A request of the kernel that awaits its reply, and that only reads or returns entries. */
struct request {
	struct request *next;
	uint64_t unique, node, changes;
	uint32_t opcode, last_invalidation;
	int only_reads;
};

struct slot {
	uint64_t node, birth, changes;
	uint32_t last_invalidation;
	long delivered_at;
	struct fuse_attr_out out; /* unusable if its timeout is zero */
};

/* The state of one mount. */
struct births {
	struct request *requests;
	uint64_t changes;         /* counts the replies to requests that may have changed something */
	struct slot slots[SLOTS]; /* by node; untouched until a program asks for a birth time */
};

struct births *statx_new(void)
{
	return calloc(1, sizeof(struct births));
}

void statx_free(struct births *b)
{
	for (struct request *r; b && (r = b->requests); free(r))
		b->requests = r->next;
	free(b);
}

/* -- requests ----------------------------------------------------------------------------------------------------------------- */

static int keeps_attributes(uint32_t opcode)
{
	return opcode == FUSE_LOOKUP || opcode == FUSE_ACCESS || opcode == FUSE_OPEN || opcode == FUSE_OPENDIR;
}

size_t statx_request(struct conn *c, unsigned char *message, size_t n)
{
	struct births *b = cache_births(c->cache);
	struct fuse_in_header in;
	uint32_t flags = 0;
	if (!b || n < sizeof in)
		return n;
	memcpy(&in, message, sizeof in);
	memcpy(&flags, message + sizeof in, n - sizeof in < sizeof flags ? 0 : sizeof flags);
	const struct shared *shared = cache_shared(c->cache);
	int is_statx = in.opcode == STATX_OPCODE, only_reads = is_statx || fuse_only_reads(in.opcode, flags);
	if (in.opcode == FUSE_FORGET || in.opcode == FUSE_BATCH_FORGET || (!only_reads && !fuse_returns_entries(in.opcode)))
		return n;
	struct request *r = malloc(sizeof *r);
	if (!r)
		abort(); /* without the record, the kernel would get a malformed reply */
	*r = (struct request){b->requests, in.unique, in.nodeid, b->changes, in.opcode, shared->total, only_reads};
	b->requests = r;
	if (!is_statx)
		return n;
	struct slot s = b->slots[in.nodeid % SLOTS];
	if (in.uid && s.node == in.nodeid && s.changes == b->changes && !entries_was_invalidated(shared, s.node, s.last_invalidation) &&
	    fuse_shorten(&s.out.attr_valid, &s.out.attr_valid_nsec, now_ms() - s.delivered_at) && fuse_reply(c->plain, in.unique, 0, &s.out, sizeof s.out))
		return 0;
	in.opcode = FUSE_GETATTR, in.len = sizeof in + sizeof(struct fuse_getattr_in); /* with which the body begins */
	memcpy(message, &in, sizeof in);
	fuse_add_flag(message, WANTS_BIRTH);
	return in.len;
}

/* -- replies ------------------------------------------------------------------------------------------------------------------ */

/* Move the birth times from a reply's entries to their slots. The kernel would take a changed generation for another inode. */
static void take_entries(struct births *b, const struct request *r, unsigned char *body, size_t size)
{
	struct fuse_direntplus d = {0};
	struct fuse_entry_out *e = &d.entry_out;
	size_t length = r->opcode == FUSE_READDIRPLUS ? FUSE_NAME_OFFSET_DIRENTPLUS : sizeof *e;
	for (size_t at = 0; at + length <= size; at += FUSE_DIRENTPLUS_SIZE(&d)) {
		memcpy(&d, body + at, length);
		struct slot *s = &b->slots[e->nodeid % SLOTS];
		if (!e->nodeid || (!e->generation && s->node != e->nodeid))
			continue;
		*s = (struct slot){e->nodeid, e->generation ? e->generation : s->birth, r->changes + !r->only_reads, r->last_invalidation, now_ms(),
				   {.attr_valid = e->attr_valid, .attr_valid_nsec = e->attr_valid_nsec, .attr = e->attr}};
		memset(body + at + offsetof(struct fuse_entry_out, generation), 0, sizeof e->generation);
	}
}

static struct statx_out convert(const struct fuse_attr_out *out, uint64_t birth)
{
	const struct fuse_attr *a = &out->attr;
	uint64_t ns = birth >= EPOCH ? birth - EPOCH : 0;
	return (struct statx_out){out->attr_valid, out->attr_valid_nsec, .stat = {
		.stx_mask = STATX_BASIC_STATS | (birth >= EPOCH ? STATX_BTIME : 0),
		.stx_blksize = a->blksize, .stx_nlink = a->nlink, .stx_uid = a->uid, .stx_gid = a->gid, .stx_mode = a->mode,
		.stx_ino = a->ino, .stx_size = a->size, .stx_blocks = a->blocks,
		.stx_atime = {.tv_sec = a->atime, .tv_nsec = a->atimensec}, .stx_btime = {.tv_sec = ns / NS, .tv_nsec = ns % NS},
		.stx_ctime = {.tv_sec = a->ctime, .tv_nsec = a->ctimensec}, .stx_mtime = {.tv_sec = a->mtime, .tv_nsec = a->mtimensec},
		.stx_rdev_major = major(a->rdev), .stx_rdev_minor = minor(a->rdev),
	}};
}

/* Turn the reply to a GETATTR into that to a STATX. Returns 0 if the birth time is unknown. */
static int complete(struct slot *s, uint64_t node, struct reply *reply)
{
	static struct statx_out converted;
	struct {
		struct fuse_attr_out out;
		uint64_t birth;
	} m = {.birth = s->node == node ? s->birth : UNKNOWN};
	if (reply->size != sizeof m && reply->size != sizeof m.out)
		return 0;
	memcpy(&m, reply->body, reply->size);
	if (m.birth == UNKNOWN)
		return 0;
	*s = (struct slot){.node = node, .birth = m.birth};
	converted = convert(&m.out, m.birth);
	reply->body = &converted, reply->size = sizeof converted;
	return 1;
}

int statx_reply(struct conn *c, struct reply *reply, int is_homes)
{
	struct births *b = cache_births(c->cache);
	if (!b)
		return 1;
	struct request **at = &b->requests, *r;
	while ((r = *at) && r->unique != reply->unique)
		at = &r->next;
	b->changes += !r || !r->only_reads;
	if (!r)
		return 1;
	struct slot *s = &b->slots[r->node % SLOTS];
	if (s->node == r->node && !keeps_attributes(r->opcode))
		s->out.attr_valid = s->out.attr_valid_nsec = 0;
	if (r->opcode == STATX_OPCODE && !reply->error && !complete(s, r->node, reply)) {
		if (!is_homes)
			return 0;
		reply->error = ENOSYS, reply->size = 0; /* an older home: the kernel sends GETATTRs from now on */
	}
	if (fuse_returns_entries(r->opcode))
		take_entries(b, r, reply->body, reply->size);
	*at = r->next;
	free(r);
	return 1;
}
