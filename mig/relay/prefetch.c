/* prefetch: the host's relay repeats an earlier sequence of lookups and opens ahead of the guest (mig/homefs/coherence/prefetch.py).
 *
 * Each LOOKUP or read-only OPEN that needs home is a step, which points to the one that followed it last time. When the guest takes a known
 * step, the next ones go to home in one batch. They pass behind.c and cache.c like the kernel's requests, and the latter keeps the missing
 * names and the opens. An entry is kept here, and answers one LOOKUP with what is left of its timeouts, unless its directory or file was
 * invalidated since it was requested, or the guest may have changed it. Home gets a FORGET for an entry that is not used.
 *
 * The guest skips the steps whose replies are still cached. Those stay in the sequence, and are not prefetched. The exception is a file that
 * was read, because the kernel then drops its atime: its entry answers the GETATTR of the next fstat, which would make home open the file.
 */
#include "relay.h"
#include "fuse.h"
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

/* These are also in mig/homefs/protocol.py. */
enum { WOULD_PREFETCH = 128 }; /* in the last two bytes of a request's header */
#define PREFETCHABLE (1ULL << 57)                /* in the unique number of a reply */

enum { STEPS = 1 << 13, BUCKETS = 1 << 12, MAX_BODY = 256, ASKED = 64, SLOTS = 512, KEEP_MS = 900 };
enum { MAX_SKIPPED = 1024, NODES = 1 << 14, SOON_MS = 100 }; /* an entry that expires within SOON_MS counts as expired */
enum { WINDOW = 96, FIRST_CREDIT = 32 }; /* a request costs one credit; a known step earns one, and a prefetched one two */

struct step {
	struct step *next, *in_bucket;
	struct slot *slot;
	uint64_t child;      /* LOOKUP: the node that it has found */
	long done_at;        /* when it was last sent */
	long taken_at;       /* when the guest last took it as part of the sequence */
	long cached_until;   /* LOOKUP: the end of its entry's timeout in the kernel */
	uint32_t invalidations, reads; /* LOOKUP: of its nodes when the kernel got that entry; of its file when it was last sent */
	int is_repeatable;
	struct fuse_in_header in;
	unsigned char body[];
};

/* A prefetch, from its request until it is used or forgotten. */
struct slot {
	enum { FREE, SENT, ANSWERED } state;
	struct step *step;   /* NULL: it is no longer wanted */
	uint32_t generation;
	long sent_at;
	struct fuse_entry_out entry; /* node 0: there is none */
};

static struct step *buckets[BUCKETS], *last;
static struct step *bypassed;     /* what was to follow when the guest turned to new steps */
static uint32_t reads[NODES];     /* the READ requests so far, by node */
static struct slot slots[SLOTS];
static struct {
	uint64_t unique;
	struct step *step;
} asked[ASKED];                   /* the guest's own requests, whose replies tell whether a step is repeatable */
static unsigned oldest, newest;   /* the slots in use, modulo SLOTS */
static int steps, credit = FIRST_CREDIT, is_due;
static uint32_t changes;
static long began_at;             /* the kernel has nothing cached from before */

/* -- the history -------------------------------------------------------------------------------------------------------------- */

static void abandon(struct slot *slot)
{
	if (slot && slot->step)
		slot->step->slot = NULL, slot->step = NULL;
}

static void abandon_all(void)
{
	for (unsigned i = oldest; i != newest; i++)
		abandon(&slots[i % SLOTS]);
	last = bypassed = NULL, is_due = 0;
}

static void clear_history(void)
{
	abandon_all();
	for (int i = 0; i < BUCKETS; i++)
		for (struct step *s; (s = buckets[i]); free(s))
			buckets[i] = s->in_bucket;
	memset(asked, 0, sizeof asked);
	steps = 0;
}

static struct step *find(const struct fuse_in_header *in, const unsigned char *body)
{
	struct step *s = buckets[fuse_hash(in, body) % BUCKETS];
	while (s && !fuse_is_same(&s->in, s->body, in, body))
		s = s->in_bucket;
	return s;
}

static struct step *add_step(const struct fuse_in_header *in, const unsigned char *body)
{
	if (steps == STEPS)
		clear_history();
	struct step *s = calloc(1, sizeof *s + in->len - sizeof *in), **bucket = &buckets[fuse_hash(in, body) % BUCKETS];
	if (s) {
		s->in = *in, s->in_bucket = *bucket, *bucket = s, steps++;
		memcpy(s->body, body, in->len - sizeof *in);
	}
	return s;
}

static uint32_t invalidations(const struct conn *c, const struct step *s)
{
	return cache_invalidations(c->cache, s->in.nodeid) + cache_invalidations(c->cache, s->child);
}

static void note_entry(const struct conn *c, struct step *s, const struct fuse_entry_out *e)
{
	s->child = e->nodeid, s->cached_until = now_ms() + (uint16_t)e->entry_valid * 1000L + e->entry_valid_nsec / 1000000;
	s->invalidations = invalidations(c, s), s->reads = reads[s->child % NODES];
}

/* Note from the reply to the guest's own request whether home would serve it ahead. */
static void learn(const struct conn *c, struct step *s, const struct fuse_out_header *out, const unsigned char *body)
{
	struct fuse_entry_out e = {0};
	if (s->in.opcode == FUSE_LOOKUP && !out->error && out->len >= sizeof *out + sizeof e)
		memcpy(&e, body, sizeof e);
	note_entry(c, s, &e);
	s->is_repeatable = out->unique & PREFETCHABLE && s->child <= UINT32_MAX;
}

static int leads_to(const struct step *from, const struct step *to)
{
	for (int i = 0; from && from != to && i < MAX_SKIPPED; i++)
		from = from->next;
	return from == to;
}

/* Make s follow the last step, and keep those between them that the guest has had no need to take. */
static void advance(const struct conn *c, struct step *s, int is_new)
{
	struct step *t = bypassed ? bypassed : last ? last->next : NULL, *kept[MAX_SKIPPED];
	int count = 0;
	bypassed = is_new ? t : NULL;
	if (last && last != s) {
		if (!is_new && leads_to(t, s))
			for (; t != s && t != last; t = t->next)
				if (t->child ? t->cached_until > last->taken_at : cache_has(c->cache, &t->in, t->body))
					kept[count++] = t;
		for (int i = 0; i < count; i++)
			last = last->next = kept[i];
		last->next = s;
	}
	last = s;
}

/* -- the guest's requests ----------------------------------------------------------------------------------------------------- */

static uint32_t generation(const struct conn *c, const struct step *s)
{
	return changes + cache_generation(c->cache, s->in.nodeid) + cache_generation(c->cache, s->child) + reads[s->child % NODES];
}

/* Copy the prefetched entry of s with what is left of its timeouts. Returns 0 if there is no valid one. */
static int valid_entry(const struct conn *c, const struct step *s, struct fuse_entry_out *e)
{
	long age = now_ms() - s->slot->sent_at + 1;
	*e = s->slot->entry;
	return e->nodeid && e->nodeid == s->child && s->slot->generation == generation(c, s) &&
	       fuse_shorten(&e->entry_valid, &e->entry_valid_nsec, age) && fuse_shorten(&e->attr_valid, &e->attr_valid_nsec, age);
}

static int answer(struct conn *c, uint64_t unique, struct step *s)
{
	struct fuse_entry_out e;
	if (!valid_entry(c, s, &e))
		return 0;
	entries_deliver(cache_shared(c->cache), e.nodeid);
	if (s->slot->generation != generation(c, s) || !fuse_reply(c->plain, unique, 0, &e, sizeof e)) {
		entries_withdraw(cache_shared(c->cache), e.nodeid);
		return 0;
	}
	s->slot->entry.nodeid = 0; /* the kernel has its lookup count now */
	note_entry(c, s, &e);
	return 1;
}

/* Answer the GETATTR of a stat from a prefetched entry, if possible. */
static int answer_stat(struct conn *c, const struct fuse_in_header *in)
{
	struct fuse_entry_out e;
	for (unsigned i = newest; i != oldest; i--) {
		const struct step *s = slots[(i - 1) % SLOTS].step;
		if (s && s->child == in->nodeid && s->in.uid == in->uid && s->in.gid == in->gid && valid_entry(c, s, &e) && S_ISREG(e.attr.mode)) {
			struct fuse_attr_out out = {.attr_valid = e.attr_valid, .attr_valid_nsec = e.attr_valid_nsec, .attr = e.attr};
			credit += credit < WINDOW;
			return fuse_reply(c->plain, in->unique, 0, &out, sizeof out);
		}
	}
	return 0;
}

static int is_wanted(const struct conn *c, const struct step *s, long now)
{
	if (s->slot)
		return s->slot->entry.nodeid && s->slot->generation != generation(c, s);
	int was_read = s->child && s->reads != reads[s->child % NODES];
	if (!s->is_repeatable || (was_read && !attributes_are_lasting(s->child, cache_invalidations(c->cache, s->child))))
		return s->is_repeatable;
	if (s->child && s->cached_until > now + SOON_MS && s->invalidations == invalidations(c, s))
		return 0;
	return (s->done_at < began_at || now - s->done_at > KEEP_MS) && !cache_has(c->cache, &s->in, s->body);
}

/* Follow a LOOKUP or OPEN of the guest, and answer it if its entry is here. */
static int take_step(struct conn *c, const struct fuse_in_header *in, const unsigned char *body)
{
	struct step *s = find(in, body);
	int is_new = !s, was_prefetched = s && s->slot, is_cached = cache_has(c->cache, in, body);
	if ((is_cached && !was_prefetched) || (!s && !(s = add_step(in, body))))
		return 0;
	int is_answered = was_prefetched && answer(c, in->unique, s);
	long now = s->done_at = now_ms();
	if (!is_answered && !is_cached)
		asked[in->unique / 2 % ASKED].unique = in->unique, asked[in->unique / 2 % ASKED].step = s;
	if (credit < WINDOW)
		credit += is_answered || is_cached ? 2 : s->is_repeatable && !was_prefetched;
	abandon(s->slot);
	if (s->taken_at >= began_at && now - s->taken_at < KEEP_MS) /* a header that many others include must not divert the sequence */
		return is_answered;
	s->taken_at = now;
	advance(c, s, is_new);
	for (int i = 0; i < WINDOW / 2 && credit >= FIRST_CREDIT / 2 && !is_due && (s = s->next); i++)
		is_due = is_wanted(c, s, now);
	return is_answered;
}

/* Return whether a change shows in the generations of all nodes that it affects. Home prefetches no file that the guest has open. */
static int names_its_nodes(uint32_t opcode, uint32_t flags)
{
	return opcode == FUSE_OPEN || opcode == FUSE_WRITE || opcode == FUSE_MKDIR || (opcode == FUSE_CREATE && flags & O_EXCL);
}

size_t prefetch_request(struct conn *c, unsigned char *message, size_t n)
{
	struct fuse_in_header in;
	uint32_t flags = 0;
	if (!behind_has(c) || n < sizeof in)
		return behind_request(c, message, n);
	memcpy(&in, message, sizeof in);
	memcpy(&flags, message + sizeof in, n - sizeof in < sizeof flags ? 0 : sizeof flags);
	if (!fuse_only_reads(in.opcode, flags)) {
		changes += !names_its_nodes(in.opcode, flags);
	} else if (in.opcode == FUSE_READ) {
		reads[in.nodeid % NODES]++;
	} else if (in.opcode == FUSE_GETATTR) {
		if (!(flags & FUSE_GETATTR_FH) && answer_stat(c, &in))
			return 0;
	} else if (in.opcode == FUSE_OPENDIR && !in.uid) { /* the keeper, for a new guest or a dump */
		abandon_all();
		began_at = now_ms(), credit = FIRST_CREDIT;
	} else if ((in.opcode == FUSE_LOOKUP || in.opcode == FUSE_OPEN) && in.uid && in.len == n && n <= sizeof in + MAX_BODY) {
		if (take_step(c, &in, message + sizeof in))
			return 0;
		fuse_add_flag(message, WOULD_PREFETCH);
	}
	return behind_request(c, message, n);
}

size_t prefetch_reply(struct conn *c, unsigned char *message, size_t n)
{
	struct fuse_out_header out;
	memcpy(&out, message, sizeof out);
	uint64_t number = out.unique & (LEASED - 1);
	int is_own = !!(out.unique & PREFETCH_NUMBER);
	if (is_own && slots[number % SLOTS].state == SENT) {
		struct slot *slot = &slots[number % SLOTS];
		slot->state = ANSWERED;
		if (!out.error && n == sizeof out + sizeof slot->entry)
			memcpy(&slot->entry, message + sizeof out, sizeof slot->entry);
	} else if (!is_own && behind_has(c)) {
		changes += out.error == -ESTALE; /* the kernel looks the whole path up again, and needs home's answers */
		if (asked[number / 2 % ASKED].step && asked[number / 2 % ASKED].unique == number) {
			learn(c, asked[number / 2 % ASKED].step, &out, message + sizeof out);
			asked[number / 2 % ASKED].step = NULL;
		}
	}
	out.unique &= ~PREFETCHABLE;
	memcpy(message, &out, sizeof out);
	n = behind_reply(c, message, n);
	return is_own ? 0 : n;
}

/* -- our own requests --------------------------------------------------------------------------------------------------------- */

static size_t request(struct conn *c, struct step *s, unsigned char *to)
{
	struct fuse_in_header in = s->in;
	in.unique = PREFETCH_NUMBER | newest % SLOTS, in.pid = s->child;
	abandon(s->slot);
	s->slot = &slots[newest++ % SLOTS], s->reads = reads[s->child % NODES], credit--;
	*s->slot = (struct slot){SENT, s, generation(c, s), s->done_at = now_ms(), {0}};
	memcpy(mempcpy(to, &in, sizeof in), s->body, in.len - sizeof in);
	fuse_add_flag(to, IS_PREFETCH);
	return behind_request(c, to, in.len);
}

/* Free the oldest slots that have expired or are no longer wanted, and write a FORGET for each unused entry. */
static size_t expire(struct conn *c, unsigned char *to)
{
	size_t n = 0;
	for (struct slot *slot; oldest != newest && (slot = &slots[oldest % SLOTS])->state == ANSWERED; oldest++) {
		struct {
			struct fuse_in_header in;
			struct fuse_forget_in forget;
		} m = {{.len = sizeof m, .opcode = FUSE_FORGET, .nodeid = slot->entry.nodeid}, {1}};
		if (slot->step && now_ms() - slot->sent_at < KEEP_MS && newest - oldest <= SLOTS - WINDOW)
			break;
		abandon(slot);
		slot->state = FREE;
		if (m.in.nodeid)
			n += behind_request(c, memcpy(to + n, &m, sizeof m), sizeof m);
	}
	return n;
}

int prefetch_timeout(const struct conn *c)
{
	if (!behind_has(c) || (!is_due && (oldest == newest || slots[oldest % SLOTS].state != ANSWERED)))
		return -1;
	long left = is_due ? 0 : slots[oldest % SLOTS].sent_at + KEEP_MS - now_ms();
	return left > 0 ? left : 0;
}

size_t prefetch_overdue(struct conn *c, unsigned char *to)
{
	if (prefetch_timeout(c))
		return 0;
	size_t n = expire(c, to);
	long now = now_ms();
	struct step *s = is_due && !behind_is_changing() ? last : NULL;
	is_due = 0;
	for (int i = 0; s && (s = s->next) && i < WINDOW && credit > 0 && newest - oldest < SLOTS; i++)
		if (is_wanted(c, s, now))
			n += request(c, s, to + n); /* FUSE_BUFFER has room for all */
	return n;
}
