/* What the parts of the relay share: a connection, and who moves its bytes. */
#ifndef RELAY_H
#define RELAY_H
#define _GNU_SOURCE
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <openssl/ssl.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/socket.h>

enum { BUFFER = 128 << 10, FUSE_BUFFER = (1 << 20) + (64 << 10), DIGEST = 32, TEXT = 127, HEADER = 1 + DIGEST + TEXT };
enum { PERHAPS = 1, LAST = 2 };
enum { FAILED, PROVED, RESUMED, SILENT, HUNG_UP }; /* the first byte of what the owner is told of a handshake; SILENT: closed without a word */
#ifndef TCP_RTO_MAX_MS
#define TCP_RTO_MAX_MS 44
#define TCP_RTO_MIN_US 45
#define TCP_DELACK_MAX_US 46
#endif

struct buffer {
	unsigned char *data;
	size_t from, to, size;
};

struct lasting;

struct conn {
	uint64_t number;
	int tcp, plain;           /* plain: a unix socket, or /dev/fuse; -1 for an heir */
	int fuse, down;           /* what it is beside a socket (FUSE, TUN, QUEUE), and the eventfd that is written at the end of FUSE */
	int raw[3], ways;         /* QUEUE: so many sockets by which packets go out: of IPv4, of IPv6, large ones */
	int paused;               /* TUN, QUEUE: see tunnel.c */
	uint16_t queue, mtu;
	struct forwarded {        /* QUEUE: of that queue, and of the one for datagrams, which comes by the same socket */
		uint32_t taken, undropped; /* the id of the last packet that was read there; how many were read and not reported yet */
		uint16_t queue;
	} forwarded[2];
	int alone;                /* TUN: packets come one at a time */
	SSL *ssl;
	struct buffer out;        /* records that the kernel has not taken yet */
	int shaken;               /* the handshake is over, well or not */
	int plain_end, tls_end;   /* nothing more comes from there */
	int plain_gone;           /* nobody takes what we write there */
	int broken;               /* nothing more can be written to TLS */
	int plain_in, tcp_in;     /* something may have come there since it was read empty: PERHAPS, or LAST when the end has come as well */
	int plain_full;           /* it takes nothing more for the moment */
	int told_tls, told_plain; /* the end has been passed on */
	int again, dead;
	int often;                /* milliseconds between two probes before they were made rare; 0: they are not */
	struct buffer up, back;   /* plain to TLS, TLS to plain */
	struct lasting *lasting;  /* what it needs to outlive its TCP connection; NULL: it does not */
	struct conn *heir_to;     /* this is an attempt to replace the TCP connection of that one */
	struct conn *next;
};

extern SSL_CTX *context;
extern struct conn *all;
extern int control; /* the socket to the owner; -1 once that has closed it */

int would_block(void);
int deserted(struct conn *c);
int make_room(struct buffer *b, size_t size);
void add(int fd, struct conn *c);     /* to those that are waited for */
void hand_over(int fd, struct conn *c); /* one of them, to another connection */
void forget(int fd);
void tell_owner(struct conn *c, int what, const char *text);
void pump(struct conn *c);
long now_ms(void);

/* confine.c */
int confine(void); /* 0: some privilege could not be dropped; see errno */

/* busy_poll.c */
void awake_prepare(void); /* before confine */
void awake_carried(void); /* a packet has come: the next may soon */
int awake_wait(int epoll, struct epoll_event *events, int most, int timeout); /* as epoll_wait */

/* stream.c */
enum { TLS_CLOSED = -2 };
int tls_prepare(void);
int tls_begin(struct conn *c, int server); /* 0: no memory */
void tls_free(struct conn *c);
void tls_move(struct conn *to, struct conn *from); /* the session of one connection replaces that of another */
int tls_handshake(struct conn *c); /* 1: complete; 0: not yet; < 0: failed, see errno and OpenSSL's error queue */
int tls_in(struct conn *c);        /* whether tls_read may have something */
int tls_read(struct conn *c, unsigned char *to, size_t room);        /* 0: nothing yet; < 0: nothing any more, TLS_CLOSED if the peer has said so */
int tls_write(struct conn *c, const unsigned char *data, size_t n);  /* how much of it was taken; < 0: the connection is broken */
int tls_flush(struct conn *c);     /* what was taken and has not gone yet; 0: there is still some, < 0: the connection is broken */
int tls_close(struct conn *c);     /* say that nothing more comes; the same */

/* tunnel.c */
enum { FUSE = 1, TUN, QUEUE };
ssize_t tunnel_read(struct conn *c, unsigned char *to, size_t room);
int tunnel_answer(struct conn *c);
void tunnel_close(struct conn *c); /* its ways out; before its queue is closed */
void tunnel_report(struct conn *c, uint32_t least); /* have the owner drop what was read from the queue, if that is so many packets */
enum { REPORT_EVERY = 64 };

/* resume.c */
void lasting_prepare(void);
int lasting_begin(struct conn *c);       /* before the handshake of a client's connection; 0: no memory */
int lasting_met(struct conn *c);         /* after a handshake: 1 when the peer wants to go on with an older connection */
int lasting_take(struct conn *c);        /* room for what is read from the owner next */
void lasting_taken(struct conn *c, size_t n);
int lasting_send(struct conn *c);
int lasting_receive(struct conn *c);
int lasting_settled(struct conn *c);     /* the peer has all that was sent */
int lasting_resumes(struct conn *c);      /* a peer that wants to go on with an older connection */
void lasting_pursue(struct conn *c);     /* an heir, or a peer that wants to go on */
void lasting_look(struct conn *c);
void lasting_bury(struct conn *c);
int lasting_doubts(struct conn *c, const struct tcp_info *info);
void lasting_moved(struct conn *c, const struct sockaddr *to, socklen_t size);
enum { FRAME = 4 };
#endif
