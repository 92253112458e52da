/* carry: the fast path for pre-copy frames (mig/memory/frames.py), from a running process to the network and on into the page store. */
#include "pages.h"
#include <errno.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

enum { BATCH = 256 << 10, PIECES = 256, HEAD = 16, MOST = 1 << 20, WAIT_MS = 2 };
enum { STORE = 2, RAW = 0 };

struct range {
	uint64_t start, end;
};

struct head {
	uint64_t addr;
	uint32_t length;
	uint16_t process;
	uint8_t kind, codec;
};

_Static_assert(sizeof(struct head) == HEAD, "must match the wire format");

struct carried {
	uint64_t wire, bytes; /* bytes sent including headers; bytes of memory in them */
	uint32_t ranges;      /* number of ranges whose contents the store now has */
	int error;            /* errno of the connection */
};

static void note(struct range *there, struct carried *c, uint64_t start, uint64_t end)
{
	if (c->ranges && there[c->ranges - 1].end == start)
		there[c->ranges - 1].end = end;
	else
		there[c->ranges++] = (struct range){start, end};
}

/* Send the changed pages of one range that has been read into contents. */
static void send_range(struct direct *d, struct known *k, uint16_t process, struct range r, const unsigned char *contents, struct range *there,
		       struct carried *c)
{
	struct run runs[BATCH / PAGE];
	int n = look(k, process, r.start, contents, (r.end - r.start) / PAGE, 1, runs);
	for (int i = 0; i < n && !c->error; i++) {
		uint64_t from = (uint64_t)runs[i].from * PAGE, size = (uint64_t)runs[i].to * PAGE - from;
		if (runs[i].part == SEND) {
			struct head h = {r.start + from, size, process, STORE, RAW};
			c->error = direct_write(d, (unsigned char *)&h, sizeof h, 1);
			if (!c->error)
				c->error = direct_write(d, contents + from, size, 1);
			c->wire += sizeof h + size, c->bytes += size;
		}
		if (runs[i].part != ZERO)
			note(there, c, r.start + from, r.start + from + size);
	}
}

/* Send these ranges of a process to the page store, skipping pages that it already has, zero pages, and pages unmapped meanwhile. buffer
 * must hold BATCH bytes. there receives the ranges that the store now has; it needs one entry for each input range plus one for every
 * two pages. */
void carry(struct direct *d, struct known *k, int pid, uint16_t process, const struct range *ranges, uint32_t n, unsigned char *buffer,
	   struct range *there, struct carried *c)
{
	struct range rest = {0, 0};
	memset(c, 0, sizeof *c);
	while ((n || rest.start < rest.end) && !c->error) {
		struct iovec local = {buffer, 0}, remote[PIECES];
		size_t some = 0;
		while (some < PIECES && local.iov_len < BATCH && (n || rest.start < rest.end)) {
			if (rest.start == rest.end)
				rest = *ranges++, n--;
			size_t size = rest.end - rest.start < BATCH - local.iov_len ? rest.end - rest.start : BATCH - local.iov_len;
			remote[some++] = (struct iovec){(void *)rest.start, size};
			rest.start += size, local.iov_len += size;
		}
		ssize_t got = process_vm_readv(pid, &local, 1, remote, some, 0);
		size_t left = got > 0 ? got / PAGE * PAGE : 0, at = 0;
		for (size_t i = 0; i < some && left && !c->error; i++) {
			size_t size = remote[i].iov_len < left ? remote[i].iov_len : left;
			uint64_t start = (uint64_t)remote[i].iov_base;
			send_range(d, k, process, (struct range){start, start + size}, buffer + at, there, c);
			left -= size, at += size;
		}
	}
	if (!c->error)
		c->error = direct_write(d, NULL, 0, 0); /* only now, or each scattered page would be a packet of its own */
}

struct kept {
	uint64_t bytes; /* of memory that went into files */
	uint32_t have;  /* bytes of a partial frame in the buffer */
	int error;      /* errno of a file */
};

static int whole(int file, const unsigned char *data, size_t size, uint64_t at)
{
	while (size) {
		ssize_t n = pwrite(file, data, size, at);
		if (n < 0 && errno == EINTR)
			continue;
		if (n <= 0)
			return n ? errno : ENOSPC;
		data += n, at += n, size -= n;
	}
	return 0;
}

/* Write incoming uncompressed STORE frames to the page store's files, until about most bytes are written or another kind of frame
 * arrives, which is left in the buffer. files is indexed by process (-1: none). If window is not 0, each file covers 2^window bytes of
 * an address space, and the index is process << (47 - window) | window number. If known is not NULL, the pages' fingerprints are
 * recorded there. When the data runs out, wait up to WAIT_MS for more, at most waits times. Returns 1 at EOF. */
int keep_waiting(struct direct *d, unsigned char *buffer, const int *files, uint32_t n, int window, struct known *known, uint64_t most,
		 int waits, struct kept *k)
{
	k->bytes = 0, k->error = 0;
	while (k->bytes < most) {
		struct head h;
		size_t size = HEAD;
		uint64_t file = 0, at = 0;
		if (k->have >= HEAD) {
			memcpy(&h, buffer, sizeof h);
			if (h.kind != STORE || h.codec != RAW || !h.length || h.length > MOST || h.length % PAGE || h.addr % PAGE || (window && h.addr >> 47))
				return 0;
			file = window ? (uint64_t)h.process << (47 - window) | h.addr >> window : h.process;
			at = window ? h.addr & ((1ull << window) - 1) : h.addr;
			if (file >= n || files[file] < 0 || (window && at + h.length > 1ull << window))
				return 0;
			size += h.length;
		}
		if (k->have < size) {
			long got = direct_read(d, buffer + k->have, size - k->have, 0, 0);
			if (got < 0 && waits-- > 0)
				got = direct_read(d, buffer + k->have, size - k->have, WAIT_MS, 0);
			if (got <= 0)
				return !got;
			k->have += got;
		}
		if (k->have == size && size > HEAD) {
			struct run runs[MOST / PAGE];
			if ((k->error = whole(files[file], buffer + HEAD, h.length, at)))
				return 0;
			if (known)
				look(known, h.process, h.addr, buffer + HEAD, h.length / PAGE, 1, runs);
			k->bytes += h.length, k->have = 0;
		}
	}
	return 0;
}

/* Only older agents call this, which load this library after an upgrade. */
int keep(struct direct *d, unsigned char *buffer, const int *files, uint32_t n, int window, struct known *known, uint64_t most, struct kept *k)
{
	return keep_waiting(d, buffer, files, n, window, known, most, 0, k);
}

/* Stores value in the word of 4 or 8 bytes if that equals expected, and returns what the word held.
 * Python has no atomic operations, and mig/semaphores/home.py needs one. */
uint64_t compare_and_swap(void *word, int size, uint64_t expected, uint64_t value)
{
	if (size == 4)
		return __sync_val_compare_and_swap((uint32_t *)word, (uint32_t)expected, (uint32_t)value);
	return __sync_val_compare_and_swap((uint64_t *)word, expected, value);
}
