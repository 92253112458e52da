/* Declarations shared by behind.c and its parts. */
#ifndef BEHIND_H
#define BEHIND_H
#include <linux/fuse.h>
#include <stdint.h>

/* These are also in mig/homefs/protocol.py. */
enum { IS_ANSWERED = 8 };           /* see fuse_add_flag */
#define HAS_ATTRIBUTES (1ULL << 59) /* in the unique number of a reply */
#define SYNC_NUMBER (1ULL << 60)    /* in the unique number of a SYNC, followed by the count that it confirms */
enum { WINDOW = 1 << 20 };          /* the most disk space that unconfirmed writes may need */
enum { WIDE_WINDOW = 4 << 20 };     /* likewise for a bulk writer (bulk_writes.c) */
enum { MAX_WRITE = 1 << 20 };       /* the most data in one WRITE */
enum { USUAL_WRITE = 256 << 10 };   /* a larger one needs the wide window, and is not copied into an empty queue */

enum { PARTIAL_BLOCKS = 8192 }; /* the disk space that a write may need beyond its size */

/* A handle or a lock owner, and the state of the mount when its delegation was requested. */
struct delegation {
	uint64_t node, handle, owner;
	uint32_t uid, gid, generation, epoch;
	int is_writable;
	long wide_until; /* as now_ms: its writes may use the WIDE_WINDOW */
};

/* A request that awaits its reply. */
struct request {
	struct request *next;
	struct conn *conn;
	uint64_t unique, confirms;
	uint32_t opcode, invalidations;
	struct delegation wanted;
	int only_reads;
};

/* behind.c */
int behind_is_valid(const struct delegation *d); /* whether nothing has revoked it */
int behind_send_read(struct conn *c, const void *request, size_t n); /* a READ of the relay's own; 0: not now, because of other requests */

/* outstanding.c */
extern struct request *requests;
int home_is_busy(const struct conn *c);              /* whether it may be working on a request, of the connection c or else of any */
int home_holds_up_writes(const struct cache *mount); /* likewise, apart from the READs of leased files */
int behind_may_change(uint64_t node);                /* whether home may be executing a request that changes the node */

/* queue.c; message: a whole request that the relay has answered; cost: what it adds to the promises, 0 if nothing needs to wait for it */
int queue_start(void); /* 0: no memory, or it has been started before */
int queue_stop(void);  /* returns whether writes were unconfirmed */
unsigned char *queue_append(struct conn *c, const void *data, size_t n);        /* returns the copy */
unsigned char *queue_append_lazily(struct conn *c, const void *data, size_t n); /* it can wait for the next request, which saves wake-ups */
void queue_append_header(struct conn *c, uint32_t opcode, uint64_t unique);     /* a request without a body */
size_t queue_size(void);
int queue_is_due(void);
long queue_due_at(void);        /* as now_ms, unless the queue is empty */
void queue_send(void);          /* make it due; the reply to its last request confirms the promises */
void queue_flush(void);         /* make it due, and have home confirm all promises */
void queue_flush_if_full(void); /* when half a window is queued or promised */
size_t queue_take(unsigned char *to, size_t room); /* returns the length; the last message may be incomplete */
void queue_release_sender(void); /* let the mount's other connections read requests again, if nothing is queued or unconfirmed */
uint64_t queue_promised(void);   /* the count for queue_confirm that covers the promises so far */
uint64_t queue_unconfirmed(void);
unsigned char *queue_promise(struct conn *c, const unsigned char *message, size_t cost);
void queue_promise_write(struct conn *c, const unsigned char *message, const struct fuse_write_in *w); /* it must not be lost with the mount */
void queue_promise_setattr(struct conn *c, const unsigned char *message, uint64_t node, const struct fuse_setattr_in *set); /* likewise */
void queue_promise_sent(struct conn *c, unsigned char *message, size_t cost); /* likewise, but the queue is empty and the caller sends it */
void queue_promise_close(struct conn *c, const unsigned char *message, size_t cost, uint64_t handle);  /* a RELEASE that may be cancelled */
uint64_t queue_last_close(void); /* the handle of that, while it is last in the queue; else 0 */
void queue_cancel_close(void);
void queue_confirm(uint64_t count);
void queue_notify(int fd, int for_all); /* close fd when the writes so far, or all promises, are confirmed */

/* bulk_writes.c */
int bulk_may_promise(const struct delegation *d, const struct fuse_write_in *w); /* whether the window has room for it */
int bulk_request(uint64_t unique, const struct fuse_write_in *w); /* it goes to home; returns whether to ask for the wide window */
long bulk_reply(uint64_t unique, int is_granted);                 /* returns the delegation's wide_until */

/* file_readahead.c; epoch: changes when all that was executed ahead is revoked */
struct answer;
void file_readahead_ask(const struct cache *k, const struct fuse_in_header *in, uint32_t epoch); /* its reply may bring answers */
void file_readahead_change(const struct fuse_in_header *in, const unsigned char *body, uint64_t first); /* it may change something */
struct answer *file_readahead_take(const struct cache *k, const struct fuse_in_header *in, const unsigned char *body, uint32_t epoch);
void file_readahead_deliver(struct conn *c, struct answer *a, uint64_t unique); /* reply with one that was taken, and free it */
long file_readahead_due(uint32_t epoch);                    /* when one expires, as now_ms; 0: there is none */
void file_readahead_expire(struct conn *c, uint32_t epoch); /* queue the requests that undo the expired ones */

/* reopen.c */
void reopen_request(const struct fuse_in_header *in, unsigned char *message, int is_alone); /* it goes to home; is_alone: no other waits */
void reopen_reply(uint64_t marked_unique, const unsigned char *body, size_t size);          /* to a delegated OPEN */
int reopen_answer(int device, const struct fuse_in_header *in, const unsigned char *body, uint64_t closed); /* with that handle, if possible */

/* idle_handles.c */
int idle_handles_request(const struct fuse_in_header *in, unsigned char *message); /* it goes to home; returns whether it asks for the mark */
void idle_handles_reply(uint64_t unique, int is_granted, const unsigned char *body, size_t size); /* to any OPEN */
int idle_handles_release(int device, const struct fuse_in_header *in, const unsigned char *message, uint64_t handle); /* 0: home must have it */
int idle_handles_open(int device, const struct fuse_in_header *in, const unsigned char *body); /* answer with an idle handle, if possible */
void idle_handles_revoke(uint64_t node);  /* 0: of all nodes */
long idle_handles_due(void);              /* when one expires, as now_ms; 0: there is none */
void idle_handles_expire(struct conn *c); /* queue the RELEASEs of the expired ones */

/* sequential_reads.c */
int sequential_reads_answer(struct conn *c, const struct fuse_in_header *in, const struct fuse_read_in *r, unsigned char *message); /* 0: home must */
int sequential_reads_reply(const struct fuse_out_header *out, const unsigned char *body, size_t size); /* to any request; 1: it was a chunk */
int sequential_reads_are_leased(const struct cache *k, uint64_t node, uint64_t handle); /* whether a READ is as quick as a chunk */
int sequential_reads_are_in_flight(void);
void sequential_reads_close(uint64_t node, uint64_t handle);
void sequential_reads_stop(void); /* the mount has ended */

/* local_copies.c */
int local_copies_answer(struct conn *c, const struct fuse_in_header *in, const struct fuse_read_in *r); /* 0: home must */
void local_copies_ask(const struct cache *k, const struct fuse_in_header *in, const struct fuse_read_in *r, unsigned char *message); /* for digests */
size_t local_copies_reply(unsigned char *message, size_t n); /* take them from any reply; returns its remaining length */
void local_copies_close(uint64_t node, uint64_t handle);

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
