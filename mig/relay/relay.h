/* Declarations shared by the parts of the relay: the state of a connection, and the functions that move its data. */
#ifndef RELAY_H
#define RELAY_H
#define _GNU_SOURCE
#include "shared.h"
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <openssl/ssl.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/socket.h>

enum { BUFFER = 512 << 10, FUSE_BUFFER = (1 << 20) + (64 << 10), DIGEST = 32, TEXT = 127, HEADER = 1 + DIGEST + TEXT };
#define CACHEABLE (1ULL << 63) /* marks in the unique number of a FUSE reply (mig/homefs/protocol.py) */
#define LEASED (1ULL << 56)    /* likewise: the kernel may cache the missing names, or an open may stay local for longer */
#define DROP_ALL (1ULL << 62)
#define PREFETCH_NUMBER (1ULL << 58) /* in the unique number of a prefetch, followed by its slot */
#define LOCAL_HANDLE (1ULL << 63)    /* in the handle of a cached open, followed by 31 bits of node ID and 32 of a counter */
enum { PERHAPS = 1, LAST = 2 };
enum { FAILED, PROVED, RESUMED, SILENT, HUNG_UP }; /* the first byte of a handshake report; SILENT: the peer closed without sending anything */
#ifndef TCP_RTO_MAX_MS
#define TCP_RTO_MAX_MS 44
#define TCP_RTO_MIN_US 45
#define TCP_DELACK_MAX_US 46
#endif

struct buffer {
	unsigned char *data;
	size_t from, to, size;
};

struct cache;
struct lasting;
struct offload;

struct conn {
	uint64_t number;
	int tcp, plain;           /* plain: a unix socket or /dev/fuse; -1 for a reconnection attempt */
	int fuse, down;           /* the kind of plain (0: socket, FUSE, TUN, QUEUE), and the eventfd signaled when FUSE ends */
	int raw[3], ways;         /* QUEUE: the sockets for outgoing IPv4, IPv6 and large segments, and their number */
	int paused;               /* TUN, QUEUE: see tunnel.c */
	uint64_t carried[2];      /* TUN, QUEUE: bytes of the packets that were read for the peer, and of the peer's that were passed on */
	uint16_t queue, mtu;
	struct forwarded {        /* QUEUE: state of the main queue, and of the datagram queue on the same socket */
		uint32_t taken, undropped; /* the id of the last packet that was read there; how many were read and not reported yet */
		uint16_t queue;
	} forwarded[2];
	int has_reported[2];      /* QUEUE: whether the owner has heard of a datagram that was refused, and of one that found no room */
	unsigned char mac[6];     /* TUN: the address if it is a TAP device, else zeros */
	int alone;                /* TUN: packets come one at a time */
	int is_held;              /* packets or an offload's frames wait for the guest's output (output_order.c) */
	SSL *ssl;
	struct buffer out;        /* records that the kernel has not taken yet */
	int handshake_done;               /* the handshake has finished, successfully or not */
	int plain_end, tls_end;   /* EOF was read from that side */
	int plain_gone;           /* writes to the plaintext side fail */
	int broken;               /* nothing more can be written to TLS */
	int plain_in, tcp_in;     /* that side may be readable: PERHAPS, or LAST if a hangup was reported too */
	int plain_full;           /* the plaintext side is not writable at the moment */
	int tls_eof_sent, plain_eof_sent; /* EOF was forwarded to that side */
	int again, dead;
	int accepted;             /* the peer has opened it */
	int holds_on_demand;      /* its data passes the barrier only at the owner's command */
	uint64_t ticket;          /* nothing new is sent until the barrier (input or output) has reached this ticket; 0: not held */
	uint64_t signal_ticket;   /* likewise, until the keeper has delivered earlier signals (signal_order.c) */
	long signal_held_at;      /* since when */
	uint64_t pid_ticket;      /* likewise, until the children that it names exist at home (pid_barrier.c) */
	int carries_output;       /* it is one of the keeper's channels */
	int carries_replies;      /* it is one of the file server's for requests */
	int ignores_writes;       /* its data never waits for the output barrier */
	uint64_t release_mark;    /* likewise, until home has freed the locks of the files closed before it (release_order.c) */
	int ignores_releases;     /* its data never waits for that */
	int often;                /* the original TCP_RTO_MAX_MS while probes are slowed down; otherwise 0 */
	struct buffer up, back;   /* plain to TLS, TLS to plain */
	struct lasting *lasting;  /* the state of a resumable connection; otherwise NULL */
	struct cache *cache;      /* FUSE: the replies that may be repeated, shared by the mount's connections; otherwise NULL */
	struct offload *offload;  /* the pipe that is copied for the owner at the moment; otherwise NULL */
	struct conn *replaces;     /* for a reconnection attempt: the connection to resume */
	struct conn *next;
};

extern SSL_CTX *context;
extern struct conn *all;
extern int control; /* the socket to the owner; -1 once that has closed it */

/* certificate.c */
void make_certificate(const char *path);

/* commands.c */
void commands_prepare(void); /* call before the relay is confined */
int command_receive(void);   /* execute one command; returns 0 if the owner has closed the control socket */

/* relay.c */
enum { BARRIER_EVENT = 1, ORDER_EVENT, SIGNAL_EVENT, PID_EVENT, SOCKET_EVENTS }; /* epoll data; 0 is the control socket's */
void add_socket(int fd, uint64_t event); /* add a socket to the owner or its file server to the epoll set */
void signal_eventfd(int fd);             /* and close it */
_Noreturn void die(const char *what);
int resize_buffer(struct buffer *b, size_t size);
void add(int fd, struct conn *c);     /* add fd to the epoll set */
void hand_over(int fd, struct conn *c); /* update the connection and the events of fd in the epoll set */
void add_offload(int fd, struct conn *c); /* as add; a hangup of fd calls offload_stop */
void forget(int fd);
long now_ms(void);

/* transfer.c */
int would_block(void);
int waits_at_barrier(const struct conn *c);
int sooner(int a, int b); /* the shorter of two timeouts, of which -1 is none */
int owner_closed(struct conn *c);
int own_timeout(struct conn *c);
void report_handshake(struct conn *c, int what, const char *text);
size_t plain_space(struct conn *c, unsigned char **to); /* where the next data from the peer goes, and how much fits; 0: not now */
void plain_received(struct conn *c, size_t n);          /* n bytes were stored there */
void pump(struct conn *c);

/* offload.c */
struct offload_order {
	int64_t credit;  /* bytes that the sender may still send; negative after a drain */
	uint32_t window; /* the channel's flow control window */
	uint16_t sends;  /* whether the pipe is read, rather than written */
	uint8_t in_runs; /* whether home's pipe has other writers */
	uint8_t is_ordered; /* whether the data must wait for the guest's output to such pipes (output_order.c) */
};
void offload_start(struct conn *c, const struct offload_order *order, const int fds[3]); /* takes ownership of fds; c may be NULL */
void offload_stop(struct conn *c);                                   /* begin to hand the pipe back */
void offload_free(struct conn *c);                                   /* end at once, without a report */
size_t offload_space(struct conn *c, unsigned char **to);            /* as plain_space */
void offload_received(struct conn *c, size_t n);                     /* as plain_received */
int offload_advance(struct conn *c);                                 /* call after receiving; returns 1 if the offload has ended */
int offload_is_ordered(const struct conn *c);                        /* see struct offload_order */
int offload_has_frames(const struct conn *c);                        /* whether offload_frames has something */
size_t offload_frames(struct conn *c, unsigned char *to, size_t room); /* writes frames for the peer, and returns their length */

/* attributes.c; generation: changes when what is cached of the node is revoked */
struct cache;
struct fuse_in_header;
int attributes_await(const struct fuse_in_header *in, uint32_t generation, uint32_t epoch, int is_alone, int is_wanted); /* it goes home; 1: ask for them */
void attributes_note_stat(uint64_t node);                    /* the guest has asked for them with a stat */
int attributes_expect_stat(const struct fuse_in_header *in); /* it goes home; 1: a stat of its node is likely to follow */
size_t attributes_take(uint64_t node, uint64_t unique, unsigned char *message, size_t n); /* removes them; returns the new length */
/* Likewise for the reply to any request, if that is an UNLINK or RENAME. invalidations, epoch: when it was sent. */
size_t attributes_take_lost(const struct cache *k, uint32_t opcode, uint64_t unique, uint32_t invalidations, uint32_t epoch, unsigned char *message, size_t n);
int attributes_answer(int device, const struct fuse_in_header *in, uint32_t generation, uint32_t epoch); /* 0: home must answer this GETATTR */
void attributes_forget(const struct fuse_in_header *in, uint64_t first, uint32_t generation); /* home executes it; first: the first bytes of its body */
int attributes_are_lasting(uint64_t node, uint32_t generation); /* it has those of this file of installed software, for some seconds more */

/* statx.c, which sees each request as it leaves the device, and each reply just before it goes there */
struct reply {
	uint64_t unique;
	int error;
	void *body;
	size_t size;
};
struct births *statx_new(void);
void statx_free(struct births *b);
size_t statx_request(struct conn *c, unsigned char *message, size_t n); /* returns the new length, or 0 if it is answered */
int statx_reply(struct conn *c, struct reply *reply, int is_homes);     /* adapts it for the kernel; 0: home must answer instead */

/* early_readdir.c; generation: as above. flags: the first word of the request's body */
struct fuse_read_in;
int early_readdir_request(const struct fuse_in_header *in, uint32_t flags, uint32_t generation, int is_alone); /* it goes home; 1: ask for names */
size_t early_readdir_take(uint64_t unique, unsigned char *message, size_t n); /* removes them from an OPENDIR's reply; returns its length */
int early_readdir_answer(struct conn *c, const struct fuse_in_header *in, const struct fuse_read_in *r, uint32_t generation); /* 0: home must */

/* barrier.c */
void barrier_connect(int fd);       /* take ownership of the socket to the file server */
void barrier_receive(void);         /* that socket is readable */
void barrier_input(struct conn *c); /* data or EOF was just read from the owner */
void barrier_hold(struct conn *c);  /* hold the connection if a change at home may be pending */
int barrier_timeout(void);          /* release an overdue ticket; returns the milliseconds until the next call, or -1 */
int barrier_holds_keeper(void);     /* whether a message to the keeper waits for an invalidation */

/* signal_order.c */
void signal_order_prepare(void);                  /* call before the relay is confined */
void signal_order_connect(int socket, int epoll); /* take ownership of the socket to the agent, and of the deputies' epoll set */
void signal_order_receive(void);                  /* that socket is readable */
void signal_order_input(struct conn *c);          /* data or EOF was just read from the owner or its file server */
void signal_order_spare_replies(void);            /* no file reply waits for the signals so far */
int signal_order_timeout(void);                   /* release overdue replies; returns the milliseconds until the next call, or -1 */

/* behind.c and queue.c */
void behind_start(void);                   /* enable write-behind for the owner's mount; at most once */
void behind_notify(int fd);                /* close fd when all writes and unlocks so far are confirmed */
void behind_stop(struct conn *c);          /* the connection is dead */
int behind_has(const struct conn *c);      /* whether it belongs to the mount that writes behind */
int behind_delegates(uint64_t node, uint64_t handle); /* whether requests for it may be answered without home */
int behind_is_changing(void);              /* whether home may be executing a request of that mount that changes something */
int behind_is_idle(const struct conn *c);  /* whether it belongs to the mount, and no request of that waits for home */
int behind_excludes(const struct conn *c); /* whether the connection must leave the mount's requests to another */
size_t behind_request(struct conn *c, unsigned char *message, size_t n); /* as cache_request, which it calls; 0: answered or queued */
size_t behind_reply(struct conn *c, unsigned char *message, size_t n);   /* as cache_reply, which it calls; 0: not for the kernel */
int behind_timeout(const struct conn *c);                                /* as cache_timeout */
size_t behind_overdue(struct conn *c, unsigned char *to, size_t room);   /* as cache_overdue, but the last message may be incomplete */
int bulk_is_full(const struct conn *c);    /* whether the mount's requests must wait in the kernel until home confirms more writes */
void behind_output(struct conn *c);        /* data or EOF was just read from the owner */

/* file_readahead.c */
size_t file_readahead_reply(const struct conn *c, unsigned char *message, size_t n); /* takes the attached answers; returns the new length */

/* prefetch.c */
size_t prefetch_request(struct conn *c, unsigned char *message, size_t n); /* as behind_request, which it calls */
size_t prefetch_reply(struct conn *c, unsigned char *message, size_t n);   /* as behind_reply, which it calls */
int prefetch_timeout(const struct conn *c);                                /* as cache_timeout */
size_t prefetch_overdue(struct conn *c, unsigned char *to);                /* as cache_overdue */

/* output_order.c */
void output_order_connect(const int fds[3], uint32_t pid); /* the keeper's socket, PIPES and DIRTY; its PID if the guest is root's, else 0 */
void output_order_receive(void);                           /* that socket is readable */
int output_order_hold(struct conn *c, const unsigned char *message, size_t n); /* 0: the request, packets or frames may pass */
struct conn *output_order_next(void);                      /* the connection of the first request that may pass now, or NULL */
size_t output_order_take(struct conn *c, unsigned char *message); /* that request and its length, if it is this connection's; else 0 */
void output_order_drop(const struct conn *c);              /* the connection is dead */
void output_order_check(void);                             /* release all if the keeper is silent; call this every few seconds */

/* pid_barrier.c; a ticket of 0 has always passed */
#ifndef NS_GET_PID_FROM_PIDNS
#define NS_GET_PID_FROM_PIDNS 0x8004b706
#define NS_GET_TGID_FROM_PIDNS 0x8004b707
#endif
void pid_barrier_connect(const int fds[4]); /* the keeper's socket, the cell's PID namespace, its ranges, and its syncs or -1 */
void pid_barrier_receive(void);             /* that socket is readable */
void pid_barrier_check(void);               /* release all if the keeper is silent; call this every few seconds */
uint64_t pid_barrier_search(const unsigned char *text, size_t n);     /* returns the ticket for which the text must wait */
uint64_t pid_barrier_request(const unsigned char *message, size_t n); /* likewise for a FUSE request */
int pid_barrier_has_passed(uint64_t ticket);
void pid_barrier_output(struct conn *c, const unsigned char *data, size_t n); /* that is about to be sent; hold c if necessary */

/* release_order.c */
void release_order_request(const unsigned char *message, size_t n); /* it was just read from the device */
void release_order_drained(void);                  /* the device has no further request */
void release_order_reply(const void *message);     /* it goes to the device */
int release_order_frees_lock(uint64_t unique);     /* whether that request is an unanswered RELEASE that may free a lock */
int release_order_precedes(uint64_t unique);       /* whether an earlier request is */
void release_order_output(struct conn *c);         /* data or EOF was just read from the owner */
int release_order_holds(struct conn *c);           /* whether that must still wait; if not, this lets it pass */
void release_order_notify(int fd);                 /* close fd when output that is read now would pass */
void release_order_exempt(struct conn *c, int fd); /* never hold c, which may be NULL; close fd, unless it is -1, at the first lock */
void release_order_stop(const struct conn *c);     /* the connection is dead */

/* cache.c */
enum { MISSING_MS = 3000 };                /* how long a cached reply other than an open is repeated; MISSING_S there */
void cache_attach(struct conn *c, int fd); /* fd: the mount's shared memory */
void cache_detach(struct conn *c);
struct shared *cache_shared(const struct cache *k);
struct births *cache_births(const struct cache *k); /* k and the result may be NULL */
uint32_t cache_invalidations(const struct cache *k, uint64_t node); /* changes with each invalidation of the node */
uint32_t cache_all_invalidations(const struct cache *k);            /* changes before that of any node */
uint32_t cache_generation(const struct cache *k, uint64_t node);    /* also changes with each request that may change the node */
void cache_copy_generations(const struct cache *k, uint32_t to[GENERATIONS]); /* cache_generation of all nodes */
void cache_keep_end(struct cache *k, uint64_t handle, uint64_t offset); /* the open directory has no name after that offset */
int cache_has_contents(const struct cache *k, uint64_t node, uint64_t handle); /* they came with its OPEN */
int cache_has(struct cache *k, const struct fuse_in_header *in, const unsigned char *body); /* a reply to this LOOKUP, ACCESS or OPEN */
size_t cache_request(struct conn *c, unsigned char *message, size_t n); /* returns the length to send instead; 0: it was answered */
size_t cache_reply(struct conn *c, unsigned char *message, size_t n);   /* removes home's additions; returns the new length */
int cache_timeout(struct conn *c);                            /* milliseconds until cache_overdue has something; -1: never */
size_t cache_overdue(struct conn *c, unsigned char *message); /* writes messages for home, and returns their length */

/* entries.c */
void entries_deliver(struct shared *shared, uint64_t node);  /* the kernel will get its entry, unless an invalidation has come by now */
void entries_withdraw(struct shared *shared, uint64_t node); /* it will not after all */
void entries_forget(struct shared *shared, const struct fuse_in_header *in, const unsigned char *body, size_t size); /* any request */
int entries_was_invalidated(const struct shared *shared, uint64_t node, uint32_t last_invalidation); /* after that one */
/* Deliver the entries in a reply. Their timeouts count from the request on, and end if their node was invalidated since. */
void entries_reply(struct shared *shared, uint32_t opcode, long sent_at, uint32_t last_invalidation, unsigned char *body, size_t size);

/* listing.c */
struct listing {
	uint64_t node, serial; /* node 0: there is none */
	uint32_t uid, gid, generation, count, room;
	long sent_at;
	uint64_t *keys;        /* sorted */
	int is_leased;
};
uint64_t listing_key(const unsigned char *name, size_t room); /* 0: the name is not ASCII, or has no end within room */
int listing_lacks(const struct listing *l, uint64_t key);
void listing_add(struct listing *l, uint64_t key);            /* clears the listing if it cannot hold that name */
void listing_add_all(struct listing *l, const unsigned char *names, size_t size); /* each ends with a zero byte */
void listing_remove(struct listing *l, uint64_t key);
void listing_clear(struct listing *l);

/* xattrs.c */
int xattrs_answer(struct conn *c, const struct fuse_in_header *in, const unsigned char *body); /* a GETXATTR or LISTXATTR, if possible */
int xattrs_await(struct conn *c, const struct fuse_in_header *in, const unsigned char *body);  /* whether its reply may bring other nodes */
size_t xattrs_take(uint64_t unique, unsigned char *message, size_t n); /* removes those from a reply; returns the new length */

/* own_writes.c */
struct fuse_write_in;
/* A request goes to home; is_alone: no other waits. Returns 1 if home is to confirm that only the guest has changed the file. */
int own_writes_request(const struct fuse_in_header *in, unsigned char *body, int is_alone);
size_t own_writes_reply(uint64_t unique, unsigned char *message, size_t n, int is_confirmed); /* returns the new length */
void own_writes_written(uint64_t node, const struct fuse_write_in *w, const unsigned char *data); /* the relay has answered this write */
int own_writes_answer(int device, const struct fuse_in_header *in); /* 0: home must answer this GETATTR of a delegated handle */
int own_writes_read(int device, const struct fuse_in_header *in, const struct fuse_read_in *r); /* likewise a READ */
void own_writes_suspend(void); /* the guest may learn of a change at home */
void own_writes_forget(void);

/* own_blocks.c */
void own_blocks_begin(uint64_t size); /* forget all blocks; the file has that size */
void own_blocks_write(uint64_t offset, const unsigned char *from, size_t size);
void own_blocks_skip(uint64_t offset, size_t size); /* likewise, but forget the contents of those blocks */
int own_blocks_read(int device, uint64_t unique, uint64_t offset, size_t size); /* 0: home must answer */
void own_blocks_widen(uint64_t unique, struct fuse_read_in *r); /* it goes to home; make it fetch whole blocks if they are being written */
size_t own_blocks_narrow(uint64_t unique, unsigned char *body, size_t size, int is_current); /* of any reply; returns the new size */

/* new_files.c */
struct fuse_setattr_in;
struct fuse_attr_out;
void new_file_created(const unsigned char *entry, uint64_t handle); /* entry: the struct fuse_entry_out of its CREATE */
void new_file_written(uint64_t node, uint64_t end);
uint64_t new_file_set(uint64_t node, const struct fuse_setattr_in *set, struct fuse_attr_out *reply); /* its handle; 0: ask home */
void new_files_forget(const struct fuse_in_header *in); /* the request goes to home, or closes its file */

/* watchdog.c */
void watchdog_arm(const int fds[3]);
int watchdog_is_armed(void);
void watchdog_check(void); /* fire if the owner is dead; call this every few seconds */
void watchdog_fire(void);  /* wait briefly for the owner's exit, and abort its mount */

/* local_copies.c */
void local_copies_start(const int *fds, int n); /* takes the mounts of /usr and /opt */

/* confine.c */
#define PERMITTED_OPEN (O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC) /* the only flags that openat accepts afterwards */
int confine(void); /* 0: some privilege could not be dropped; see errno */

/* busy_poll.c */
void busy_poll_prepare(void); /* before confine */
void busy_poll_expect(void); /* note that a packet or a request of the guest may follow soon */
int busy_poll_wait(int epoll, struct epoll_event *events, int most, int timeout); /* as epoll_wait */

/* stream.c */
enum { TLS_CLOSED = -2 };
int tls_prepare(void);
int tls_begin(struct conn *c, int server); /* 0: no memory */
void tls_free(struct conn *c);
void tls_move(struct conn *to, struct conn *from); /* the session of one connection replaces that of another */
int tls_handshake(struct conn *c); /* 1: complete; 0: not yet; < 0: failed, see errno and OpenSSL's error queue */
int tls_in(struct conn *c);        /* whether tls_read may have something */
int tls_read(struct conn *c, unsigned char *to, size_t room);        /* 0: no data yet; < 0: ended, TLS_CLOSED for a clean shutdown */
int tls_write(struct conn *c, const unsigned char *data, size_t n);  /* returns the bytes accepted for tls_flush; < 0: the connection is broken */
int tls_flush(struct conn *c);     /* send buffered records; 0: some remain, < 0: the connection is broken */
int tls_close(struct conn *c);     /* send close_notify; returns as tls_flush */

/* tunnel.c */
enum { FUSE = 1, TUN, QUEUE };
ssize_t tunnel_read(struct conn *c, unsigned char *to, size_t room);
int tunnel_has_data(const unsigned char *packets, size_t n); /* whether these packets from a TUN device are more than TCP's ACKs */
uint64_t tunnel_search(const unsigned char *packets, size_t n, size_t most); /* pid_barrier_search for those below most bytes */
int tunnel_answer(struct conn *c);
void tunnel_close(struct conn *c); /* close the outgoing sockets; call before closing the queue */
void tunnel_report(struct conn *c, uint32_t least); /* have the owner drop the forwarded packets, if there are at least that many */
enum { REPORT_EVERY = 64 };

/* resume.c */
void lasting_prepare(void);
int lasting_begin(struct conn *c);       /* before the handshake of a client's connection; 0: no memory */
int lasting_negotiated(struct conn *c);         /* after a handshake: returns 1 if the peer wants to resume an earlier connection */
int lasting_take(struct conn *c);        /* reserve buffer space for the next read from the owner */
void lasting_taken(struct conn *c, size_t n);
int lasting_send(struct conn *c);
int lasting_receive(struct conn *c);
int lasting_settled(struct conn *c);     /* the peer has all that was sent */
enum { FRAME = 4 };

/* reconnect.c */
int lasting_resumes(struct conn *c);      /* whether the peer wants to resume an earlier connection */
void lasting_reconnect(struct conn *c);     /* advance a reconnection, on the client or the server */
void lasting_check(struct conn *c);
void lasting_close(struct conn *c);
int lasting_doubts(struct conn *c, const struct tcp_info *info);
void lasting_moved(struct conn *c, const struct sockaddr *to, socklen_t size);
#endif
