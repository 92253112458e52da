/* attributes: the host's relay answers a GETATTR with the attributes that home has attached to an earlier reply.
 *
 * The kernel drops a file's cached atime after each READ, and a directory's after each READDIR, so the next stat asks again; tar, SQLite
 * and rm do that for each file. Home attaches the attributes if it has recorded them as cached (mig/homefs/nodes.py). They are valid until
 * their timeout, an invalidation, or a request that may change them. behind.c asks for them only while no other request is outstanding.
 */
#include "relay.h"
#include "fuse.h"
#include <fcntl.h>
#include <linux/fuse.h>
#include <string.h>

enum { SLOTS = 64 };

static struct slot {
	uint64_t node, unique; /* unique: of the request whose reply may bring them; 0 once it has */
	uint32_t generation;
	long sent_at;
	struct fuse_attr_out out;
} slots[SLOTS];

void attributes_forget(const struct fuse_in_header *in, uint32_t flags)
{
	switch (in->opcode) {
	case FUSE_LOOKUP: case FUSE_ACCESS: case FUSE_OPENDIR: case FUSE_RELEASE: case FUSE_RELEASEDIR: case FUSE_FLUSH: case FUSE_STATFS:
	case FUSE_GETXATTR: case FUSE_LISTXATTR: case FUSE_GETLK: case FUSE_SETLK: case FUSE_SETLKW:
		return;
	case FUSE_UNLINK: case FUSE_RMDIR: case FUSE_RENAME: case FUSE_RENAME2: case FUSE_LINK: case FUSE_COPY_FILE_RANGE:
		for (int i = 0; i < SLOTS; i++) /* they change a node that is not in the header */
			slots[i].node = 0;
		return;
	case FUSE_OPEN:
		if (!(flags & (O_ACCMODE | O_TRUNC)))
			return;
	}
	if (slots[in->nodeid % SLOTS].node == in->nodeid)
		slots[in->nodeid % SLOTS].node = 0;
}

int attributes_await(const struct fuse_in_header *in, uint32_t generation, int wants_names)
{
	if (!wants_names && in->opcode != FUSE_OPEN && in->opcode != FUSE_READ && in->opcode != FUSE_READDIR && in->opcode != FUSE_READDIRPLUS)
		return 0;
	slots[in->nodeid % SLOTS] = (struct slot){in->nodeid, in->unique, generation, .sent_at = now_ms()};
	return 1;
}

size_t attributes_take(uint64_t node, uint64_t unique, unsigned char *message, size_t n)
{
	struct slot *s = &slots[node % SLOTS];
	if (n < sizeof(struct fuse_out_header) + sizeof s->out)
		return n;
	n -= sizeof s->out;
	memcpy(message, &(uint32_t){n}, sizeof(uint32_t));
	if (s->node == node && s->unique == unique) {
		memcpy(&s->out, message + n, sizeof s->out);
		s->unique = 0;
	}
	return n;
}

int attributes_answer(int device, const struct fuse_in_header *in, uint32_t generation)
{
	const struct slot *s = &slots[in->nodeid % SLOTS];
	struct fuse_attr_out out = s->out;
	long left_ms = (long)(uint16_t)out.attr_valid * 1000 + out.attr_valid_nsec / 1000000 - (now_ms() - s->sent_at);
	if (s->node != in->nodeid || s->unique || s->generation != generation || left_ms <= 0)
		return 0;
	out.attr_valid = left_ms / 1000, out.attr_valid_nsec = left_ms % 1000 * 1000000;
	return fuse_reply(device, in->unique, 0, &out, sizeof out);
}
