/* attributes: the host's relay answers a GETATTR with the attributes that home has attached to an earlier reply.
 *
 * The kernel drops a file's cached atime after each READ, a directory's after each READDIR, and the ctime of a file that loses a name, so
 * the next stat asks again; tar, SQLite, rm and git do that for each file. Home attaches the attributes if it has recorded them as cached
 * (mig/homefs/nodes.py). They are valid until their timeout, an invalidation, or a request that may change them. behind.c asks for them only
 * while no other request is outstanding.
 *
 * Those of installed software also outlast the end of an epoch (behind.c), like the kernel's own, and so serve the mount's next guest. They
 * come with the file's first READ. Further ones keep them, because under relatime those leave the atime alone.
 *
 * After a stat of a node, its next few READs bring them too, or for a directory the requests that make a file in it. SQLite calls fstat for
 * each query, and programs that unpack an archive stat the directory before each file.
 *
 * Only the reply to an UNLINK or RENAME tells which files that has changed (mig/homefs/coherence/lost_names.py). Until then, none is answered.
 */
#include "relay.h"
#include "fuse.h"
#include <fcntl.h>
#include <linux/fuse.h>
#include <string.h>
#include <sys/stat.h>

enum { SLOTS = 4096, RECENT = 64, CREDIT = 3 };

static struct slot {
	uint64_t node, unique; /* unique: of the request whose reply may bring them; 0 once it has */
	uint64_t serial;
	uint32_t generation, epoch;
	long sent_at;
	struct fuse_attr_out out;
} slots[SLOTS], unnamed; /* the latter is for an UNLINK or RENAME, until its reply names the node */
static uint64_t serials, files_dropped, directories_dropped; /* the last serial: of all slots, and of those that are no longer valid */
static int losing; /* the outstanding requests that take a name from a file */
static struct recent {
	uint64_t node;
	int credit; /* the requests that may still ask for them */
} recent[RECENT]; /* the nodes of the last stats */

static void drop(uint64_t node)
{
	if (slots[node % SLOTS].node == node)
		slots[node % SLOTS].node = 0;
}

int attributes_are_lasting(uint64_t node, uint32_t generation)
{
	const struct slot *s = &slots[node % SLOTS];
	if (s->node != node || s->unique || s->generation != generation || !S_ISREG(s->out.attr.mode) || s->serial <= files_dropped)
		return 0;
	return s->sent_at + (uint16_t)s->out.attr_valid * 1000L > now_ms() + MISSING_MS; /* only installed software has such a timeout */
}

void attributes_forget(const struct fuse_in_header *in, uint64_t first, uint32_t generation)
{
	switch (in->opcode) {
	case FUSE_READ: case FUSE_FORGET: /* the latter may be for an unused prefetch; home never reuses a node */
		if (attributes_are_lasting(in->nodeid, generation))
			return;
		break;
	case FUSE_LOOKUP: case FUSE_ACCESS: case FUSE_OPENDIR: case FUSE_RELEASE: case FUSE_RELEASEDIR: case FUSE_FLUSH: case FUSE_STATFS:
	case FUSE_GETXATTR: case FUSE_LISTXATTR: case FUSE_GETLK: case FUSE_SETLK: case FUSE_SETLKW:
		return;
	case FUSE_UNLINK: case FUSE_RMDIR: case FUSE_RENAME: case FUSE_RENAME2:
		directories_dropped = serials;
		break;
	case FUSE_LINK:
		drop(first);
		break;
	case FUSE_COPY_FILE_RANGE: /* its target is not in the header */
		files_dropped = serials;
		break;
	case FUSE_OPEN:
		if (!(first & (O_ACCMODE | O_TRUNC)))
			return;
	}
	drop(in->nodeid);
	unnamed.unique = 0;
}

void attributes_note_stat(uint64_t node)
{
	recent[node % RECENT] = (struct recent){node, CREDIT};
}

int attributes_expect_stat(const struct fuse_in_header *in)
{
	struct recent *r = &recent[in->nodeid % RECENT];
	if ((in->opcode != FUSE_READ && in->opcode != FUSE_CREATE && in->opcode != FUSE_MKDIR) || r->node != in->nodeid || !r->credit)
		return 0;
	r->credit--;
	return 1;
}

int attributes_await(const struct fuse_in_header *in, uint32_t generation, uint32_t epoch, int is_alone, int is_wanted)
{
	int is_own = is_wanted || in->opcode == FUSE_OPEN || in->opcode == FUSE_READ || in->opcode == FUSE_READDIR || in->opcode == FUSE_READDIRPLUS;
	losing += fuse_takes_name(in->opcode);
	if (!in->uid || !is_alone || (!is_own && !fuse_takes_name(in->opcode)) || attributes_are_lasting(in->nodeid, generation))
		return 0;
	*(is_own ? &slots[in->nodeid % SLOTS] : &unnamed) = (struct slot){in->nodeid, in->unique, ++serials, generation, epoch, .sent_at = now_ms()};
	return 1;
}

static size_t cut(unsigned char *message, size_t n)
{
	memcpy(message, &(uint32_t){n}, sizeof(uint32_t));
	return n;
}

size_t attributes_take(uint64_t node, uint64_t unique, unsigned char *message, size_t n)
{
	struct slot *s = &slots[node % SLOTS];
	if (n < sizeof(struct fuse_out_header) + sizeof s->out)
		return n;
	n -= sizeof s->out;
	if (s->node == node && s->unique == unique) {
		memcpy(&s->out, message + n, sizeof s->out);
		s->unique = 0;
	}
	return cut(message, n);
}

size_t attributes_take_lost(const struct cache *k, uint32_t opcode, uint64_t unique, uint32_t invalidations, uint32_t epoch, unsigned char *message, size_t n)
{
	struct {
		struct fuse_out_header head;
		uint64_t node, replaced;
		struct fuse_attr_out out;
	} m;
	if (!fuse_takes_name(opcode))
		return n;
	losing--;
	if (n != sizeof m) {
		files_dropped = serials;
		return n;
	}
	memcpy(&m, message, sizeof m);
	drop(m.node);
	drop(m.replaced);
	uint32_t generation = cache_invalidations(k, m.node);
	if (unnamed.unique == unique && S_ISREG(m.out.attr.mode) && invalidations == cache_all_invalidations(k))
		slots[m.node % SLOTS] = (struct slot){m.node, 0, unnamed.serial, generation, epoch, unnamed.sent_at, m.out};
	return cut(message, sizeof m.head);
}

int attributes_answer(int device, const struct fuse_in_header *in, uint32_t generation, uint32_t epoch)
{
	const struct slot *s = &slots[in->nodeid % SLOTS];
	struct fuse_attr_out out = s->out;
	if (s->node != in->nodeid || s->unique || s->generation != generation || losing)
		return 0;
	if (s->epoch != epoch && !attributes_are_lasting(in->nodeid, generation))
		return 0;
	if (s->serial <= (S_ISDIR(out.attr.mode) ? directories_dropped : files_dropped))
		return 0;
	return fuse_shorten(&out.attr_valid, &out.attr_valid_nsec, now_ms() - s->sent_at) && fuse_reply(device, in->unique, 0, &out, sizeof out);
}
