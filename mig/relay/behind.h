/* Declarations shared by the two parts of write-behind: behind.c and record_locks.c. */
#ifndef BEHIND_H
#define BEHIND_H
#include <linux/fuse.h>
#include <stdint.h>

/* A handle or a lock owner, and the state of the mount when its delegation was requested. */
struct delegation {
	uint64_t node, handle, owner;
	uint32_t uid, gid, generation, epoch;
	int is_writable;
};

/* behind.c */
int behind_is_valid(const struct delegation *d); /* whether nothing has revoked it */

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
