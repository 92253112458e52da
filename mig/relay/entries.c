/* entries: no invalidation is lost between a reply with an entry and the creation of its inode.
 *
 * The kernel ignores the invalidation of a node that it does not have, and creates the inode only when the caller runs again. So the relay
 * marks a node as delivered, and then checks for an invalidation; the pump (mig/homefs/client/pump.c) numbers an invalidation, and then
 * checks for that mark. One of them sees the other: either the entry becomes uncacheable, or the pump repeats the invalidation.
 */
#include "relay.h"
#include "fuse.h"
#include <limits.h>
#include <linux/fuse.h>
#include <string.h>

void entries_deliver(struct shared *shared, uint64_t node)
{
	if (node)
		shared->delivered[node % GENERATIONS] = node;
}

void entries_withdraw(struct shared *shared, uint64_t node)
{
	if (shared->delivered[node % GENERATIONS] == (uint32_t)node)
		shared->delivered[node % GENERATIONS] = 0;
}

void entries_forget(struct shared *shared, const struct fuse_in_header *in, const unsigned char *body, size_t size)
{
	struct fuse_forget_one one;
	if (in->opcode == FUSE_FORGET && in->unique) /* else it is the relay's own, for an entry that the kernel never got */
		entries_withdraw(shared, in->nodeid);
	for (size_t at = sizeof(struct fuse_batch_forget_in); in->opcode == FUSE_BATCH_FORGET && at + sizeof one <= size; at += sizeof one) {
		memcpy(&one, body + at, sizeof one);
		entries_withdraw(shared, one.nodeid);
	}
}

int entries_was_invalidated(const struct shared *shared, uint64_t node, uint32_t last_invalidation)
{
	uint32_t since = shared->generations[node % GENERATIONS] - last_invalidation;
	return since && since <= shared->total - last_invalidation;
}

void entries_reply(struct shared *shared, uint32_t opcode, long sent_at, uint32_t last_invalidation, unsigned char *body, size_t size)
{
	struct fuse_direntplus d = {0};
	size_t length = opcode == FUSE_READDIRPLUS ? FUSE_NAME_OFFSET_DIRENTPLUS : sizeof d.entry_out;
	long age = now_ms() - sent_at;
	for (size_t at = 0; at + length <= size; at += FUSE_DIRENTPLUS_SIZE(&d)) {
		memcpy(&d, body + at, length);
		entries_deliver(shared, d.entry_out.nodeid);
		long ms = entries_was_invalidated(shared, d.entry_out.nodeid, last_invalidation) ? LONG_MAX : age;
		fuse_shorten(&d.entry_out.entry_valid, &d.entry_out.entry_valid_nsec, ms);
		fuse_shorten(&d.entry_out.attr_valid, &d.entry_out.attr_valid_nsec, ms);
		memcpy(body + at, &d.entry_out, sizeof d.entry_out);
	}
}
