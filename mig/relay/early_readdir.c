/* early_readdir: the host's relay answers a READDIR at a directory's start with the names that home has attached to the OPENDIR
 * (mig/homefs/coherence/early_readdir.py).
 *
 * The names come without entries, so the kernel's lookup counts do not depend on their use. They are valid until an invalidation of the
 * directory, a request that may change any name, or their timeout. behind.c asks for them only while no other request is outstanding.
 */
#include "relay.h"
#include "fuse.h"
#include <fcntl.h>
#include <linux/fuse.h>
#include <string.h>

enum { MAX_BYTES = 4096, KEEP_MS = 1000 }; /* the former is also in mig/homefs/coherence/early_readdir.py */
enum { TO_READ = O_DIRECTORY | O_NONBLOCK }; /* the flags of opendir(3) and fts(3) */

static struct {
	uint64_t node;   /* 0: there is none */
	uint64_t unique; /* of the OPENDIR, until its reply has come */
	uint64_t handle;
	uint32_t generation;
	long sent_at;
	size_t size;
	unsigned char names[MAX_BYTES]; /* as in a reply to READDIR */
} kept;

int early_readdir_request(const struct fuse_in_header *in, uint32_t flags, uint32_t generation, int is_alone)
{
	if (!fuse_only_reads(in->opcode, flags) || in->opcode == FUSE_READDIR || in->opcode == FUSE_READDIRPLUS)
		kept.node = 0;
	if (in->opcode != FUSE_OPENDIR || (flags & TO_READ) != TO_READ || !in->uid || !is_alone)
		return 0;
	kept.node = in->nodeid, kept.unique = in->unique, kept.generation = generation, kept.sent_at = now_ms(), kept.size = 0;
	return 1;
}

size_t early_readdir_take(uint64_t unique, unsigned char *message, size_t n)
{
	size_t plain = sizeof(struct fuse_out_header) + sizeof(struct fuse_open_out);
	if (n <= plain)
		return n;
	if (unique == kept.unique && n - plain <= MAX_BYTES) {
		memcpy(&kept.handle, message + sizeof(struct fuse_out_header), sizeof kept.handle);
		memcpy(kept.names, message + plain, kept.size = n - plain);
		kept.unique = 0;
	}
	memcpy(message, &(uint32_t){plain}, sizeof(uint32_t));
	return plain;
}

int early_readdir_answer(struct conn *c, const struct fuse_in_header *in, const struct fuse_read_in *r, uint32_t generation)
{
	static unsigned char out[MAX_BYTES + MAX_BYTES / FUSE_NAME_OFFSET * sizeof(struct fuse_entry_out)];
	size_t plus = in->opcode == FUSE_READDIRPLUS ? sizeof(struct fuse_entry_out) : 0, at = 0, n = 0;
	struct fuse_dirent d = {0};
	if (in->nodeid != kept.node || r->fh != kept.handle || r->offset || generation != kept.generation || now_ms() - kept.sent_at >= KEEP_MS)
		return 0;
	while (at + FUSE_NAME_OFFSET <= kept.size) {
		memcpy(&d, kept.names + at, FUSE_NAME_OFFSET);
		size_t length = FUSE_DIRENT_SIZE(&d);
		if (length > kept.size - at || n + plus + length > r->size)
			break; /* home has the rest in its buffer */
		memset(out + n, 0, plus);
		memcpy(out + n + plus, kept.names + at, length);
		at += length, n += plus + length;
	}
	if (!n || !fuse_reply(c->plain, in->unique, 0, out, n))
		return 0;
	if (at == kept.size)
		cache_keep_end(c->cache, r->fh, d.off);
	return 1;
}
