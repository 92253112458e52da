/* Declarations shared by the parts of pages.so. */
#ifndef PAGES_H
#define PAGES_H
#define _GNU_SOURCE
#include <stddef.h>
#include <stdint.h>

enum { PAGE = 4096 };
enum { SEND = 1, SAME, ZERO };

struct run {
	uint32_t part, from, to; /* pages */
};

struct known;
struct direct;

/* Classify pages as SEND, SAME or ZERO, and return the number of runs (at most one for each page). With keep, record the fingerprints of
 * the pages to send, because they go into the page store. */
int look(struct known *k, uint16_t process, uint64_t addr, const unsigned char *contents, uint32_t pages, int keep, struct run *runs);

int direct_write(struct direct *d, const unsigned char *data, size_t size, int more);
long direct_read(struct direct *d, unsigned char *to, size_t size, int ms, int peek);
#endif
