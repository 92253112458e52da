/* fuse: FUSE messages in the host's relay, and the requests to which home's file server always gives the same error.
 *
 * The kernel asks for security.capability before the first write to a file and after each refresh of its attributes, and isatty(3) sends
 * a terminal ioctl for each file that Python opens. Neither reply can be cached, and each would cost a round trip.
 */
#include "relay.h"
#include "fuse.h"
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <linux/ioctl.h>
#include <string.h>
#include <sys/uio.h>

static int write_reply(int device, const struct reply *r)
{
	struct fuse_out_header out = {sizeof out + r->size, -(uint32_t)r->error, r->unique};
	release_order_reply(&out);
	return writev(device, (struct iovec[]){{&out, sizeof out}, {r->body, r->size}}, 2) == (ssize_t)out.len;
}

int fuse_reply(int device, uint64_t unique, int error, void *body, size_t size)
{
	struct reply r = {unique, error, body, size};
	struct conn *c = all;
	while (c && (c->fuse != FUSE || c->plain != device))
		c = c->next;
	return (!c || statx_reply(c, &r, 0)) && write_reply(device, &r);
}

int fuse_forward_reply(struct conn *c, unsigned char *message, size_t n)
{
	struct fuse_out_header out;
	memcpy(&out, message, sizeof out);
	struct reply r = {out.unique, -(uint32_t)out.error, message + sizeof out, n - sizeof out};
	statx_reply(c, &r, 1);
	return write_reply(c->plain, &r);
}

void fuse_add_flag(unsigned char *request, uint16_t flag)
{
	uint16_t flags;
	unsigned char *at = request + sizeof(struct fuse_in_header) - sizeof flags;
	memcpy(&flags, at, sizeof flags);
	flags |= flag;
	memcpy(at, &flags, sizeof flags);
}

int fuse_is_quick(uint32_t opcode, uint32_t flags)
{
	switch (opcode) {
	case FUSE_LOOKUP: case FUSE_GETATTR: case FUSE_UNLINK: case FUSE_RMDIR: case FUSE_MKDIR: case FUSE_RENAME: case FUSE_LINK:
	case FUSE_OPENDIR: case FUSE_READDIR: case FUSE_READDIRPLUS: case FUSE_FORGET: case FUSE_BATCH_FORGET:
		return 1;
	case FUSE_SETATTR:
		return !(flags & FATTR_SIZE);
	case FUSE_CREATE:
		return !!(flags & O_EXCL); /* the file is new, so no other guest has it */
	}
	return 0;
}

int fuse_only_reads(uint32_t opcode, uint32_t flags)
{
	switch (opcode) {
	case FUSE_LOOKUP: case FUSE_GETATTR: case FUSE_ACCESS: case FUSE_READLINK: case FUSE_READ: case FUSE_FLUSH: case FUSE_RELEASE:
	case FUSE_OPENDIR: case FUSE_READDIR: case FUSE_READDIRPLUS: case FUSE_RELEASEDIR: case FUSE_FORGET: case FUSE_BATCH_FORGET:
	case FUSE_GETXATTR: case FUSE_LISTXATTR: case FUSE_STATFS: case FUSE_LSEEK:
		return 1;
	case FUSE_OPEN:
		return !(flags & (O_ACCMODE | O_TRUNC));
	}
	return 0;
}

int fuse_takes_name(uint32_t opcode)
{
	return opcode == FUSE_UNLINK || opcode == FUSE_RENAME || opcode == FUSE_RENAME2;
}

int fuse_returns_entries(uint32_t opcode)
{
	switch (opcode) {
	case FUSE_LOOKUP: case FUSE_CREATE: case FUSE_MKDIR: case FUSE_MKNOD: case FUSE_SYMLINK: case FUSE_LINK: case FUSE_READDIRPLUS:
		return 1;
	}
	return 0;
}

int fuse_shorten(uint64_t *seconds, uint32_t *nanoseconds, long ms)
{
	long left = (long)(uint16_t)*seconds * 1000 + *nanoseconds / 1000000 - ms;
	left = left > 0 ? left : 0;
	*seconds = left / 1000, *nanoseconds = left % 1000 * 1000000;
	return left > 0;
}

uint32_t fuse_hash(const struct fuse_in_header *in, const unsigned char *body)
{
	uint64_t hash = in->nodeid * 0x9e3779b97f4a7c15;
	for (size_t i = 0; i < in->len - sizeof *in; i++)
		hash = (hash ^ body[i]) * 0x100000001b3;
	return hash ^ hash >> 32;
}

int fuse_is_same(const struct fuse_in_header *a, const unsigned char *a_body, const struct fuse_in_header *b, const unsigned char *b_body)
{
	return a->opcode == b->opcode && a->nodeid == b->nodeid && a->uid == b->uid && a->gid == b->gid && a->len == b->len &&
	       !memcmp(a_body, b_body, a->len - sizeof *a);
}

/* Return the errno with which the request always fails, or 0. */
static int constant_error(uint32_t opcode, const unsigned char *body, size_t n)
{
	static const char capability[] = "security.capability";
	struct fuse_ioctl_in in;
	if (opcode == FUSE_GETXATTR && n == sizeof(struct fuse_getxattr_in) + sizeof capability)
		return memcmp(body + sizeof(struct fuse_getxattr_in), capability, sizeof capability) ? 0 : ENODATA;
	if (opcode != FUSE_IOCTL || n < sizeof in)
		return 0;
	memcpy(&in, body, sizeof in);
	return _IOC_TYPE(in.cmd) == 'T' ? ENOTTY : 0;
}

int fuse_answer_locally(int device, const unsigned char *request, size_t n)
{
	struct fuse_in_header in;
	if (n < sizeof in)
		return 0;
	memcpy(&in, request, sizeof in);
	int error = constant_error(in.opcode, request + sizeof in, n - sizeof in);
	return error && fuse_reply(device, in.unique, error, NULL, 0);
}
