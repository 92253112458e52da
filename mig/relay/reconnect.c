/* reconnect: detects that the TCP connection of a resumable connection (resume.c) has gone silent, and replaces it. */
#include "resume.h"
#include <errno.h>
#include <malloc.h>
#include <poll.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

/* Resume c over the TCP connection of fresh, from the position that the peer reports. Returns 0 if that is invalid. */
static int resume_on(struct conn *c, struct conn *fresh, uint64_t arrived)
{
	struct lasting *l = c->lasting;
	if (!lasting_release(c, arrived))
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

/* Send the queued control frame as the first data of a connection. Returns 0 on failure. */
static int send_control(struct conn *c)
{
	return tls_write(c, c->lasting->word, c->lasting->word_size) > 0 && tls_flush(c) >= 0;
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
	send_control(c);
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
		if (!send_control(retry)) {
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
	if (l->got - l->told >= ACK_WITH_DATA) /* lets the peer free its copy */
		l->owe = c->again = 1;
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
