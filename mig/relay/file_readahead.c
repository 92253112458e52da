/* file_readahead: the host's relay keeps the replies that home has attached to a LOOKUP or OPEN (mig/homefs/coherence/file_readahead.py).
 *
 * Each is for one LOOKUP or read-only OPEN that home has executed ahead of the guest. If the guest makes that request, behind.c records
 * it as usual, and the reply takes the path of one that has just arrived. It is valid unless its file or directory was invalidated since
 * the request that brought it, or the guest may have changed the file, its name or the directory's permissions. Home gets a FORGET or
 * RELEASE for one that is not used.
 */
#include "relay.h"
#include "behind.h"
#include "fuse.h"
#include <stdlib.h>
#include <string.h>

#define HAS_FILES (1ULL << 55) /* in the unique number of a reply; also in mig/homefs/protocol.py */

enum { ASKED = 32, MAX_ANSWERS = 96 };
enum { IDLE_MS = 100, KEEP_MS = 900 }; /* all are discarded when none has been used for the former, and each after the latter */

/* The state of the mount when a request that may bring answers was sent. */
struct origin {
	uint64_t unique;
	uint32_t uid, gid, last_invalidation, epoch, changes;
	long sent_at;
};

struct answer {
	struct answer *next;
	struct origin origin;
	int is_void;
	struct fuse_in_header in; /* unique: the directory of an OPEN, or the file of a LOOKUP; pid: whether the file has further links */
	struct fuse_out_header out;
	unsigned char data[];     /* the request's body, then the whole reply */
};

static struct origin asked[ASKED];
static struct answer *answers; /* oldest first */
static uint32_t changes;       /* counts the guest's requests that may change anything */
static long used_at;

static unsigned char *reply_of(struct answer *a)
{
	return a->data + a->in.len - sizeof a->in;
}

void file_readahead_ask(const struct cache *k, const struct fuse_in_header *in, uint32_t epoch)
{
	asked[in->unique / 2 % ASKED] = (struct origin){in->unique, in->uid, in->gid, cache_shared(k)->total, epoch, changes, now_ms()};
}

/* Return whether one of the names in a request may be that of a LOOKUP's answer, also in a directory that ignores case. */
static int may_name(const struct answer *a, const unsigned char *names, size_t size)
{
	uint64_t own = listing_key(a->data, a->in.len - sizeof a->in), key;
	for (size_t at = 0; at < size; at += strlen((const char *)names + at) + 1)
		if (!own || !(key = listing_key(names + at, size - at)) || key >> 32 == own >> 32)
			return 1;
	return 0;
}

/* Return whether a request leaves an answer in its directory valid, because it only makes or removes other names. */
static int spares(const struct fuse_in_header *in, const unsigned char *body, const struct answer *a)
{
	size_t at, size = in->len - sizeof *in;
	switch (in->opcode) {
	case FUSE_UNLINK: case FUSE_RMDIR: at = 0; break;
	case FUSE_MKDIR: case FUSE_RENAME: at = 8; break;
	case FUSE_CREATE: case FUSE_RENAME2: at = 16; break;
	default: return 0;
	}
	if (a->in.opcode == FUSE_LOOKUP)
		return at < size && !may_name(a, body + at, size - at);
	/* the name of an open is that of its LOOKUP, if that has not been used yet */
	for (const struct answer *entry = answers; entry != a; entry = entry->next)
		if (entry->in.opcode == FUSE_LOOKUP && entry->in.unique == a->in.nodeid)
			return !entry->is_void;
	return 0;
}

void file_readahead_change(const struct fuse_in_header *in, const unsigned char *body, uint64_t first)
{
	uint64_t second = in->opcode == FUSE_RENAME || in->opcode == FUSE_RENAME2 || in->opcode == FUSE_LINK ? first : in->nodeid;
	changes++;
	for (struct answer *a = answers; a; a = a->next) {
		int is_near = a->in.nodeid == in->nodeid || a->in.unique == in->nodeid || a->in.nodeid == second || a->in.unique == second;
		a->is_void |= is_near && !spares(in, body, a);
		a->is_void |= a->in.pid && fuse_takes_name(in->opcode); /* perhaps one of its other links */
	}
}

/* Return the answer at the start of these bytes, or NULL if they are malformed. */
static struct answer *parse(const unsigned char *at, size_t room)
{
	struct answer head = {0}, *a;
	if (room < sizeof head.in + sizeof head.out)
		return NULL;
	memcpy(&head.in, at, sizeof head.in);
	if (head.in.len < sizeof head.in || head.in.len > room - sizeof head.out)
		return NULL;
	memcpy(&head.out, at + head.in.len, sizeof head.out);
	size_t least = head.in.opcode == FUSE_OPEN ? sizeof(struct fuse_open_out) : sizeof(struct fuse_entry_out);
	if ((head.in.opcode != FUSE_OPEN && head.in.opcode != FUSE_LOOKUP) || head.out.len < sizeof head.out + least || head.out.len > room - head.in.len)
		return NULL;
	size_t size = head.in.len - sizeof head.in + head.out.len;
	if (!(a = malloc(sizeof *a + size)))
		abort(); /* home would keep the file open */
	*a = head;
	memcpy(a->data, at + sizeof head.in, size);
	return a;
}

size_t file_readahead_reply(const struct conn *c, unsigned char *message, size_t n)
{
	struct fuse_out_header out;
	uint32_t size;
	memcpy(&out, message, sizeof out);
	if (!(out.unique & HAS_FILES) || !behind_has(c) || n < sizeof out + sizeof size)
		return n;
	memcpy(&size, message + (n -= sizeof size), sizeof size);
	size = size < n - sizeof out ? size : n - sizeof out;
	out.unique &= ~HAS_FILES, out.len = n - size;
	memcpy(message, &out, sizeof out);
	const struct origin *origin = &asked[out.unique / 2 % ASKED];
	struct answer **end = &answers, *a;
	int count = 0;
	for (; *end; end = &(*end)->next)
		count++;
	for (size_t at = out.len; (a = parse(message + at, n - at)); at += a->in.len + a->out.len) {
		a->origin = *origin, a->in.uid = origin->uid, a->in.gid = origin->gid;
		a->is_void = origin->unique != (out.unique & (HAS_FILES - 1)) || origin->changes != changes;
		*end = a, end = &a->next, count++;
	}
	for (a = answers; count > MAX_ANSWERS; a = a->next, count--)
		a->is_void = 1;
	used_at = now_ms();
	return out.len;
}

/* Subtract the age of an answer from its timeouts. Returns 0 if that leaves none to an entry, which home may then change unreported. */
static int shorten(struct answer *a, long age)
{
	unsigned char *body = reply_of(a) + sizeof a->out;
	struct fuse_entry_out e;
	struct fuse_attr_out attributes;
	if (a->in.opcode == FUSE_LOOKUP) {
		memcpy(&e, body, sizeof e);
		if (!fuse_shorten(&e.entry_valid, &e.entry_valid_nsec, age) || !fuse_shorten(&e.attr_valid, &e.attr_valid_nsec, age))
			return 0;
		memcpy(body, &e, sizeof e);
	} else if (a->out.unique & HAS_ATTRIBUTES && a->out.len >= sizeof a->out + sizeof attributes) {
		memcpy(&attributes, body = reply_of(a) + a->out.len - sizeof attributes, sizeof attributes);
		fuse_shorten(&attributes.attr_valid, &attributes.attr_valid_nsec, age);
		memcpy(body, &attributes, sizeof attributes);
	}
	return 1;
}

struct answer *file_readahead_take(const struct cache *k, const struct fuse_in_header *in, const unsigned char *body, uint32_t epoch)
{
	const struct shared *shared = cache_shared(k);
	for (struct answer **at = &answers, *a; (a = *at); at = &a->next) {
		if (a->is_void || !fuse_is_same(&a->in, a->data, in, body))
			continue;
		uint32_t last = a->origin.last_invalidation;
		long now = now_ms(), age = now - a->origin.sent_at + 1;
		a->is_void = a->origin.epoch != epoch || age > KEEP_MS || entries_was_invalidated(shared, a->in.nodeid, last) ||
			     entries_was_invalidated(shared, a->in.unique, last) || !shorten(a, age);
		if (!a->is_void) {
			*at = a->next, used_at = now;
			return a;
		}
	}
	return NULL;
}

void file_readahead_deliver(struct conn *c, struct answer *a, uint64_t unique)
{
	unsigned char *reply = reply_of(a);
	a->out.unique |= unique;
	memcpy(reply, &a->out, sizeof a->out);
	fuse_reply(c->plain, unique, 0, reply + sizeof a->out, prefetch_reply(c, reply, a->out.len) - sizeof a->out);
	free(a);
}

static long expires_at(const struct answer *a, uint32_t epoch)
{
	long idle = used_at + IDLE_MS, old = a->origin.sent_at + KEEP_MS;
	return a->is_void || a->origin.epoch != epoch ? 1 : idle < old ? idle : old;
}

long file_readahead_due(uint32_t epoch)
{
	long first = 0;
	for (const struct answer *a = answers; a; a = a->next)
		if (!first || expires_at(a, epoch) < first)
			first = expires_at(a, epoch);
	return first;
}

/* Queue the request that undoes an answer. Its unique number of 0 tells home that the kernel never had the file. */
static void undo(struct conn *c, struct answer *a)
{
	struct {
		struct fuse_in_header in;
		union {
			struct fuse_forget_in forget;
			struct fuse_release_in release;
		};
	} m = {{.len = sizeof m.in + sizeof m.forget, .opcode = FUSE_FORGET, .nodeid = a->in.unique}, .forget = {1}};
	if (a->in.opcode == FUSE_OPEN) {
		m.in = (struct fuse_in_header){.len = sizeof m, .opcode = FUSE_RELEASE, .nodeid = a->in.nodeid, .uid = a->in.uid, .gid = a->in.gid};
		m.release = (struct fuse_release_in){0};
		memcpy(&m.release.fh, reply_of(a) + sizeof a->out, sizeof m.release.fh);
		fuse_add_flag((unsigned char *)&m, IS_ANSWERED);
	}
	queue_append(c, &m, m.in.len);
}

void file_readahead_expire(struct conn *c, uint32_t epoch)
{
	static const uint32_t order[] = {FUSE_OPEN, FUSE_LOOKUP}; /* as the kernel does, close a file before it is forgotten */
	long now = answers ? now_ms() : 0;
	for (int i = 0; i < 2; i++)
		for (struct answer **at = &answers, *a; (a = *at);)
			if (a->in.opcode == order[i] && now >= expires_at(a, epoch)) {
				*at = a->next;
				undo(c, a);
				free(a);
			} else {
				at = &a->next;
			}
}
