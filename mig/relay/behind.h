/* Declarations shared by behind.c and its parts, record_locks.c and file_readahead.c. */
#ifndef BEHIND_H
#define BEHIND_H
#include <linux/fuse.h>
#include <stdint.h>

/* These are also in mig/homefs/protocol.py. */
enum { IS_ANSWERED = 8 };           /* see fuse_add_flag */
#define HAS_ATTRIBUTES (1ULL << 59) /* in the unique number of a reply */

/* A handle or a lock owner, and the state of the mount when its delegation was requested. */
struct delegation {
	uint64_t node, handle, owner;
	uint32_t uid, gid, generation, epoch;
	int is_writable;
};

/* behind.c */
int behind_is_valid(const struct delegation *d); /* whether nothing has revoked it */
void behind_queue(struct conn *c, const void *request, size_t n); /* one without a reply, for which nothing needs to wait */

/* file_readahead.c; epoch: changes when all that was executed ahead is revoked */
struct answer;
void file_readahead_ask(const struct cache *k, const struct fuse_in_header *in, uint32_t epoch); /* its reply may bring answers */
void file_readahead_change(const struct fuse_in_header *in, uint64_t first); /* a request may change something; first: of its body */
struct answer *file_readahead_take(const struct cache *k, const struct fuse_in_header *in, const unsigned char *body, uint32_t epoch);
void file_readahead_deliver(struct conn *c, struct answer *a, uint64_t unique); /* reply with one that was taken, and free it */
long file_readahead_due(uint32_t epoch);                    /* when one expires, as now_ms; 0: there is none */
void file_readahead_expire(struct conn *c, uint32_t epoch); /* queue the requests that undo the expired ones */

/* record_locks.c */
int locks_request(const struct delegation *wanted, const struct fuse_lk_in *lock, uint64_t unique); /* whether to ask for the delegation */
int locks_reply(uint64_t unique, int is_delegated);            /* whether that request has asked for it */
int locks_cover(uint64_t node, const struct fuse_lk_in *lock); /* whether the request may be answered without home */
void locks_contest(uint64_t node);                             /* stop using the node's delegation; home ends it when it sees the reason */
void locks_expire(void);                                       /* stop using a delegation that is revoked or too old */
long locks_held_until(void);                                   /* as now_ms; 0: no delegation is in use */
int locks_must_return(void);                                   /* whether home has yet to learn that the delegation has ended */
uint64_t locks_return(void);                                   /* forget it; returns the unique number of the request that obtained it */
#endif
