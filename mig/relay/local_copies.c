/* local_copies: the host's relay reads a program or library from the host's own disk, where that has the same bytes as home's.
 *
 * The reply to a READ may bring the file's path, and the digests of the blocks in one window (mig/homefs/coherence/digests.py). Later
 * READs in that window are answered from the host's file of that path. Each block is verified after each read, so neither its name nor its
 * timestamps are trusted, and it may change at any time. After the first difference, all READs of that handle go to home.
 *
 * Home sends digests only while it holds a lease. They are valid like the kernel's pages, until the node's generation changes (cache.c),
 * and at most until the handle is closed.
 */
#include "relay.h"
#include "behind.h"
#include "fuse.h"
#include <fcntl.h>
#include <limits.h>
#include <openssl/rand.h>
#include <openssl/sha.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* These are also in mig/homefs/coherence/digests.py. */
#define HAS_DIGESTS (1ULL << 53) /* in the unique number of a reply */
enum { BLOCK = 32 << 10, BLOCKS = 64, SPAN = BLOCKS * BLOCK, TAG = 16 };
static const char tops[][sizeof "/usr/"] = {"/usr/", "/opt/"};

enum { TOPS = sizeof tops / sizeof *tops, COPIES = 128, LARGEST_READ = 512 << 10 };
enum { FIRST_CREDIT = 3, WINDOW_COST = 5, MOST_CREDIT = 64 }; /* in READs: home must not read all of a large file for a few faults */
enum { UNOPENED = -1, UNUSABLE = -2 };

/* The end of a reply. The path precedes it. */
struct trailer {
	unsigned char digests[BLOCKS][TAG];
	uint32_t size, path_length;
};

struct window {
	int is_known;
	unsigned char digests[BLOCKS][TAG];
};

static struct copy {
	uint64_t node, handle, used; /* node 0: the slot is free */
	uint64_t asked;              /* the unique number of the READ whose reply may bring the digests of asked_window */
	uint32_t generation, size, asked_window;
	int fd, credit;
	struct window *windows;      /* NULL until the file is open */
} copies[COPIES];

static int directories[TOPS], directory_count;
static uint64_t seed, uses;
static unsigned char key[SHA256_DIGEST_LENGTH];

void local_copies_start(const int *fds, int n)
{
	int may_start = !directory_count && RAND_bytes((unsigned char *)&seed, sizeof seed) == 1 && SHA256((unsigned char *)&seed, sizeof seed, key);
	for (int i = 0; i < n; i++)
		if (may_start && i < TOPS)
			directories[directory_count++] = fds[i];
		else
			close(fds[i]);
}

static void give_up(struct copy *f)
{
	if (f->node && f->fd >= 0)
		close(f->fd);
	free(f->windows);
	f->fd = UNUSABLE, f->windows = NULL, f->asked = 0;
}

static struct copy *find(uint64_t node, uint64_t handle)
{
	for (struct copy *f = copies; f < copies + COPIES; f++)
		if (f->node == node && f->handle == handle)
			return f;
	return NULL;
}

static struct copy *least_recently_used(void)
{
	struct copy *oldest = copies;
	for (struct copy *f = copies; f < copies + COPIES; f++)
		oldest = f->used < oldest->used ? f : oldest;
	return oldest;
}

/* Return the current state of a READ's handle, or NULL if only home can answer. */
static struct copy *copy_for(const struct cache *k, const struct fuse_in_header *in, const struct fuse_read_in *r)
{
	if (!directory_count || !in->uid || r->read_flags || r->size > LARGEST_READ || r->offset > UINT32_MAX || behind_may_change(in->nodeid))
		return NULL;
	uint32_t generation = cache_generation(k, in->nodeid);
	struct copy *f = find(in->nodeid, r->fh);
	if (!f || f->generation != generation) {
		give_up(f = f ? f : least_recently_used());
		*f = (struct copy){in->nodeid, r->fh, .generation = generation, .size = UINT32_MAX, .fd = UNOPENED, .credit = FIRST_CREDIT};
	}
	f->used = ++uses;
	return f->fd != UNUSABLE && r->offset < f->size ? f : NULL;
}

static uint64_t within(const struct copy *f, uint64_t offset)
{
	return offset < f->size ? offset : f->size;
}

/* Return the first window of a READ whose digests are unknown, or -1. */
static long missing_window(const struct copy *f, const struct fuse_read_in *r)
{
	for (uint64_t i = r->offset / SPAN; i * SPAN < within(f, r->offset + r->size); i++)
		if (!f->windows || !f->windows[i].is_known)
			return i;
	return -1;
}

/* Read the block at that offset, and return whether it equals home's. */
static int read_block(const struct copy *f, uint64_t offset, unsigned char *to)
{
	unsigned char digest[TAG];
	ssize_t n = within(f, offset + BLOCK) - offset;
	return pread(f->fd, to, n, offset) == n && EVP_Q_mac(NULL, "POLY1305", NULL, NULL, NULL, key, sizeof key, to, n, digest, TAG, NULL) &&
	       !memcmp(digest, f->windows[offset / SPAN].digests[offset % SPAN / BLOCK], TAG);
}

int local_copies_answer(struct conn *c, const struct fuse_in_header *in, const struct fuse_read_in *r)
{
	static unsigned char data[LARGEST_READ + 2 * BLOCK];
	struct copy *f = copy_for(c->cache, in, r);
	if (!f)
		return 0;
	f->credit += f->credit < MOST_CREDIT;
	if (missing_window(f, r) >= 0)
		return 0;
	uint64_t first = r->offset / BLOCK * BLOCK, end = within(f, r->offset + r->size);
	for (uint64_t at = first; at < end; at += BLOCK)
		if (!read_block(f, at, data + (at - first))) {
			give_up(f);
			return 0;
		}
	return fuse_reply(c->plain, in->unique, 0, data + (r->offset - first), end - r->offset);
}

void local_copies_ask(const struct cache *k, const struct fuse_in_header *in, const struct fuse_read_in *r, unsigned char *message)
{
	struct copy *f = copy_for(k, in, r);
	long window = f && f->credit >= WINDOW_COST ? missing_window(f, r) : -1;
	if (window < 0 || (f->asked && f->asked_window == window))
		return;
	struct fuse_read_in asking = *r;
	asking.lock_owner = seed, asking.padding = window + 1; /* a READ without flags uses neither */
	memcpy(message + sizeof *in, &asking, sizeof asking);
	f->asked = in->unique, f->asked_window = window, f->credit -= WINDOW_COST;
}

static void open_copy(struct copy *f, const char *path, uint32_t size)
{
	size_t skip = sizeof *tops - 1;
	for (int i = 0; i < directory_count; i++)
		if (!strncmp(path, tops[i], skip) && (f->fd = openat(directories[i], path + skip, PERMITTED_OPEN)) >= 0)
			f->size = size, f->windows = calloc(size / SPAN + 1, sizeof *f->windows);
}

size_t local_copies_reply(unsigned char *message, size_t n)
{
	struct fuse_out_header out;
	struct trailer t;
	char path[PATH_MAX];
	memcpy(&out, message, sizeof out);
	if (!(out.unique & HAS_DIGESTS) || n < sizeof out + sizeof t)
		return n;
	memcpy(&t, message + n - sizeof t, sizeof t);
	if (t.path_length >= sizeof path || t.path_length > n - sizeof out - sizeof t)
		return n;
	out.len = n - sizeof t - t.path_length, out.unique &= ~HAS_DIGESTS;
	memcpy(message, &out, sizeof out);
	*(char *)mempcpy(path, message + out.len, t.path_length) = 0;
	for (struct copy *f = copies; f < copies + COPIES; f++) {
		if (!f->asked || f->asked != out.unique % HAS_DIGESTS)
			continue;
		if (f->fd == UNOPENED)
			open_copy(f, path, t.size);
		if (f->windows && f->size == t.size && f->asked_window <= f->size / SPAN) {
			memcpy(f->windows[f->asked_window].digests, t.digests, sizeof t.digests);
			f->windows[f->asked_window].is_known = 1, f->asked = 0;
		} else {
			give_up(f);
		}
	}
	return out.len;
}

void local_copies_close(uint64_t node, uint64_t handle)
{
	struct copy *f = find(node, handle);
	if (f) {
		give_up(f);
		*f = (struct copy){0};
	}
}
