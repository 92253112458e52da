/* cache: the host's relay repeats replies that home has marked as cacheable (mig/homefs/coherence/host_cache.py).
 *
 * It caches that a name is missing, that an access is permitted, and that a code file or an installed directory may be opened for reading.
 * It also answers the READs of a small file whose contents came with its OPEN, and the READDIR after a directory's last name. A missing name
 * becomes a negative dentry only if home has leased its directory (mig/homefs/coherence/negative_entries.py).
 *
 * A directory's listing (mig/homefs/coherence/listings.py) shows that all other names are missing. It outlasts the guest's own changes: a
 * name is added when the request that makes it is sent, and removed when its UNLINK, RMDIR or RENAME has succeeded.
 *
 * Each node has a generation. The notification pump raises it in shared memory for each invalidation from home, and this file does so
 * for each request that may change the node. A reply is valid while the generation is what it was when its request was sent.
 *
 * An open that is answered here gets a local file handle, of which home knows nothing. Home opens the file (PIN) before any other request
 * for the node, when the node is invalidated, after a delay, and when root opens a directory, as the keeper does before each dump.
 */
#include "relay.h"
#include "fuse.h"
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

/* These are also in mig/homefs/protocol.py. */
enum { PIN = 4096 };
enum { WANTS_LISTING = 16, WANTS_LEASE = 256 }; /* in the last two bytes of a request's header */

enum { SLOTS = 1 << 14, LOCAL_OPENS = 1024, SMALL_FILES = 16, LISTINGS = 512, DIRECTORY_ENDS = 16, NAME_MAX_BYTES = 256 };
enum { WAYS = 4, OPEN_BONUS_MS = 60000 };
enum { PIN_MS = 50, PIN_LEASED_MS = 1000 };  /* most processes of a build have closed their libraries by then */
enum { NEGATIVE_MS = MISSING_MS - 500 };     /* the kernel starts a timeout only when the caller runs again */

/* A request that awaits its reply, and then, if that is cacheable, an entry of the cache. */
struct entry {
	struct entry *next;       /* while it waits */
	struct fuse_in_header in;
	uint64_t changes[2];      /* the nodes that the request may change; if there is one, it is not cached */
	uint64_t key, serial;     /* UNLINK, RMDIR, RENAME: the old name, and the listing that had it; READDIR: key is the handle */
	uint32_t generation, total, open_flags;
	long sent_at;
	int is_cacheable;         /* only then it has a body */
	int error, is_leased;
	uint32_t last_invalidation; /* when it was sent */
	unsigned char body[];
};

struct local_open {
	struct fuse_in_header in;
	uint64_t handle;
	long pin_at, slack; /* slack: how much earlier it may join another PIN */
	uint32_t generation;
};

/* The whole contents of a file, which came with the reply to its OPEN. */
struct small_file {
	uint64_t handle, node;
	uint32_t generation, size;
	unsigned char data[];
};

/* The offset after the last name of an open directory. */
struct directory_end {
	uint64_t handle, offset;
};

struct cache {
	struct shared *shared;
	struct births *births;
	int users, opens, pinned; /* the pinned opens come first, so that a program's many libraries slow no other request */
	uint32_t drops, handles, generations[GENERATIONS];
	struct entry *waiting, *slots[SLOTS];
	struct local_open open[LOCAL_OPENS];
	struct small_file *small[SMALL_FILES]; /* by handle */
	struct directory_end ends[DIRECTORY_ENDS]; /* by handle */
	struct listing listings[LISTINGS];     /* by node */
	uint64_t serials;
};

void cache_attach(struct conn *c, int fd)
{
	struct shared *shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
	if (shared == MAP_FAILED)
		return; /* all requests go to home */
	for (struct conn *other = all; other && !c->cache; other = other->next)
		if (other->cache && other->cache->shared->mount == shared->mount)
			c->cache = other->cache;
	if (!c->cache && (c->cache = calloc(1, sizeof *c->cache)))
		c->cache->shared = shared, c->cache->births = statx_new();
	else
		munmap(shared, sizeof *shared);
	if (c->cache)
		c->cache->users++;
}

void cache_detach(struct conn *c)
{
	struct cache *k = c->cache;
	if (!k || --k->users)
		return;
	for (int i = 0; i < SLOTS; i++)
		free(k->slots[i]);
	for (int i = 0; i < SMALL_FILES; i++)
		free(k->small[i]);
	for (int i = 0; i < LISTINGS; i++)
		listing_clear(&k->listings[i]);
	for (struct entry *e; (e = k->waiting); free(e))
		k->waiting = e->next;
	statx_free(k->births);
	munmap(k->shared, sizeof *k->shared);
	free(k);
}

struct shared *cache_shared(const struct cache *k)
{
	return k->shared;
}

struct births *cache_births(const struct cache *k)
{
	return k ? k->births : NULL;
}

uint32_t cache_invalidations(const struct cache *k, uint64_t node)
{
	return k->shared->generations[node % GENERATIONS];
}

uint32_t cache_all_invalidations(const struct cache *k)
{
	return k->shared->total + k->drops;
}

uint32_t cache_generation(const struct cache *k, uint64_t node)
{
	return cache_invalidations(k, node) + k->generations[node % GENERATIONS] + k->drops;
}

void cache_copy_generations(const struct cache *k, uint32_t to[GENERATIONS])
{
	for (int i = 0; i < GENERATIONS; i++)
		to[i] = atomic_load_explicit(&k->shared->generations[i], memory_order_relaxed) + k->generations[i] + k->drops;
}

static int opens(uint32_t opcode)
{
	return opcode == FUSE_OPEN || opcode == FUSE_OPENDIR;
}

/* Newer replies are worth more, and so are opens, which do not time out. */
static long worth(const struct entry *e)
{
	return e->sent_at + (opens(e->in.opcode) ? OPEN_BONUS_MS : 0);
}

/* Return the slot that has the reply to this request, or else the one that it would replace. The cache is set-associative. */
static struct entry **slot(struct cache *k, const struct fuse_in_header *in, const unsigned char *body)
{
	struct entry **set = &k->slots[fuse_hash(in, body) % (SLOTS / WAYS) * WAYS], **victim = set;
	for (struct entry **at = set; at < set + WAYS; at++) {
		if (!*at || fuse_is_same(&(*at)->in, (*at)->body, in, body))
			return at;
		if (worth(*at) < worth(*victim))
			victim = at;
	}
	return victim;
}

/* -- listings ----------------------------------------------------------------------------------------------------------------- */

static int renames(uint32_t opcode)
{
	return opcode == FUSE_RENAME || opcode == FUSE_RENAME2;
}

static struct listing *listing_of(struct cache *k, uint64_t node)
{
	return node && k->listings[node % LISTINGS].node == node ? &k->listings[node % LISTINGS] : NULL;
}

static int is_missing(struct cache *k, const struct fuse_in_header *in, const unsigned char *name, size_t size)
{
	const struct listing *l = listing_of(k, in->nodeid);
	return l && l->uid == in->uid && l->gid == in->gid && l->generation == cache_invalidations(k, l->node) + k->drops &&
	       now_ms() - l->sent_at < MISSING_MS && listing_lacks(l, listing_key(name, size));
}

/* Begin an empty listing of node with the reply to e. */
static struct listing *begin_listing(struct cache *k, const struct entry *e, uint64_t node)
{
	struct listing *l = &k->listings[node % LISTINGS];
	listing_clear(l);
	*l = (struct listing){node, ++k->serials, e->in.uid, e->in.gid, cache_invalidations(k, node) + k->drops, .sent_at = e->sent_at};
	l->is_leased = e->is_leased;
	return l;
}

/* Add the name that a request makes to its directory's listing, or drop the listing of a directory whose permissions may change. */
static void update_listing(struct cache *k, const struct fuse_in_header *in, const unsigned char *body, size_t size, uint64_t first)
{
	int is_rename = renames(in->opcode);
	struct listing *l = listing_of(k, is_rename ? first : in->nodeid);
	size_t at;
	if (!l)
		return;
	switch (in->opcode) {
	case FUSE_SYMLINK: at = 0; break;
	case FUSE_MKDIR: case FUSE_LINK: case FUSE_RENAME: at = 8; break;
	case FUSE_CREATE: case FUSE_MKNOD: case FUSE_RENAME2: at = 16; break;
	default: at = size;
	}
	if (is_rename && at < size)
		at += strnlen((const char *)body + at, size - at) + 1;
	listing_add(l, at < size ? listing_key(body + at, size - at) : 0);
}

/* Take from the reply to e what concerns listings. */
static void accept_listing(struct cache *k, const struct entry *e, int error, int is_marked, const unsigned char *body, size_t size)
{
	struct listing *l = listing_of(k, e->in.nodeid);
	uint64_t made;
	if (e->in.opcode == FUSE_LOOKUP && error == -ENOENT && size) {
		listing_add_all(l = begin_listing(k, e, e->in.nodeid), body + 1, size - 1);
		if (e->generation != cache_generation(k, e->in.nodeid))
			listing_clear(l);
	} else if (e->in.opcode == FUSE_MKDIR && !error && is_marked && size >= sizeof made) {
		memcpy(&made, body, sizeof made);
		l = begin_listing(k, e, made);
		if (e->total != cache_all_invalidations(k)) /* one for the new node may have overtaken this reply */
			listing_clear(l);
	} else if (!error && l && l->serial == e->serial && (is_marked || !renames(e->in.opcode))) {
		listing_remove(l, e->key);
	}
}

/* -- the ends of directories -------------------------------------------------------------------------------------------------- */

/* Answer a READDIR or READDIRPLUS at the end of its directory. Any other makes home read the directory again. */
static int read_end(struct conn *c, const struct fuse_in_header *in, const unsigned char *body)
{
	struct fuse_read_in r;
	memcpy(&r, body, sizeof r);
	struct directory_end *end = &c->cache->ends[r.fh % DIRECTORY_ENDS];
	if (end->handle == r.fh && end->offset == r.offset && r.offset)
		return fuse_reply(c->plain, in->unique, 0, NULL, 0);
	*end = (struct directory_end){0};
	return 0;
}

void cache_keep_end(struct cache *k, uint64_t handle, uint64_t offset)
{
	k->ends[handle % DIRECTORY_ENDS] = (struct directory_end){handle, offset};
}

static void keep_end(struct cache *k, const struct entry *e, const unsigned char *body, size_t size)
{
	size_t plus = e->in.opcode == FUSE_READDIRPLUS ? sizeof(struct fuse_entry_out) : 0;
	struct { uint64_t ino, offset; uint32_t length, type; } last = {0};
	for (size_t at = plus; at + sizeof last <= size; at += FUSE_DIRENT_ALIGN(sizeof last + last.length) + plus)
		memcpy(&last, body + at, sizeof last);
	cache_keep_end(k, e->key, last.offset);
}

/* -- repeated replies --------------------------------------------------------------------------------------------------------- */

static int releases(uint32_t opcode)
{
	return opcode == FUSE_RELEASE || opcode == FUSE_RELEASEDIR;
}

static const struct entry *find(struct cache *k, const struct fuse_in_header *in, const unsigned char *body)
{
	static struct entry unlisted = {.error = ENOENT};
	if (in->opcode == FUSE_LOOKUP && is_missing(k, in, body, in->len - sizeof *in)) {
		const struct listing *l = listing_of(k, in->nodeid);
		unlisted.sent_at = l->sent_at, unlisted.is_leased = l->is_leased;
		return &unlisted;
	}
	const struct entry *e = *slot(k, in, body);
	if (!e || !fuse_is_same(&e->in, e->body, in, body) || e->generation != cache_generation(k, in->nodeid))
		return NULL;
	return opens(in->opcode) || now_ms() - e->sent_at < MISSING_MS ? e : NULL; /* a file's entry and attributes have a timeout */
}

int cache_has(struct cache *k, const struct fuse_in_header *in, const unsigned char *body)
{
	return find(k, in, body) != NULL;
}

/* Answer a LOOKUP, ACCESS, OPEN or OPENDIR from the cache if possible. */
static int replay(struct conn *c, const struct fuse_in_header *in, const unsigned char *body)
{
	struct cache *k = c->cache;
	const struct entry *e = find(k, in, body);
	if (!e)
		return 0;
	long left = e->is_leased && e->error == ENOENT ? e->sent_at + NEGATIVE_MS - now_ms() : 0;
	struct fuse_entry_out negative = {.entry_valid = left / 1000, .entry_valid_nsec = left % 1000 * 1000000};
	if (left > 0)
		return fuse_reply(c->plain, in->unique, 0, &negative, sizeof negative);
	if (!opens(in->opcode))
		return fuse_reply(c->plain, in->unique, e->error, NULL, 0);
	struct fuse_open_out out = {.fh = LOCAL_HANDLE | in->nodeid << 32 | ++k->handles, .open_flags = e->open_flags};
	if (k->opens == LOCAL_OPENS || in->nodeid >> 31 || !fuse_reply(c->plain, in->unique, 0, &out, sizeof out))
		return 0;
	long delay = e->is_leased ? PIN_LEASED_MS : PIN_MS;
	k->open[k->opens++] = (struct local_open){*in, out.fh, now_ms() + delay, delay / 2, e->generation};
	return 1;
}

int cache_has_contents(const struct cache *k, uint64_t node, uint64_t handle)
{
	const struct small_file *f = k->small[handle % SMALL_FILES];
	return f && f->handle == handle && f->node == node && f->generation == cache_generation(k, node);
}

/* Answer a READ from the contents that came with the OPEN, if possible. */
static int read_small(struct conn *c, const struct fuse_in_header *in, const unsigned char *body)
{
	struct fuse_read_in r;
	memcpy(&r, body, sizeof r);
	struct small_file *f = c->cache->small[r.fh % SMALL_FILES];
	if (!cache_has_contents(c->cache, in->nodeid, r.fh) || r.offset >= f->size)
		return 0;
	return fuse_reply(c->plain, in->unique, 0, f->data + r.offset, r.size < f->size - r.offset ? r.size : f->size - r.offset);
}

static void keep_small(struct cache *k, const struct entry *open, uint64_t handle, const unsigned char *data, size_t size)
{
	struct small_file **at = &k->small[handle % SMALL_FILES];
	free(*at);
	if ((*at = malloc(sizeof **at + size))) {
		**at = (struct small_file){handle, open->in.nodeid, open->generation, size};
		memcpy((*at)->data, data, size);
	}
}

/* Forget a local open, and answer its RELEASE unless home knows of it. */
static int release(struct conn *c, const struct fuse_in_header *in, uint64_t handle)
{
	struct cache *k = c->cache;
	for (int i = handle & LOCAL_HANDLE ? k->opens : 0; i--;)
		if (k->open[i].handle == handle) {
			int is_pinned = i < k->pinned;
			if (is_pinned)
				k->open[i] = k->open[--k->pinned], i = k->pinned;
			k->open[i] = k->open[--k->opens];
			return !is_pinned && fuse_reply(c->plain, in->unique, 0, NULL, 0);
		}
	return 0;
}

/* Insert a PIN before the n bytes at message, and return the new length. o may change places with an earlier open. */
static size_t pin(struct cache *k, struct local_open *o, unsigned char *message, size_t n)
{
	struct {
		struct fuse_in_header in;
		uint64_t handle;
	} m = {o->in, o->handle};
	m.in.len = sizeof m, m.in.opcode = PIN, m.in.unique = 0;
	memmove(message + sizeof m, message, n);
	memcpy(message, &m, sizeof m);
	if (o >= k->open + k->pinned) {
		struct local_open first = k->open[k->pinned];
		k->open[k->pinned++] = *o, *o = first;
	}
	return n + sizeof m;
}

/* Find the nodes whose cached replies a request may make wrong. first: the first bytes of its body. */
static void find_changes(const struct fuse_in_header *in, uint64_t first, uint64_t *changes)
{
	switch (in->opcode) {
	case FUSE_OPEN:
		if (first & (O_ACCMODE | O_TRUNC))
			changes[0] = in->nodeid;
		break;
	case FUSE_RENAME: case FUSE_RENAME2:
		changes[1] = first;
		/* fall through */
	case FUSE_CREATE: case FUSE_MKDIR: case FUSE_MKNOD: case FUSE_SYMLINK: case FUSE_LINK:
	case FUSE_WRITE: case FUSE_SETATTR: case FUSE_SETXATTR: case FUSE_REMOVEXATTR:
	case FUSE_SETLK: case FUSE_SETLKW: /* closing a file with record locks needs a FLUSH */
		changes[0] = in->nodeid;
	}
}

static int is_changing(struct cache *k, uint64_t node)
{
	for (struct entry *e = k->waiting; e; e = e->next)
		if (e->changes[0] == node || e->changes[1] == node)
			return 1;
	return 0;
}

size_t cache_request(struct conn *c, unsigned char *message, size_t n)
{
	struct cache *k = c->cache;
	struct fuse_in_header in;
	uint64_t first = 0, changes[2] = {0};
	if (!k || n < sizeof in)
		return n;
	memcpy(&in, message, sizeof in);
	const unsigned char *body = message + sizeof in;
	size_t size = n - sizeof in;
	memcpy(&first, body, size < sizeof first ? size : sizeof first);
	find_changes(&in, first, changes);
	entries_forget(k->shared, &in, body, size);
	int is_readdir = (in.opcode == FUSE_READDIR || in.opcode == FUSE_READDIRPLUS) && size >= sizeof(struct fuse_read_in);
	int cacheable = in.opcode == FUSE_LOOKUP || in.opcode == FUSE_ACCESS || opens(in.opcode);
	cacheable = cacheable && !changes[0] && in.uid && in.len == n && size <= NAME_MAX_BYTES;
	if ((cacheable && replay(c, &in, body)) || (releases(in.opcode) && release(c, &in, first)))
		return 0;
	if ((in.opcode == FUSE_READ && size >= sizeof(struct fuse_read_in) && read_small(c, &in, body)) || (is_readdir && read_end(c, &in, body)))
		return 0;
	cacheable = cacheable && !is_changing(k, in.nodeid);
	for (int i = 0; i < 2 && changes[i]; i++)
		k->generations[changes[i] % GENERATIONS]++;
	if (changes[0])
		update_listing(k, &in, body, size, first);
	size_t old_at = in.opcode == FUSE_RENAME ? sizeof(struct fuse_rename_in) : in.opcode == FUSE_RENAME2 ? sizeof(struct fuse_rename2_in) : 0;
	struct listing *unlinks = (in.opcode == FUSE_UNLINK || in.opcode == FUSE_RMDIR || old_at) && old_at < size ? listing_of(k, in.nodeid) : NULL;
	if (cacheable || changes[0] || unlinks || is_readdir || in.opcode == FUSE_LOOKUP) {
		struct entry *e = malloc(sizeof *e + (cacheable ? size : 0));
		if (!e)
			abort(); /* without the record of a change, a wrong reply could be cached */
		*e = (struct entry){k->waiting, in, {changes[0], changes[1]}, unlinks ? listing_key(body + old_at, size - old_at) : first,
				    unlinks ? unlinks->serial : 0, cache_generation(k, in.nodeid), cache_all_invalidations(k), 0, now_ms(), cacheable, 0, 0, k->shared->total};
		memcpy(e->body, body, cacheable ? size : 0);
		k->waiting = e;
	}
	int lists = (cacheable && in.opcode == FUSE_LOOKUP) || ((in.opcode == FUSE_MKDIR || old_at) && in.uid);
	fuse_add_flag(message, HAS_CACHE | (cacheable ? WOULD_CACHE | WANTS_LEASE : 0) | (lists ? WANTS_LISTING : 0));
	int pins_all = in.opcode == FUSE_OPENDIR && !in.uid;
	for (struct local_open *o = k->open + (pins_all ? 0 : k->pinned); o < k->open + k->opens; o++) /* FUSE_BUFFER has room for all */
		if (pins_all || (o->in.nodeid == in.nodeid && !releases(in.opcode)))
			n = pin(k, o, message, n);
	return n;
}

size_t cache_reply(struct conn *c, unsigned char *message, size_t n)
{
	struct cache *k = c->cache;
	struct fuse_out_header out;
	struct fuse_open_out opened;
	if (!k)
		return n;
	memcpy(&out, message, sizeof out);
	uint64_t marks = out.unique;
	out.unique &= ~(CACHEABLE | DROP_ALL | LEASED);
	memcpy(message, &out, sizeof out);
	k->drops += !!(marks & DROP_ALL);
	struct entry **at = &k->waiting, *e;
	while ((e = *at) && e->in.unique != out.unique)
		at = &e->next;
	if (!e)
		return n;
	*at = e->next;
	e->is_leased = !!(marks & LEASED);
	accept_listing(k, e, out.error, !!(marks & CACHEABLE), message + sizeof out, n - sizeof out);
	if (out.error) { /* the kernel refuses an error with a body */
		n = out.len = sizeof out;
		memcpy(message, &out, sizeof out);
	} else if (marks & CACHEABLE && (e->in.opcode == FUSE_READDIR || e->in.opcode == FUSE_READDIRPLUS)) {
		keep_end(k, e, message + sizeof out, n - sizeof out);
	}
	if (fuse_returns_entries(e->in.opcode) && !(out.unique & PREFETCH_NUMBER))
		entries_reply(k->shared, e->in.opcode, e->sent_at, e->last_invalidation, message + sizeof out, n - sizeof out);
	int is_open = opens(e->in.opcode) && !out.error && n >= sizeof out + sizeof opened;
	if (is_open) {
		memcpy(&opened, message + sizeof out, sizeof opened);
		e->open_flags = opened.open_flags;
		out.len = sizeof out + sizeof opened;
		if (n > out.len)
			keep_small(k, e, opened.fh, message + out.len, n - out.len);
		memcpy(message, &out, sizeof out);
		n = out.len;
	}
	int repeats = is_open || (e->in.opcode == FUSE_LOOKUP && out.error) || (e->in.opcode == FUSE_ACCESS && !out.error);
	if (marks & CACHEABLE && e->is_cacheable && repeats) {
		at = slot(k, &e->in, e->body);
		free(*at);
		*at = e, e->error = -out.error;
	} else {
		free(e);
	}
	return n;
}

/* Return when home must open the file. An invalidation shows that a program there uses it, which only an open file can track. */
static long pin_due(const struct cache *k, const struct local_open *o)
{
	return o->generation == cache_generation(k, o->in.nodeid) ? o->pin_at : 0;
}

int cache_timeout(struct conn *c)
{
	long first = -1;
	const struct cache *k = c->cache;
	for (int i = k ? k->pinned : 0; k && i < k->opens; i++)
		if (first < 0 || pin_due(k, &k->open[i]) < first)
			first = pin_due(k, &k->open[i]);
	if (first < 0)
		return -1;
	long left = first - now_ms();
	return left > 0 ? left : 0;
}

size_t cache_overdue(struct conn *c, unsigned char *message)
{
	size_t n = 0;
	if (cache_timeout(c))
		return 0;
	long now = now_ms();
	for (struct local_open *o = c->cache->open + c->cache->pinned; o < c->cache->open + c->cache->opens; o++)
		if (now + o->slack >= pin_due(c->cache, o))
			n = pin(c->cache, o, message, n);
	return n;
}
