/* idle_handles: a file that the guest keeps reopening for reading stays open at home in between, as with SMB's handle caching.
 *
 * Scripts, configuration files and small inputs are opened by one process after another. From the second such OPEN on, home may mark the
 * handle (mig/homefs/coherence/reopens.py). The relay then answers its RELEASE, and gives the handle to the next equal OPEN. Home still has
 * its lease, so the kernel keeps the file's pages.
 *
 * Home gets the RELEASE when the handle has been idle for a while, when its delegation ends, and before any request that may change or
 * forget the file.
 */
#include "relay.h"
#include "behind.h"
#include "fuse.h"
#include <fcntl.h>
#include <string.h>

enum { WANTS_IDLE = 1024 }; /* also in mig/homefs/protocol.py */
enum { MAX_HANDLES = 64, RECENT_NODES = 1024 };
enum { IDLE_MS = 500, MAX_AGE_MS = 3000 }; /* the former is also the longest interval between two opens that count as repeated */

struct handle {
	enum { REQUESTED, OPEN, IDLE } state;
	int is_revoked;
	long sent_at, closed_at;
	struct fuse_in_header in;
	struct fuse_open_in open;
	struct fuse_open_out out;
	struct {
		struct fuse_in_header in;
		struct fuse_release_in body;
	} release;
};

static struct handle handles[MAX_HANDLES];
static int count;
static struct {
	uint64_t node;
	long closed_at;
} recent[RECENT_NODES];

static void drop(struct handle *h)
{
	*h = handles[--count];
}

static long expires_at(const struct handle *h)
{
	if (h->is_revoked || (h->state != REQUESTED && !behind_delegates(h->in.nodeid, h->out.fh)))
		return 1;
	long old = h->sent_at + MAX_AGE_MS;
	return h->state == IDLE && h->closed_at + IDLE_MS < old ? h->closed_at + IDLE_MS : old;
}

int idle_handles_request(const struct fuse_in_header *in, unsigned char *message)
{
	struct handle h = {.state = REQUESTED, .in = *in};
	if (in->opcode != FUSE_OPEN || !in->uid || in->len != sizeof *in + sizeof h.open || in->unique & PREFETCH_NUMBER || count == MAX_HANDLES)
		return 0;
	memcpy(&h.open, message + sizeof *in, sizeof h.open);
	h.sent_at = now_ms();
	int is_repeated = recent[in->nodeid % RECENT_NODES].node == in->nodeid && h.sent_at - recent[in->nodeid % RECENT_NODES].closed_at < IDLE_MS;
	if (!is_repeated || !fuse_only_reads(in->opcode, h.open.flags) || behind_may_change(in->nodeid))
		return 0;
	handles[count++] = h;
	fuse_add_flag(message, WANTS_IDLE);
	return 1;
}

void idle_handles_reply(uint64_t unique, int is_granted, const unsigned char *body, size_t size)
{
	struct handle *h = handles;
	while (h < handles + count && (h->state != REQUESTED || h->in.unique != unique))
		h++;
	if (h == handles + count)
		return;
	if (!is_granted || size < sizeof h->out)
		return drop(h);
	memcpy(&h->out, body, sizeof h->out);
	h->state = OPEN, h->out.open_flags |= FOPEN_KEEP_CACHE;
}

int idle_handles_release(int device, const struct fuse_in_header *in, const unsigned char *message, uint64_t handle)
{
	long now = now_ms();
	recent[in->nodeid % RECENT_NODES].node = in->nodeid, recent[in->nodeid % RECENT_NODES].closed_at = now;
	for (struct handle *h = handles; h < handles + count; h++) {
		if (h->state != OPEN || h->out.fh != handle)
			continue;
		if (now >= expires_at(h) || in->len != sizeof h->release || !fuse_reply(device, in->unique, 0, NULL, 0)) {
			drop(h);
			return 0;
		}
		memcpy(&h->release, message, sizeof h->release);
		h->state = IDLE, h->closed_at = now;
		return 1;
	}
	return 0;
}

int idle_handles_open(int device, const struct fuse_in_header *in, const unsigned char *body)
{
	for (struct handle *h = handles; h < handles + count; h++)
		if (h->state == IDLE && fuse_is_same(&h->in, (unsigned char *)&h->open, in, body) && now_ms() < expires_at(h)) {
			if (in->unique & PREFETCH_NUMBER || !fuse_reply(device, in->unique, 0, &h->out, sizeof h->out))
				return 0;
			h->state = OPEN;
			return 1;
		}
	return 0;
}

void idle_handles_revoke(uint64_t node)
{
	for (struct handle *h = handles; h < handles + count; h++)
		h->is_revoked |= !node || h->in.nodeid == node;
}

long idle_handles_due(void)
{
	long first = 0;
	for (const struct handle *h = handles; h < handles + count; h++)
		if (h->state == IDLE && (!first || expires_at(h) < first))
			first = expires_at(h);
	return first;
}

void idle_handles_expire(struct conn *c)
{
	long now = count ? now_ms() : 0;
	for (int i = count; i--;) {
		struct handle *h = &handles[i];
		if (now < expires_at(h))
			continue;
		if (h->state == IDLE)
			fuse_add_flag(queue_append(c, &h->release, sizeof h->release), IS_ANSWERED);
		drop(h);
	}
}
