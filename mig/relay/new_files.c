/* new_files: the attributes of files that the guest has just created, so that their times and mode can follow behind (behind.c). So
 * can a chown to the owner and group that they have, which compressors make for each file.
 *
 * The reply to a SETATTR must carry attributes. With a timeout of zero no program sees them, but the kernel takes the size and the number
 * of links from them. Those are known for a file that was created write-only, for as long as the relay has answered all its requests.
 */
#include "relay.h"
#include <linux/fuse.h>
#include <string.h>

enum { NEW_FILES = 16 };
enum { TIMES = FATTR_ATIME | FATTR_MTIME | FATTR_ATIME_NOW | FATTR_MTIME_NOW };
enum { HARMLESS = TIMES | FATTR_MODE | FATTR_UID | FATTR_GID | FATTR_KILL_SUIDGID };

static struct new_file {
	uint64_t node, handle;
	struct fuse_attr attr;
} files[NEW_FILES]; /* by node */

void new_file_created(const unsigned char *entry, uint64_t handle)
{
	struct fuse_entry_out out;
	memcpy(&out, entry, sizeof out);
	files[out.nodeid % NEW_FILES] = (struct new_file){out.nodeid, handle, out.attr};
}

void new_file_written(uint64_t node, uint64_t end)
{
	struct new_file *f = &files[node % NEW_FILES];
	if (f->node == node && f->attr.size < end)
		f->attr.size = end;
}

uint64_t new_file_set(uint64_t node, const struct fuse_setattr_in *set, struct fuse_attr_out *reply)
{
	struct new_file *f = &files[node % NEW_FILES];
	if (f->node != node || set->valid & ~HARMLESS || (set->valid & FATTR_MODE && set->mode & 07000))
		return 0;
	if ((set->valid & FATTR_UID && set->uid != f->attr.uid) || (set->valid & FATTR_GID && set->gid != f->attr.gid))
		return 0;
	if (set->valid & FATTR_MODE)
		f->attr.mode = (f->attr.mode & ~0777) | (set->mode & 0777);
	*reply = (struct fuse_attr_out){.attr = f->attr};
	return f->handle;
}

void new_files_forget(const struct fuse_in_header *in)
{
	switch (in->opcode) {
	case FUSE_UNLINK: case FUSE_RENAME: case FUSE_RENAME2: case FUSE_LINK: case FUSE_COPY_FILE_RANGE: /* the file is not in the header */
		for (int i = 0; i < NEW_FILES; i++)
			files[i].node = 0;
		break;
	default:
		if (files[in->nodeid % NEW_FILES].node == in->nodeid)
			files[in->nodeid % NEW_FILES].node = 0;
	}
}
