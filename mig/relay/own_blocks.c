/* own_blocks: the blocks that a guest is writing in the file of own_writes.c, from which the relay answers its READs.
 *
 * A write does not make a partly written page readable in the kernel, and stdio reads the page at the target of each fseek. So a linker
 * would wait for home hundreds of times for each MiB. A block beyond the file's end is known to be zero when it is first written. Any other
 * is fetched with the first READ in it after a write. The blocks are valid as long as own_writes.c lets the kernel keep its pages.
 */
#include "relay.h"
#include "fuse.h"
#include <linux/fuse.h>
#include <string.h>

enum { BLOCK = 32 << 10, BLOCKS = 64, MAX_FETCH = 4 * BLOCK };
enum state { UNUSED, WRITTEN, LOADED };

static struct block {
	uint64_t number;
	enum state state;
} blocks[BLOCKS]; /* by number */
static unsigned char data[BLOCKS * BLOCK];
static uint64_t zero_from; /* the blocks from this number on are zero, unless they are loaded */

/* The READ that was widened to whole blocks. It outlasts them, because its reply must be cut. */
static struct {
	uint64_t unique, first, end; /* end: the number after its last block */
	uint32_t skip, size;         /* what the kernel has asked for */
	int is_void;                 /* its reply may lack a write */
} fetch;

/* The one write that was made during that READ, which was the kernel's read-ahead. Home may execute them in either order. */
static struct {
	uint64_t offset;
	size_t size;
	unsigned char data[BLOCK];
} patch;

static uint64_t blocks_for(uint64_t bytes)
{
	return (bytes + BLOCK - 1) / BLOCK;
}

static unsigned char *data_at(uint64_t offset)
{
	return data + offset % sizeof data;
}

static enum state state_of(uint64_t number)
{
	return blocks[number % BLOCKS].number == number ? blocks[number % BLOCKS].state : UNUSED;
}

static void set_state(uint64_t number, enum state state)
{
	struct block *b = &blocks[number % BLOCKS];
	if (b->state != UNUSED && b->number != number && b->number >= zero_from)
		zero_from = b->number + 1;
	*b = (struct block){number, state};
}

/* Return whether the contents of a block are known. */
static int is_loaded(uint64_t number)
{
	if (state_of(number) == UNUSED && number >= zero_from) {
		set_state(number, LOADED);
		memset(data_at(number * BLOCK), 0, BLOCK);
	}
	return state_of(number) == LOADED;
}

void own_blocks_begin(uint64_t size)
{
	memset(blocks, 0, sizeof blocks);
	zero_from = blocks_for(size), fetch.is_void = 1;
}

void own_blocks_write(uint64_t offset, const unsigned char *from, size_t size)
{
	fetch.is_void |= patch.size || size > sizeof patch.data;
	if (fetch.unique && !fetch.is_void)
		memcpy(patch.data, from, patch.size = size), patch.offset = offset;
	for (size_t n; size; offset += n, from += n, size -= n) {
		n = BLOCK - offset % BLOCK < size ? BLOCK - offset % BLOCK : size;
		if (is_loaded(offset / BLOCK))
			memcpy(data_at(offset), from, n);
		else
			set_state(offset / BLOCK, WRITTEN);
	}
}

void own_blocks_skip(uint64_t offset, size_t size)
{
	fetch.is_void = 1;
	for (uint64_t number = offset / BLOCK; number < blocks_for(offset + size); number++)
		if (state_of(number) == LOADED)
			blocks[number % BLOCKS].state = WRITTEN;
	if (zero_from < blocks_for(offset + size))
		zero_from = blocks_for(offset + size);
}

int own_blocks_read(int device, uint64_t unique, uint64_t offset, size_t size)
{
	if (size > sizeof data - offset % sizeof data)
		return 0;
	for (uint64_t number = offset / BLOCK; number < blocks_for(offset + size); number++)
		if (!is_loaded(number))
			return 0;
	return fuse_reply(device, unique, 0, data_at(offset), size);
}

void own_blocks_widen(uint64_t unique, struct fuse_read_in *r)
{
	uint64_t first = r->offset / BLOCK, end = blocks_for(r->offset + r->size);
	if (fetch.unique || state_of(first) == UNUSED || (end - first) * BLOCK > MAX_FETCH)
		return;
	fetch = (typeof(fetch)){unique, first, end, r->offset % BLOCK, r->size, 0}, patch.size = 0;
	r->offset = first * BLOCK, r->size = (end - first) * BLOCK;
}

static void load(const unsigned char *from, size_t size)
{
	for (size_t at = 0; at < (fetch.end - fetch.first) * BLOCK && at < size; at += BLOCK) {
		size_t n = size - at < BLOCK ? size - at : BLOCK;
		set_state(fetch.first + at / BLOCK, LOADED);
		memset(mempcpy(data_at(fetch.first * BLOCK + at), from + at, n), 0, BLOCK - n);
	}
	own_blocks_write(patch.offset, patch.data, patch.size);
}

size_t own_blocks_narrow(uint64_t unique, unsigned char *body, size_t size, int is_current)
{
	if (unique != fetch.unique)
		return size;
	fetch.unique = 0;
	if (is_current && !fetch.is_void)
		load(body, size);
	if (size <= fetch.skip)
		return 0;
	size = size - fetch.skip < fetch.size ? size - fetch.skip : fetch.size;
	memmove(body, body + fetch.skip, size);
	return size;
}
