/* own_writes: a guest that alternates between writing and reading a file keeps its pages, as assemblers and linkers need.
 *
 * After a write, the kernel sends a GETATTR before the next read, and drops all pages because the mtime has changed. While writes follow
 * behind (behind.c), the relay answers that GETATTR with the new size and the old mtime. Its timeout is zero, so no program sees it.
 * own_blocks.c answers the READs.
 *
 * Home would not recall the file for a truncate(2), which needs no open. So this is suspended when anything arrives that could tell the
 * guest of one, and after KEEP_MS. The next GETATTR then goes home. If the guest reads back much, it asks home to confirm that nobody else
 * has changed the file (mig/homefs/coherence/own_writes.py). Without that confirmation its reply has another mtime.
 */
#include "relay.h"
#include "fuse.h"
#include <fcntl.h>
#include <linux/fuse.h>
#include <string.h>

enum { KEEP_MS = 20, CREATED = sizeof(struct fuse_entry_out) + sizeof(struct fuse_open_out) };
enum { BUSY_READS = 8, BUSY_MS = 100 }; /* after so many reads that follow a write, a file is busy until its writes pause for so long */

static struct {
	uint64_t node;   /* 0: there is none */
	uint64_t unique; /* of its request that awaits home's reply, or 0 */
	uint32_t opcode; /* of that request */
	size_t expected; /* the length of that reply's body */
	struct {
		uint64_t unique;
		uint32_t size;
	} write;         /* likewise its WRITE, which may be beside a READ */
	int is_written, reads;
	long asked_at, written_at; /* the former is 0 while it is suspended */
	struct fuse_attr attr;
} file;

void own_writes_forget(void)
{
	file.node = 0;
}

void own_writes_suspend(void)
{
	file.asked_at = 0;
}

static int is_current(uint64_t node)
{
	return node == file.node && file.is_written && !file.unique && !file.write.unique && file.asked_at && now_ms() - file.asked_at < KEEP_MS;
}

static int is_busy(void)
{
	return file.node && file.reads >= BUSY_READS && now_ms() - file.written_at < BUSY_MS;
}

/* Return the length of the reply to a READ that begins before the end of the file. */
static size_t readable(const struct fuse_read_in *r)
{
	return file.attr.size - r->offset < r->size ? file.attr.size - r->offset : r->size;
}

static void await(const struct fuse_in_header *in, size_t expected)
{
	file.unique = in->unique, file.opcode = in->opcode, file.expected = expected;
}

/* Return whether the file's contents stay known after a write that goes to home. */
static int may_follow(const struct fuse_write_in *w)
{
	return !(w->write_flags & FUSE_WRITE_CACHE) && !file.write.unique && (!file.unique || file.opcode == FUSE_READ);
}

int own_writes_request(const struct fuse_in_header *in, unsigned char *body, int is_alone)
{
	union {
		uint32_t flags;
		struct fuse_read_in read;
		struct fuse_write_in write;
	} b = {0};
	size_t size = in->len - sizeof *in;
	memcpy(&b, body, size < sizeof b ? size : sizeof b);
	int is_own = is_alone && in->nodeid == file.node, revalidates = in->opcode == FUSE_GETATTR && b.flags & FUSE_GETATTR_FH;
	if (is_own && revalidates && is_busy()) {
		await(in, sizeof(struct fuse_attr_out));
		file.asked_at = now_ms();
		return 1;
	}
	if (is_alone && ((revalidates && !is_busy()) || in->opcode == FUSE_CREATE)) { /* the directory stands in until the reply names the file */
		file = (typeof(file)){in->nodeid, .reads = is_own && revalidates ? file.reads : 0, .asked_at = now_ms()};
		await(in, revalidates ? sizeof(struct fuse_attr_out) : CREATED);
	} else if (is_own && in->opcode == FUSE_READ && size == sizeof b.read && b.read.offset < file.attr.size) {
		if (is_current(in->nodeid) && !b.read.read_flags) /* the flags show direct I/O */
			own_blocks_widen(in->unique, &b.read);
		memcpy(body, &b.read, size);
		await(in, readable(&b.read));
	} else if (in->nodeid == file.node && in->opcode == FUSE_WRITE && size == sizeof b.write + b.write.size && may_follow(&b.write)) {
		own_writes_written(in->nodeid, &b.write, body + sizeof b.write);
		own_writes_suspend();
		file.write.unique = in->unique, file.write.size = b.write.size;
	} else if (fuse_only_reads(in->opcode, b.flags)) {
		own_writes_suspend();
	} else {
		own_writes_forget();
	}
	return 0;
}

static void learn(uint64_t node, const struct fuse_attr *attr, int is_cacheable)
{
	file.node = is_cacheable ? node : 0; /* or it is shared with home */
	file.attr = *attr, file.is_written = 0;
	own_blocks_begin(attr->size);
}

static void take_attributes(unsigned char *body, int is_confirmed)
{
	struct fuse_attr_out out;
	memcpy(&out, body, sizeof out);
	int is_cacheable = out.attr_valid || out.attr_valid_nsec;
	if (!is_confirmed || !is_cacheable || out.attr.size != file.attr.size) {
		learn(file.node, &out.attr, is_cacheable);
		return;
	}
	out.attr.mtime = file.attr.mtime, out.attr.mtimensec = file.attr.mtimensec;
	file.attr = out.attr;
	memcpy(body, &(struct fuse_attr_out){.attr = file.attr}, sizeof out);
}

/* Take the reply that the file awaits. */
static void take(unsigned char *body, size_t size, int is_confirmed)
{
	struct fuse_entry_out entry;
	file.unique = 0;
	if (size != file.expected) {
		own_writes_forget();
	} else if (file.opcode == FUSE_GETATTR) {
		take_attributes(body, is_confirmed);
	} else if (file.opcode == FUSE_CREATE) {
		memcpy(&entry, body, sizeof entry);
		learn(entry.nodeid, &entry.attr, !entry.attr.size && (entry.attr_valid || entry.attr_valid_nsec));
	}
}

static void take_written(const unsigned char *body, size_t size)
{
	struct fuse_write_out out = {0};
	memcpy(&out, body, size < sizeof out ? size : sizeof out);
	file.write.unique = 0;
	if (out.size != file.write.size)
		own_writes_forget();
}

size_t own_writes_reply(uint64_t unique, unsigned char *message, size_t n, int is_confirmed)
{
	unsigned char *body = message + sizeof(struct fuse_out_header);
	size_t size = n - sizeof(struct fuse_out_header);
	int is_awaited = file.node && unique == file.unique;
	if (unique == file.write.unique)
		take_written(body, size);
	if (is_awaited)
		take(body, size, is_confirmed);
	else
		own_writes_suspend();
	n = sizeof(struct fuse_out_header) + own_blocks_narrow(unique, body, size, is_awaited && file.node);
	memcpy(message, &(uint32_t){n}, sizeof(uint32_t));
	return n;
}

void own_writes_written(uint64_t node, const struct fuse_write_in *w, const unsigned char *data)
{
	if (node != file.node)
		return;
	if (w->flags & O_APPEND || w->write_flags & FUSE_WRITE_LOCKOWNER) /* it has bypassed the pages */
		own_writes_forget();
	if (file.attr.size < w->offset + w->size)
		file.attr.size = w->offset + w->size;
	file.is_written = 1;
	if ((w->flags & O_ACCMODE) == O_RDWR && (is_current(node) || is_busy()))
		own_blocks_write(w->offset, data, w->size);
	else /* not worth the copy */
		own_blocks_skip(w->offset, w->size);
	file.written_at = now_ms();
}

int own_writes_answer(int device, const struct fuse_in_header *in)
{
	struct fuse_attr_out out = {.attr = file.attr};
	if (!is_current(in->nodeid))
		return 0;
	file.reads += file.reads < BUSY_READS;
	return fuse_reply(device, in->unique, 0, &out, sizeof out);
}

int own_writes_read(int device, const struct fuse_in_header *in, const struct fuse_read_in *r)
{
	return is_current(in->nodeid) && !r->read_flags && r->offset < file.attr.size && own_blocks_read(device, in->unique, r->offset, readable(r));
}
