/* listing: the names that a directory may have, by which the relay's cache knows that any other is missing (cache.c).
 *
 * A name is kept as a key of two hashes. The upper one ignores case, because a directory may; it decides whether a name may exist. The
 * lower one tells "a" from "A" when one of them is removed.
 */
#include "relay.h"
#include <stdlib.h>
#include <string.h>

enum { MAX_LISTED = 8192 }; /* also in mig/homefs/protocol.py */

uint64_t listing_key(const unsigned char *name, size_t room)
{
	uint64_t folded = 0xcbf29ce484222325, exact = folded;
	for (size_t i = 0; i < room; i++) {
		if (!name[i])
			return i ? (folded ^ folded << 32) >> 32 << 32 | (uint32_t)(exact ^ exact >> 32) | 1 : 0;
		if (name[i] > 127) /* it may fold to any other name */
			break;
		folded = (folded ^ (name[i] >= 'A' && name[i] <= 'Z' ? name[i] + 'a' - 'A' : name[i])) * 0x100000001b3;
		exact = (exact ^ name[i]) * 0x9e3779b97f4a7c15;
	}
	return 0;
}

/* Return the index of the first key that is not below key. */
static uint32_t position(const struct listing *l, uint64_t key)
{
	uint32_t low = 0, high = l->count;
	while (low < high) {
		uint32_t middle = (low + high) / 2;
		if (l->keys[middle] < key)
			low = middle + 1;
		else
			high = middle;
	}
	return low;
}

int listing_lacks(const struct listing *l, uint64_t key)
{
	uint32_t at = position(l, key >> 32 << 32);
	return key && (at == l->count || l->keys[at] >> 32 != key >> 32);
}

void listing_clear(struct listing *l)
{
	free(l->keys);
	*l = (struct listing){0};
}

void listing_add(struct listing *l, uint64_t key)
{
	uint32_t at = position(l, key);
	if (!key || l->count == MAX_LISTED) {
		listing_clear(l);
		return;
	}
	if (at < l->count && l->keys[at] == key)
		return;
	if (l->count == l->room) {
		uint64_t *keys = realloc(l->keys, (l->room = l->room ? 2 * l->room : 16) * sizeof *keys);
		if (!keys) {
			listing_clear(l);
			return;
		}
		l->keys = keys;
	}
	memmove(l->keys + at + 1, l->keys + at, (l->count++ - at) * sizeof *l->keys);
	l->keys[at] = key;
}

void listing_remove(struct listing *l, uint64_t key)
{
	uint32_t at = position(l, key);
	if (at < l->count && l->keys[at] == key)
		memmove(l->keys + at, l->keys + at + 1, (--l->count - at) * sizeof *l->keys);
}

void listing_add_all(struct listing *l, const unsigned char *names, size_t size)
{
	for (size_t at = 0; at < size && l->node; at += strnlen((const char *)names + at, size - at) + 1)
		listing_add(l, listing_key(names + at, size - at));
}
