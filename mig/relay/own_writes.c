/* own_writes: a guest that alternates between writing and reading a file keeps its pages, as assemblers and linkers need.
 *
 * After a write, the kernel sends a GETATTR before the next read, and drops all pages because the mtime has changed. While writes follow
 * behind (behind.c), the relay answers that GETATTR with the new size and the old mtime. Its timeout is zero, so no program sees it.
 *
 * Home would not recall the file for a truncate(2), which needs no open. So this lasts only until anything arrives that could tell the
 * guest of one, and at most KEEP_MS. Home's next reply then has another mtime.
 */
#include "relay.h"
#include "fuse.h"
#include <fcntl.h>
#include <linux/fuse.h>
#include <string.h>

enum { KEEP_MS = 20, CREATED = sizeof(struct fuse_entry_out) + sizeof(struct fuse_open_out) };

static struct {
	uint64_t node;   /* 0: there is none */
	uint64_t unique; /* of its CREATE, GETATTR or READ that awaits home's reply, or 0 */
	size_t expected; /* the length of that reply's body */
	int is_known, is_written;
	long asked_at;
	struct fuse_attr attr;
} file;

void own_writes_forget(void)
{
	file.node = 0;
}

void own_writes_request(const struct fuse_in_header *in, const void *body, int is_alone)
{
	const struct fuse_getattr_in *get = body;
	const struct fuse_read_in *read = body;
	if (is_alone && in->opcode == FUSE_GETATTR && get->getattr_flags & FUSE_GETATTR_FH) {
		file = (typeof(file)){in->nodeid, in->unique, sizeof(struct fuse_attr_out), .asked_at = now_ms()};
	} else if (is_alone && in->opcode == FUSE_CREATE) { /* the directory stands in until the reply names the file */
		file = (typeof(file)){in->nodeid, in->unique, CREATED, .asked_at = now_ms()};
	} else if (is_alone && in->opcode == FUSE_READ && in->nodeid == file.node && read->offset < file.attr.size) {
		uint64_t rest = file.attr.size - read->offset;
		file.unique = in->unique, file.expected = rest < read->size ? rest : read->size;
	} else {
		own_writes_forget();
	}
}

static void learn(uint64_t node, const struct fuse_attr *attr, int is_cacheable)
{
	file.node = is_cacheable ? node : 0; /* or it is shared with home */
	file.attr = *attr, file.is_known = 1;
}

void own_writes_reply(uint64_t unique, const unsigned char *body, size_t size)
{
	struct fuse_attr_out out;
	struct fuse_entry_out entry;
	if (!file.node || unique != file.unique || size != file.expected) {
		own_writes_forget();
	} else if (!file.is_known && size == sizeof out) {
		memcpy(&out, body, sizeof out);
		learn(file.node, &out.attr, out.attr_valid || out.attr_valid_nsec);
	} else if (!file.is_known && size == CREATED) {
		memcpy(&entry, body, sizeof entry);
		learn(entry.nodeid, &entry.attr, !entry.attr.size && (entry.attr_valid || entry.attr_valid_nsec));
	}
	file.unique = 0;
}

void own_writes_written(uint64_t node, const struct fuse_write_in *w)
{
	if (node != file.node)
		return;
	if (w->flags & O_APPEND || w->write_flags & FUSE_WRITE_LOCKOWNER) /* it has bypassed the pages */
		own_writes_forget();
	if (file.attr.size < w->offset + w->size)
		file.attr.size = w->offset + w->size;
	file.is_written = 1;
}

int own_writes_answer(int device, const struct fuse_in_header *in)
{
	struct fuse_attr_out out = {.attr = file.attr};
	return in->nodeid == file.node && file.is_written && !file.unique && now_ms() - file.asked_at < KEEP_MS &&
	       fuse_reply(device, in->unique, 0, &out, sizeof out);
}
