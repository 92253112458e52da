/* reopen: a guest that closes a file and opens it again at once gets the same handle, as with a batch oplock of SMB.
 *
 * Scripts append to a log line by line, or read one file in a loop. While the RELEASE is the last request in the queue (queue.c), home
 * still has the file open, and a repetition of the OPEN cancels both. Home marks the opens that allow this (LEASED without CACHEABLE;
 * mig/homefs/coherence/reopens.py). The right ends with the handle's delegation, and with any request for home that does not read.
 *
 * The same holds for a directory: rm -r opens each one to see whether it is empty, and again to read it. One that takes several reads
 * is opened at home again, which may let the kernel cache its names (mig/homefs/coherence/readdir_cache.py).
 */
#include "relay.h"
#include "behind.h"
#include "fuse.h"
#include <fcntl.h>
#include <string.h>

enum { WANTS_REOPEN = 4096 }; /* also in mig/homefs/protocol.py */

static struct {
	struct fuse_in_header in; /* nodeid 0: there is none */
	struct fuse_open_in open;
	struct fuse_open_out out;
	int is_granted;
} last;

void reopen_request(const struct fuse_in_header *in, unsigned char *message, int is_alone)
{
	struct fuse_read_in read = {0};
	int lists = in->opcode == FUSE_READDIR || in->opcode == FUSE_READDIRPLUS;
	if (lists && in->len >= sizeof *in + sizeof read)
		memcpy(&read, message + sizeof *in, sizeof read);
	if (in->opcode == FUSE_READ || (lists && !read.offset))
		return;
	last = (typeof(last)){0};
	int opens = in->opcode == FUSE_OPEN || in->opcode == FUSE_OPENDIR;
	if (!opens || !in->uid || !is_alone || in->len != sizeof *in + sizeof last.open || in->unique & PREFETCH_NUMBER)
		return;
	last.in = *in;
	memcpy(&last.open, message + sizeof *in, sizeof last.open);
	fuse_add_flag(message, WANTS_REOPEN);
}

void reopen_reply(uint64_t marked_unique, const unsigned char *body, size_t size)
{
	if (last.in.nodeid && marked_unique == (last.in.unique | LEASED) && size >= sizeof last.out) {
		memcpy(&last.out, body, sizeof last.out);
		last.is_granted = 1;
	}
}

int reopen_answer(int device, const struct fuse_in_header *in, const unsigned char *body, uint64_t closed)
{
	return last.is_granted && last.out.fh == closed && fuse_is_same(&last.in, (unsigned char *)&last.open, in, body) &&
	       fuse_reply(device, in->unique, 0, &last.out, sizeof last.out);
}
