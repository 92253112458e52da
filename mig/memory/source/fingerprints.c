/* fingerprints: keyed hashes of memory pages, which show whether a destination's page store has a page's current contents.
 *
 * A fingerprint is 128 bits under a secret random key: two different pages collide with a probability of 2^-95, whoever wrote them. The
 * first step computes three sums of products of adjacent words, each word added to a part of the key, with the key shifted by another 16
 * bytes for each sum. One sum alone misses a change with a probability of 2^-32. The second step reduces these 192 bits to 128, as the
 * upper halves of two sums of products modulo 2^128.
 */
#include "../pages.h"
#include <immintrin.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>

enum { SUMS = 3, WORDS = PAGE / sizeof(__m128i), BLOCK = 512 };

struct print {
	uint64_t half[2]; /* both 0: none */
};

struct block {
	uint64_t name; /* process and number */
	struct print *prints;
};

struct known {
	__m128i words[WORDS + SUMS - 1]; /* the key: these and the next ones */
	unsigned __int128 last[2][SUMS + 1];
	size_t used, room; /* of the table, which is never more than half full; its size is a power of 2 */
	struct block *table;
};

void known_free(struct known *k)
{
	if (!k)
		return;
	for (size_t i = 0; i < k->room; i++)
		free(k->table[i].prints);
	free(k->table);
	free(k);
}

/* Return the address of the hash key, and store its size. */
void *known_key(struct known *k, size_t *size)
{
	*size = sizeof k->words + sizeof k->last;
	return k;
}

struct known *known_new(void)
{
	struct known *k = aligned_alloc(64, (sizeof *k + 63) / 64 * 64);
	if (!k)
		return NULL;
	memset(k, 0, sizeof *k);
	for (size_t at = 0, size = sizeof k->words + sizeof k->last; at < size;) {
		ssize_t n = getrandom((char *)k + at, size - at, 0);
		at += n > 0 ? n : 0;
	}
	k->room = 1024;
	k->table = calloc(k->room, sizeof *k->table);
	if (!k->table) {
		free(k);
		return NULL;
	}
	return k;
}

static struct block *place(struct block *table, size_t room, uint64_t name)
{
	size_t i = name * 0x9e3779b97f4a7c15 >> 20;
	while (table[i &= room - 1].prints && table[i].name != name)
		i++;
	return table + i;
}

/* Return the fingerprints of one block, creating it if make is set. Returns NULL if it is absent or out of memory. */
static struct print *prints(struct known *k, uint64_t name, int make)
{
	struct block *b = place(k->table, k->room, name);
	if (b->prints || !make)
		return b->prints;
	if (2 * k->used >= k->room) {
		struct block *table = calloc(2 * k->room, sizeof *table);
		if (!table)
			return NULL;
		for (size_t i = 0; i < k->room; i++)
			if (k->table[i].prints)
				*place(table, 2 * k->room, k->table[i].name) = k->table[i];
		free(k->table);
		k->table = table, k->room *= 2;
		b = place(table, k->room, name);
	}
	b->name = name;
	b->prints = calloc(BLOCK, sizeof *b->prints);
	k->used += b->prints != NULL;
	return b->prints;
}

/* The fingerprints of 512 pages, the first of which is 512 times number; NULL: there are none, or, with make, no memory. */
void *known_block(struct known *k, uint16_t process, uint64_t number, int make)
{
	return prints(k, (uint64_t)process << 48 | number, make);
}

/* The names of all such blocks: process << 48 | number; returns how many there are. */
size_t known_names(const struct known *k, uint64_t *names, size_t room)
{
	size_t n = 0;
	for (size_t i = 0; i < k->room; i++)
		if (k->table[i].prints && n++ < room)
			names[n - 1] = k->table[i].name;
	return n;
}

static struct print *print_of(struct known *k, uint16_t process, uint64_t page, int make)
{
	struct print *p = known_block(k, process, page / BLOCK, make);
	return p ? p + page % BLOCK : NULL;
}

/* Compute the three sums of the first step. The order in which the lanes are added does not matter. */
static void add_up(const struct known *k, const unsigned char *page, uint64_t total[SUMS])
{
	__m128i sums[SUMS] = {0};
	for (size_t i = 0; i < WORDS; i++) {
		__m128i here = _mm_loadu_si128((const __m128i *)page + i);
#pragma GCC unroll 3 /* or -O2 keeps the sums in memory */
		for (int s = 0; s < SUMS; s++) {
			__m128i x = _mm_add_epi32(here, _mm_load_si128(k->words + i + s));
			sums[s] = _mm_add_epi64(sums[s], _mm_mul_epu32(x, _mm_srli_epi64(x, 32)));
		}
	}
	for (int s = 0; s < SUMS; s++) {
		uint64_t lanes[2];
		_mm_storeu_si128((__m128i *)lanes, sums[s]);
		total[s] = lanes[0] + lanes[1];
	}
}

/* The AVX2 version of add_up. */
__attribute__((target("avx2"))) static void add_up_avx2(const struct known *k, const unsigned char *page, uint64_t total[SUMS])
{
	__m256i sums[SUMS] = {0};
	for (size_t i = 0; i < WORDS; i += 2) {
		__m256i here = _mm256_loadu_si256((const __m256i *)(page + i * sizeof(__m128i)));
#pragma GCC unroll 3
		for (int s = 0; s < SUMS; s++) {
			__m256i x = _mm256_add_epi32(here, _mm256_loadu_si256((const __m256i *)(k->words + i + s)));
			sums[s] = _mm256_add_epi64(sums[s], _mm256_mul_epu32(x, _mm256_srli_epi64(x, 32)));
		}
	}
	for (int s = 0; s < SUMS; s++) {
		uint64_t lanes[4];
		_mm256_storeu_si256((__m256i *)lanes, sums[s]);
		total[s] = lanes[0] + lanes[1] + lanes[2] + lanes[3];
	}
}

static struct print fingerprint(const struct known *k, const unsigned char *page)
{
	uint64_t total[SUMS];
	struct print p;

	(__builtin_cpu_supports("avx2") ? add_up_avx2 : add_up)(k, page, total);
	for (int h = 0; h < 2; h++) {
		unsigned __int128 sum = k->last[h][SUMS];
		for (int s = 0; s < SUMS; s++)
			sum += k->last[h][s] * total[s];
		p.half[h] = sum >> 64;
	}
	p.half[1] |= 1;
	return p;
}

static int is_zero(const unsigned char *page)
{
	return !page[0] && !memcmp(page, page + 1, PAGE - 1);
}

static int equal(const struct print *a, const struct print *b)
{
	return a->half[0] == b->half[0] && a->half[1] == b->half[1];
}

int look(struct known *k, uint16_t process, uint64_t addr, const unsigned char *contents, uint32_t pages, int keep, struct run *runs)
{
	int n = 0;
	for (uint32_t i = 0; i < pages; i++, contents += PAGE) {
		uint32_t part = ZERO;
		if (!is_zero(contents)) {
			struct print now = fingerprint(k, contents), *sent = print_of(k, process, addr / PAGE + i, keep);
			part = sent && equal(&now, sent) ? SAME : SEND;
			if (keep && sent)
				*sent = now; /* if the table is out of memory, the page is simply sent again */
		}
		if (n && runs[n - 1].part == part)
			runs[n - 1].to++;
		else
			runs[n++] = (struct run){part, i, i + 1};
	}
	return n;
}

/* Store one answer for each page: 1 if the page store has its current contents, 0 if it has others, 2 if it has none. */
void compare(struct known *k, uint16_t process, uint64_t addr, const unsigned char *contents, uint32_t pages, unsigned char *answers)
{
	for (uint32_t i = 0; i < pages; i++) {
		const struct print *sent = print_of(k, process, addr / PAGE + i, 0);
		answers[i] = 2;
		if (sent && sent->half[1]) {
			struct print now = fingerprint(k, contents + (size_t)i * PAGE);
			answers[i] = equal(&now, sent);
		}
	}
}
