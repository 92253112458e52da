/* FUSE messages in the host's relay (fuse.c). */
#ifndef RELAY_FUSE_H
#define RELAY_FUSE_H
#include <stddef.h>
#include <stdint.h>

/* Answer the request of length n on the device, if its reply does not depend on home. Returns 0 if it must be forwarded. */
int fuse_answer_locally(int device, const unsigned char *request, size_t n);

/* Write a reply to the device, perhaps changing body. Returns 0 if the request must be forwarded instead: it needs a birth time, or the
 * device refuses the reply, as it will home's. */
int fuse_reply(int device, uint64_t unique, int error, void *body, size_t size);

/* Write home's reply to the device. Returns 0 and sets errno if that refuses it. */
struct conn;
int fuse_forward_reply(struct conn *c, unsigned char *message, size_t n);

/* Set a flag for home in the last two bytes of a request's header. These and others are also in mig/homefs/protocol.py. */
enum { HAS_CACHE = 1, WOULD_CACHE = 2, IS_PREFETCH = 64 };
void fuse_add_flag(unsigned char *request, uint16_t flag);

/* Return whether home executes a request without waiting for a disk or another guest. flags: the first word of its body. */
int fuse_is_quick(uint32_t opcode, uint32_t flags);

/* Return whether a request changes no name, contents or attributes other than the atime. flags: as above. */
int fuse_only_reads(uint32_t opcode, uint32_t flags);

/* Return whether a request may take a name from a regular file, whose node it does not tell. */
int fuse_takes_name(uint32_t opcode);

/* Return whether the reply to a request begins with a struct fuse_entry_out, or is a list of them. */
int fuse_returns_entries(uint32_t opcode);

/* Subtract from a timeout, down to zero. Returns 0 if nothing is left. */
int fuse_shorten(uint64_t *seconds, uint32_t *nanoseconds, long ms);

/* Hash or compare requests, apart from their unique numbers and processes. */
struct fuse_in_header;
uint32_t fuse_hash(const struct fuse_in_header *in, const unsigned char *body);
int fuse_is_same(const struct fuse_in_header *a, const unsigned char *a_body, const struct fuse_in_header *b, const unsigned char *b_body);
#endif
