/* resume: resumable ("lasting") connections, which outlive their TCP connection.
 *
 * A client requests one by ALPN ("mig-lasting"). The owners' data is then framed, and each side keeps what it has sent until the peer
 * acknowledges it. If the TCP connection goes silent (no acknowledgment for some seconds: an outage, or a changed address), the client
 * opens a second one (ALPN "mig-again") and names the connection to resume, and both sides retransmit what did not arrive. A TCP
 * connection that is closed or reset is not resumed: the other relay, its owner or its machine is gone.
 *
 * A frame is a header (u32, little endian: 24 bits of length, 8 bits of kind) and its payload:
 *   D  Data.
 *   E  End of stream. Only D and E frames, including their headers, are counted and retransmitted.
 *   A  Acknowledgment: u64 bytes received.
 *   H  The connection's ID; the client's first frame.
 *   R  Resume: ID, u64 bytes received, u64 attempt number. It must come from the same certificate; stale attempts are refused.
 *   O  The positive reply to R: u64 bytes received.
 *   N  The negative reply to R: no connection has that ID.
 * Control frames are sent between D and E frames, never inside one, except that O comes first on a new TCP connection.
 */
#include "relay.h"
#include <errno.h>
#include <malloc.h>
#include <openssl/rand.h>
#include <openssl/x509.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum {
	ID = 16,
	WORD = FRAME + ID + 16,    /* the longest control frame */
	ACK_EVERY = 32 << 10,      /* bytes */
	MOST = 64 << 20,           /* bytes kept for a peer that acknowledges nothing */
	DOUBT_MS = 2000,           /* without a due acknowledgment; two consecutive checks that find this trigger a reconnection */
	CONNECT_MS = 3500, ANSWER_MS = 10000, GIVE_UP_MS = 300000, LINGER_MS = 3000,
};
enum { DATA = 'D', END = 'E', ACK = 'A', HELLO = 'H', RESUME = 'R', OK = 'O', NO = 'N' };

static const unsigned char lasting_name[] = "\x0bmig-lasting", again_name[] = "\x09mig-again";

struct lasting {
	int client;
	unsigned char id[ID], digest[DIGEST];
	struct sockaddr_storage home; /* where the server is */
	socklen_t home_size;
	/* sending: up.data[up.from, at) has been sent and is kept, [at, up.to) is to be sent, all of it whole frames */
	size_t at;
	uint32_t left_out;            /* bytes of the frame in which at is */
	uint64_t base;                /* the place of up.from in the stream */
	int end_queued;
	unsigned char word[WORD];     /* a control frame waiting to be sent */
	size_t word_size;
	/* receiving */
	uint32_t left_in;             /* bytes of data that are still to come in this frame */
	uint64_t got, told;           /* bytes received; bytes acknowledged to the peer */
	int owe;                      /* an acknowledgment is due now */
	unsigned char part[WORD];     /* the beginning of a frame */
	size_t have, want;
	int over;                     /* TLS has ended */
	/* reconnection */
	struct conn *retry;
	uint64_t attempts;            /* client: attempts made; server: the last one seen; a reconnection attempt: its own number */
	int resuming;                 /* this connection asks to resume another one */
	int asked;                    /* this reconnection attempt has sent R */
	long begun, torn, leaving;    /* times (0: never) when: the attempt began; the server may have switched sockets; lingering began */
	int doubts, wanted;           /* consecutive checks that found it silent; whether to reconnect */
};

static uint64_t le64(const unsigned char *p)
{
	uint64_t v;
	memcpy(&v, p, sizeof v);
	return v;
}

static uint32_t length(const unsigned char *frame)
{
	return frame[0] | frame[1] << 8 | frame[2] << 16;
}

static void frame(unsigned char *p, int kind, uint32_t size)
{
	p[0] = size, p[1] = size >> 8, p[2] = size >> 16, p[3] = kind;
}

static void queue_control(struct lasting *l, int kind, const void *a, size_t a_size, uint64_t n, int numbers, uint64_t m)
{
	frame(l->word, kind, a_size + 8 * numbers);
	if (a_size)
		memcpy(l->word + FRAME, a, a_size);
	if (numbers > 0)
		memcpy(l->word + FRAME + a_size, &n, 8);
	if (numbers > 1)
		memcpy(l->word + FRAME + a_size + 8, &m, 8);
	l->word_size = FRAME + a_size + 8 * numbers;
}

static int choose(SSL *ssl, const unsigned char **out, unsigned char *size, const unsigned char *in, unsigned int in_size, void *arg)
{
	(void)ssl, (void)arg;
	for (const unsigned char *p = in; p < in + in_size; p += 1 + *p)
		if ((*p == lasting_name[0] && !memcmp(p, lasting_name, 1 + *p)) || (*p == again_name[0] && !memcmp(p, again_name, 1 + *p))) {
			*out = p + 1, *size = *p;
			return SSL_TLSEXT_ERR_OK;
		}
	return SSL_TLSEXT_ERR_NOACK;
}

void lasting_prepare(void)
{
	SSL_CTX_set_alpn_select_cb(context, choose, NULL);
}

static int alpn_is(SSL *ssl, const unsigned char *name)
{
	const unsigned char *chosen;
	unsigned int size;
	SSL_get0_alpn_selected(ssl, &chosen, &size);
	return size == name[0] && !memcmp(chosen, name + 1, size);
}

static void digest(SSL *ssl, unsigned char *to)
{
	unsigned int n = DIGEST;
	X509 *cert = SSL_get0_peer_certificate(ssl);
	if (cert)
		X509_digest(cert, EVP_sha256(), to, &n);
}

int lasting_begin(struct conn *c)
{
	struct lasting *l = c->lasting = calloc(1, sizeof *l);
	if (!l)
		return 0;
	l->client = 1;
	l->home_size = sizeof l->home;
	return RAND_bytes(l->id, ID) == 1 && !getpeername(c->tcp, (struct sockaddr *)&l->home, &l->home_size) &&
	       !SSL_set_alpn_protos(c->ssl, lasting_name, sizeof lasting_name - 1);
}

int lasting_negotiated(struct conn *c)
{
	int again = alpn_is(c->ssl, again_name);
	if (!again && !alpn_is(c->ssl, lasting_name)) { /* neither was asked for, or an older relay is there */
		free(c->lasting);
		c->lasting = NULL;
		return 0;
	}
	if (!c->lasting)
		c->lasting = calloc(1, sizeof *c->lasting);
	struct lasting *l = c->lasting;
	if (!l) {
		c->dead = 1;
		return 1;
	}
	digest(c->ssl, l->digest);
	l->resuming = again;
	l->want = again ? WORD : FRAME;
	if (l->client)
		queue_control(l, HELLO, l->id, ID, 0, 0, 0);
	return again;
}

/* -- sending ------------------------------------------------------------------------------------------------------------------ */

/* Reserve need bytes at the end of up. Returns 0 if the peer must acknowledge more data first. */
static int reserve(struct conn *c, size_t need)
{
	struct buffer *b = &c->up;
	if (b->size - b->to >= need)
		return 1;
	if (b->from && (b->to - b->from <= b->from || b->size >= MOST)) {
		memmove(b->data, b->data + b->from, b->to - b->from);
		c->lasting->at -= b->from, b->to -= b->from, b->from = 0;
	}
	size_t size = b->size;
	while (size - b->to < need)
		size *= 2;
	return size == b->size || (size <= MOST && resize_buffer(b, size));
}

int lasting_take(struct conn *c)
{
	struct lasting *l = c->lasting;
	return l->at == c->up.to && reserve(c, FRAME + (c->fuse ? FUSE_BUFFER : BUFFER));
}

void lasting_taken(struct conn *c, size_t n)
{
	frame(c->up.data + c->up.to, DATA, n);
	c->up.to += FRAME + n;
}

static size_t frame_at(struct conn *c, size_t at)
{
	return FRAME + length(c->up.data + at);
}

/* Free the frames that the peer has acknowledged. Returns 0 if the acknowledgment is out of range. */
static int release(struct conn *c, uint64_t arrived)
{
	struct lasting *l = c->lasting;
	struct buffer *b = &c->up;
	if (arrived < l->base || arrived - l->base > l->at - b->from)
		return 0;
	while (b->from < l->at && l->base + frame_at(c, b->from) <= arrived) {
		size_t n = frame_at(c, b->from);
		l->base += n, b->from += n;
	}
	if (b->from == b->to) {
		b->from = b->to = l->at = 0;
		size_t usual = FRAME + 2 * (c->fuse ? FUSE_BUFFER : BUFFER);
		if (b->size > 2 * usual)
			resize_buffer(b, usual);
	}
	return 1;
}

int lasting_settled(struct conn *c)
{
	return c->up.from == c->up.to && !c->lasting->owe;
}

/* Return whether a write with result n made no progress; an error marks the connection broken. */
static int held_up(struct conn *c, int n)
{
	c->broken |= n < 0;
	return n <= 0;
}

int lasting_send(struct conn *c)
{
	struct lasting *l = c->lasting;
	struct buffer *b = &c->up;
	int moved = 0;
	if (c->broken)
		b->from = b->to = l->at = 0;
	if (l->torn || c->broken)
		return 0;
	c->broken |= tls_flush(c) < 0;
	if (c->plain_end && !l->end_queued && l->at == b->to && reserve(c, FRAME)) {
		frame(b->data + b->to, END, 0);
		b->to += FRAME;
		l->end_queued = 1;
	}
	while (!c->broken) {
		int between = !l->left_out || (l->word_size && l->word[3] == OK);
		if (between && !l->word_size && (l->owe || l->got - l->told >= ACK_EVERY)) {
			queue_control(l, ACK, NULL, 0, l->got, 1, 0);
			l->told = l->got, l->owe = 0;
		}
		if (between && l->word_size) {
			if (held_up(c, tls_write(c, l->word, l->word_size)))
				break;
			l->word_size = 0;
		} else if (l->at < b->to && (l->left_out || !c->ticket)) {
			if (!l->left_out)
				l->left_out = frame_at(c, l->at);
			int n = tls_write(c, b->data + l->at, l->left_out);
			if (held_up(c, n))
				break;
			l->at += n, l->left_out -= n;
		} else {
			break;
		}
		moved = 1;
	}
	if (l->end_queued && l->at == b->to && !c->tls_eof_sent)
		c->tls_eof_sent = moved = 1;
	return moved;
}

/* -- receiving ---------------------------------------------------------------------------------------------------------------- */

/* Handle a received frame header or complete control frame. Returns 0 on a protocol violation. */
static int take_part(struct conn *c)
{
	struct lasting *l = c->lasting;
	int kind = l->part[3];
	uint32_t size = length(l->part);
	if (l->have == FRAME && size) {
		if (kind == DATA) {
			l->left_in = size;
		} else if (kind == ACK && size == 8) {
			l->want = FRAME + 8;
			return 1;
		} else if (kind == HELLO && size == ID) {
			l->want = FRAME + ID;
			return 1;
		} else {
			return 0;
		}
	}
	l->have = 0, l->want = FRAME;
	switch (kind) {
	case END:
		c->tls_end = l->owe = 1;
		/* fall through */
	case DATA:
		l->got += FRAME;
		return 1;
	case ACK:
		return release(c, le64(l->part + FRAME));
	case HELLO:
		memcpy(l->id, l->part + FRAME, ID);
		return !l->client;
	}
	return 0;
}

int lasting_receive(struct conn *c)
{
	struct lasting *l = c->lasting;
	int moved = 0;
	while (!l->over && !l->torn && tls_in(c)) {
		unsigned char *to = l->part + l->have;
		size_t room = l->want - l->have;
		if (l->left_in) {
			if (!(room = plain_space(c, &to)))
				break;
			if (room > l->left_in)
				room = l->left_in;
		}
		int n = tls_read(c, to, room);
		if (n < 0)
			l->over = c->tls_end = c->broken = moved = 1;
		if (n <= 0)
			break;
		moved = 1;
		if (l->left_in) {
			plain_received(c, n);
			l->left_in -= n, l->got += n;
			continue;
		}
		l->have += n;
		if (l->have == l->want && !take_part(c))
			l->over = c->tls_end = c->broken = 1;
	}
	return moved;
}

/* -- reconnection ---------------------------------------------------------------------------------------------------------- */

/* Resume c over the TCP connection of fresh, from the position that the peer reports. Returns 0 if that is invalid. */
static int resume_on(struct conn *c, struct conn *fresh, uint64_t arrived)
{
	struct lasting *l = c->lasting;
	if (!release(c, arrived))
		return 0;
	l->at = c->up.from + (arrived - l->base);
	l->left_out = l->at > c->up.from ? c->up.from + frame_at(c, c->up.from) - l->at : 0;
	l->told = l->got, l->have = 0, l->want = FRAME, l->word_size = 0, l->doubts = l->wanted = 0, l->torn = l->leaving = 0, l->retry = NULL;
	c->tls_eof_sent = 0, c->often = 0;
	for (struct conn *o = all; o; o = o->next)
		if (o->replaces == c)
			o->replaces = NULL, o->dead = 1;
	forget(c->tcp);
	close(c->tcp);
	tls_move(c, fresh);
	c->tcp = fresh->tcp;
	hand_over(c->tcp, c);
	fresh->tcp = -1, fresh->dead = 1;
	return 1;
}

/* Server: handle a complete R frame. */
static void answer(struct conn *c)
{
	struct lasting *l = c->lasting;
	const unsigned char *id = l->part + FRAME;
	struct conn *old = all;
	while (old && !(old->lasting && !old->lasting->client && !old->lasting->resuming && !old->dead && !old->broken && !memcmp(old->lasting->id, id, ID) &&
			!memcmp(old->lasting->digest, l->digest, DIGEST)))
		old = old->next;
	uint64_t arrived = le64(id + ID), attempt = le64(id + ID + 8);
	int ours = l->part[3] == RESUME && length(l->part) == WORD - FRAME && old;
	if (ours && attempt <= old->lasting->attempts) { /* a later one was quicker */
		report_handshake(c, RESUMED, "");
		c->dead = 1;
		return;
	}
	if (ours && resume_on(old, c, arrived)) {
		old->lasting->attempts = attempt;
		queue_control(old->lasting, OK, NULL, 0, old->lasting->got, 1, 0);
		report_handshake(c, RESUMED, "");
		pump(old);
		return;
	}
	queue_control(l, NO, NULL, 0, 0, 0, 0);
	tls_write(c, l->word, l->word_size);
	report_handshake(c, FAILED, "it goes on with a connection that is not here");
	c->dead = 1;
}

static void give_up(struct conn *retry)
{
	if (retry->replaces && retry->replaces->lasting->retry == retry)
		retry->replaces->lasting->retry = NULL;
	retry->replaces = NULL;
	retry->dead = 1;
}

static void lose(struct conn *c)
{
	c->lasting->torn = 0;
	c->lasting->over = c->tls_end = c->broken = 1;
	pump(c);
}

/* Client: advance a reconnection attempt as far as possible without blocking. */
static void advance_retry(struct conn *retry)
{
	struct lasting *l = retry->lasting;
	struct conn *c = retry->replaces;
	int r;
	if (!retry->handshake_done) {
		struct pollfd p = {.fd = retry->tcp, .events = POLLOUT};
		if (poll(&p, 1, 0) != 1)
			return;
		if ((r = tls_handshake(retry)) <= 0) {
			if (r < 0)
				give_up(retry);
			return;
		}
		retry->handshake_done = 1;
		digest(retry->ssl, l->digest);
		if (!alpn_is(retry->ssl, again_name) || memcmp(l->digest, c->lasting->digest, DIGEST)) { /* somebody else has the address */
			give_up(retry);
			return;
		}
		l->want = FRAME;
	}
	if (!l->asked) {
		l->attempts = ++c->lasting->attempts;
		queue_control(l, RESUME, c->lasting->id, ID, c->lasting->got, 2, l->attempts);
		if (tls_write(retry, l->word, l->word_size) <= 0) {
			give_up(retry);
			return;
		}
		l->asked = 1;
		if (!c->lasting->torn)
			c->lasting->torn = now_ms();
	}
	while ((r = tls_read(retry, l->part + l->have, l->want - l->have)) > 0) {
		l->have += r;
		if (l->have < l->want)
			continue;
		if (l->part[3] == OK && length(l->part) == 8 && l->want == FRAME) {
			l->want = FRAME + 8;
			continue;
		}
		int late = l->attempts != c->lasting->attempts; /* a later attempt supersedes this one */
		give_up(retry);
		if (late)
			return;
		if (l->part[3] != OK || !resume_on(c, retry, le64(l->part + FRAME)))
			lose(c);
		else
			pump(c);
		return;
	}
	if (r < 0)
		give_up(retry);
}

int lasting_resumes(struct conn *c)
{
	return c->lasting && c->lasting->resuming;
}

void lasting_reconnect(struct conn *c)
{
	struct lasting *l = c->lasting;
	if (c->replaces) {
		advance_retry(c);
		return;
	}
	if (owner_closed(c)) { /* the owner has timed out */
		c->dead = 1;
		return;
	}
	while (l->have < l->want) {
		int n = tls_read(c, l->part + l->have, l->want - l->have);
		if (n <= 0) {
			c->dead |= n < 0;
			return;
		}
		l->have += n;
	}
	answer(c);
}

static void copy_option(int from, int to, int level, int option)
{
	int value;
	socklen_t n = sizeof value;
	if (!getsockopt(from, level, option, &value, &n))
		setsockopt(to, level, option, &value, sizeof value);
}

/* Return how long to try reconnecting: the TCP_USER_TIMEOUT that the owner has set. */
static long give_up_ms(const struct conn *c)
{
	int ms = 0;
	socklen_t n = sizeof ms;
	return !getsockopt(c->tcp, IPPROTO_TCP, TCP_USER_TIMEOUT, &ms, &n) && ms > 0 ? ms : GIVE_UP_MS;
}

static void begin_retry(struct conn *c)
{
	static const int tcp_options[] = {TCP_NODELAY, TCP_KEEPIDLE, TCP_KEEPINTVL, TCP_USER_TIMEOUT, TCP_RTO_MAX_MS, TCP_RTO_MIN_US, TCP_DELACK_MAX_US};
	struct lasting *l = c->lasting, *own = calloc(1, sizeof *own);
	struct conn *retry = calloc(1, sizeof *retry);
	int s = socket(l->home.ss_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
	if (!own || !retry || s < 0 || !tls_begin(retry, 0) || SSL_set_alpn_protos(retry->ssl, again_name, sizeof again_name - 1))
		goto none;
	copy_option(c->tcp, s, SOL_SOCKET, SO_KEEPALIVE);
	for (size_t i = 0; i < sizeof tcp_options / sizeof *tcp_options; i++)
		copy_option(c->tcp, s, IPPROTO_TCP, tcp_options[i]);
	if (c->often)
		setsockopt(s, IPPROTO_TCP, TCP_RTO_MAX_MS, &c->often, sizeof c->often);
	if (connect(s, (struct sockaddr *)&l->home, l->home_size) && errno != EINPROGRESS)
		goto none;
	retry->tcp = s, retry->plain = retry->down = -1, retry->lasting = own, retry->replaces = c;
	own->begun = now_ms();
	l->retry = retry;
	retry->next = all;
	all = retry;
	add(s, retry);
	return;
none:
	if (retry)
		tls_free(retry);
	if (s >= 0)
		close(s);
	free(retry);
	free(own);
}

int lasting_doubts(struct conn *c, const struct tcp_info *info)
{
	struct lasting *l = c->lasting;
	int due = info->tcpi_unacked || info->tcpi_probes || info->tcpi_backoff;
	l->doubts = due && info->tcpi_last_ack_recv >= DOUBT_MS ? l->doubts + 1 : 0;
	if (info->tcpi_last_ack_recv < DOUBT_MS)
		l->wanted = 0; /* it lives */
	return l->doubts || l->wanted || l->torn;
}

static int same_home(struct conn *a, struct conn *b)
{
	return a->lasting->home_size == b->lasting->home_size && !memcmp(&a->lasting->home, &b->lasting->home, a->lasting->home_size);
}

/* Return the pages of a buffer beyond its contents to the kernel. */
static void trim(const struct buffer *b)
{
	const uintptr_t page = 4096, first = ((uintptr_t)b->data + b->to + page - 1) & -page, end = ((uintptr_t)b->data + b->size) & -page;
	if (first < end)
		madvise((void *)first, end - first, MADV_DONTNEED);
}

void lasting_check(struct conn *c)
{
	struct lasting *l = c->lasting;
	long now = now_ms();
	trim(&c->up), trim(&c->back), trim(&c->out); /* these connections live as long as their guest, and most are idle */
	malloc_trim(0);
	if (c->tls_eof_sent && !lasting_settled(c) && (c->plain_eof_sent || c->plain_gone || owner_closed(c))) {
		if (!l->leaving)
			l->leaving = now;
		c->dead |= now - l->leaving > LINGER_MS;
	}
	if (!l->client || !c->handshake_done || c->broken || c->dead)
		return;
	if (l->torn && now - l->torn > give_up_ms(c)) {
		lose(c);
		return;
	}
	/* if one connection to a server is silent, reconnect all: an idle one cannot detect the outage itself */
	for (struct conn *o = all; o && !l->wanted; o = o->next)
		l->wanted = o->lasting && o->lasting->client && !o->dead && o->lasting->doubts >= 2 && same_home(o, c);
	if (l->retry) {
		/* an attempt that has sent R stays open: the server may have switched to it, and would take a close as EOF */
		struct lasting *h = l->retry->lasting;
		if (now - h->begun > (h->asked ? ANSWER_MS : CONNECT_MS)) {
			if (h->asked)
				l->retry = NULL;
			else
				give_up(l->retry);
		}
	}
	if ((l->wanted || l->torn) && !l->retry)
		begin_retry(c);
}

void lasting_moved(struct conn *c, const struct sockaddr *to, socklen_t size)
{
	struct lasting *l = c->lasting;
	if (!l || !l->client || size > sizeof l->home)
		return;
	memset(&l->home, 0, sizeof l->home);
	memcpy(&l->home, to, size);
	l->home_size = size;
	l->wanted = 1;
}

void lasting_close(struct conn *c)
{
	if (c->ssl && c->handshake_done && !c->broken && !c->replaces)
		tls_close(c); /* so that the peer does not wait for a reconnection */
	if (c->replaces && c->replaces->lasting->retry == c)
		c->replaces->lasting->retry = NULL;
	for (struct conn *o = all; o; o = o->next)
		if (o->replaces == c)
			o->replaces = NULL, o->dead = 1;
	free(c->lasting);
	c->lasting = NULL;
}
