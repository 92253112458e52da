/* transfer: moves the data of one connection between its plaintext side and TLS, as far as that is possible without blocking. */
#include "relay.h"
#include "fuse.h"
#include <errno.h>
#include <openssl/err.h>
#include <openssl/x509.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum { FUSE_HEADER = 16, ROUNDS = 4, UNANSWERED = 5 };

/* Send the handshake report. It is the first write to the owner's socket, so there is buffer space. */
void report_handshake(struct conn *c, int what, const char *text)
{
	unsigned char h[HEADER] = {what};
	X509 *cert = what == PROVED ? SSL_get0_peer_certificate(c->ssl) : NULL;
	unsigned int n = DIGEST;
	if (cert)
		X509_digest(cert, EVP_sha256(), h + 1, &n);
	snprintf((char *)h + 1 + DIGEST, TEXT, "%s", text);
	if (send(c->plain, h, sizeof h, MSG_NOSIGNAL) != sizeof h)
		c->plain_gone = 1;
}

static int handshake(struct conn *c)
{
	char text[TEXT];
	int r = tls_handshake(c);
	if (!r)
		return 0;
	c->handshake_done = 1;
	if (r > 0) {
		if (!lasting_negotiated(c))
			report_handshake(c, PROVED, SSL_get_cipher(c->ssl));
		return 1;
	}
	int saved = errno;
	unsigned long e = ERR_get_error();
	const char *reason = e ? ERR_reason_error_string(e) : NULL;
	int hung_up = ERR_GET_REASON(e) == SSL_R_UNEXPECTED_EOF_WHILE_READING || (!e && (!saved || saved == ECONNRESET || saved == EPIPE));
	snprintf(text, sizeof text, "%s", reason ? reason : saved ? strerror(saved) : "the peer closed the connection");
	report_handshake(c, !hung_up ? FAILED : BIO_number_read(SSL_get_rbio(c->ssl)) ? HUNG_UP : SILENT, text);
	free(c->lasting);
	c->lasting = NULL;
	c->tls_end = c->broken = 1;
	return 1;
}

int would_block(void)
{
	return errno == EAGAIN || errno == EINTR;
}

static void plain_is_full(struct conn *c, int full)
{
	if (c->plain_full != full) {
		c->plain_full = full;
		hand_over(c->plain, c);
	}
}

int waits_at_barrier(const struct conn *c)
{
	return c->ticket || c->signal_ticket || c->pid_ticket || c->release_mark;
}

int sooner(int a, int b)
{
	return a < 0 || (b >= 0 && b < a) ? b : a;
}

/* Return the milliseconds until a FUSE connection has messages of the relay's own to send, or -1. */
int own_timeout(struct conn *c)
{
	if (behind_excludes(c))
		return -1;
	return output_order_next() == c ? 0 : sooner(sooner(cache_timeout(c), behind_timeout(c)), prefetch_timeout(c));
}

/* Read plaintext from the owner's side into the up buffer. */
static int read_plain(struct conn *c)
{
	struct buffer *b = &c->up;
	unsigned char *to = b->data;
	size_t room = b->size;
	if (release_order_holds(c) || (!c->plain_in && own_timeout(c) && !offload_has_frames(c)))
		return 0;
	if (behind_excludes(c) || c->plain_end || c->paused || (c->lasting ? !lasting_take(c) : b->from != b->to))
		return 0;
	if (c->lasting)
		to = b->data + b->to + FRAME, room = c->fuse ? FUSE_BUFFER : BUFFER;
	int is_offloads_turn = c->offload && !c->plain_in && !c->is_held; /* the owner's frames go first */
	size_t own = is_offloads_turn ? offload_frames(c, to, room) : behind_overdue(c, to, room);
	if (own && offload_is_ordered(c) && output_order_hold(c, to, own))
		return 1;
	if (!own)
		own = cache_overdue(c, to);
	if (!own && !(own = prefetch_overdue(c, to)) && !behind_timeout(c))
		return 1; /* its requests were queued */
	size_t held = own ? 0 : output_order_take(c, to);
	if (!own && !held && c->fuse == FUSE && output_order_next() && behind_excludes(output_order_next()))
		return 0; /* more promises would keep that connection waiting */
	if (!own && !held && bulk_is_full(c))
		return 0;
	if (!held && c->is_held)
		return 0; /* packets and frames stay in order */
	ssize_t n = own || held ? (ssize_t)(own + held) : c->fuse > FUSE ? tunnel_read(c, to, room) : read(c->plain, to, room);
	if ((n < 0 && errno == EAGAIN) || (n > 0 && (size_t)n < room && !c->fuse && !held && c->plain_in == PERHAPS))
		c->plain_in = 0;
	if (n > 0 && c->fuse == FUSE && !own && !held) {
		release_order_request(to, n);
		if (!(n = statx_request(c, to, n)))
			return 1;
	}
	if (n < 0 && c->fuse == FUSE && errno == EAGAIN)
		release_order_drained();
	if (n > 0 && (c->fuse == FUSE || c->fuse == TUN) && !own && !held && output_order_hold(c, to, n))
		return 1;
	if (n > 0 && c->fuse == FUSE && !own && (fuse_answer_locally(c->plain, to, n) || !(n = prefetch_request(c, to, n))))
		return 1;
	if (n > 0 && c->lasting)
		lasting_taken(c, n);
	else if (n > 0)
		b->from = 0, b->to = n;
	else if (n < 0 && c->fuse && errno == ENOENT)
		return 1; /* the request was interrupted before it was read; of packets: none was of use */
	else if (n == 0 || !would_block())
		c->plain_end = 1;
	else
		return offload_has_frames(c);
	if (n > 0)
		pid_barrier_output(c, to, n);
	barrier_input(c);
	signal_order_input(c);
	behind_output(c);
	release_order_output(c);
	return 1;
}

static int upwards(struct conn *c)
{
	struct buffer *b = &c->up;
	int moved = read_plain(c), is_held = waits_at_barrier(c);
	if (c->lasting)
		moved |= lasting_send(c);
	while (!c->lasting && b->from < b->to && !c->broken && !is_held) {
		int n = tls_write(c, b->data + b->from, b->to - b->from);
		if (!n)
			break;
		moved = 1;
		if (n < 0)
			c->broken = 1;
		else
			b->from += n;
	}
	if (!c->lasting && !c->broken && tls_flush(c) < 0)
		c->broken = moved = 1;
	tunnel_report(c, REPORT_EVERY);
	if (c->broken)
		b->from = b->to;
	if (c->plain_end && b->from == b->to && !c->tls_eof_sent && (!c->lasting || c->broken) && (c->broken || (!is_held && tls_close(c)))) {
		shutdown(c->tcp, SHUT_WR);
		c->tls_eof_sent = moved = 1;
	}
	return moved;
}

/* Write complete replies to /dev/fuse, which takes one message per write. */
static int answer_fuse(struct conn *c)
{
	struct buffer *b = &c->back;
	int moved = 0;
	while (b->to - b->from >= FUSE_HEADER) {
		uint32_t length;
		memcpy(&length, b->data + b->from, sizeof length);
		if (length < FUSE_HEADER || length > b->size) {
			c->tls_end = c->broken = c->plain_gone = moved = 1; /* not our protocol */
			break;
		}
		if (b->to - b->from < length)
			break;
		size_t for_kernel = prefetch_reply(c, b->data + b->from, file_readahead_reply(c, b->data + b->from, length));
		/* ENOENT, EINVAL: the request was interrupted, nobody waits for this */
		if (for_kernel && !fuse_forward_reply(c, b->data + b->from, for_kernel) && errno != ENOENT && errno != EINVAL && !would_block()) {
			c->plain_end = c->plain_gone = moved = 1;
			break;
		}
		b->from += length;
		moved = 1;
	}
	if (b->from) {
		memmove(b->data, b->data + b->from, b->to - b->from);
		b->to -= b->from, b->from = 0;
	}
	return moved;
}

size_t plain_space(struct conn *c, unsigned char **to)
{
	if (c->offload)
		return offload_space(c, to);
	*to = c->back.data + c->back.to;
	return c->back.from ? 0 : c->back.size - c->back.to;
}

void plain_received(struct conn *c, size_t n)
{
	if (c->offload)
		offload_received(c, n);
	else
		c->back.to += n;
}

static int downwards(struct conn *c)
{
	struct buffer *b = &c->back;
	unsigned char *to;
	size_t room;
	int moved = 0;
	if (b->from == b->to)
		b->from = b->to = 0;
	if (c->lasting)
		moved = lasting_receive(c);
	while (!c->lasting && !c->tls_end && tls_in(c) && (room = plain_space(c, &to))) {
		int n = tls_read(c, to, room);
		if (!n)
			break;
		moved = 1;
		if (n > 0) {
			plain_received(c, n);
			continue;
		}
		c->tls_end = 1;
		if (n != TLS_CLOSED)
			c->broken = 1;
	}
	if (moved && !behind_has(c))
		own_writes_suspend();
	if (c->offload)
		moved |= offload_advance(c);
	if (c->fuse && !c->plain_gone)
		moved |= c->fuse > FUSE ? tunnel_answer(c) : answer_fuse(c);
	while (b->from < b->to && !c->plain_gone && !c->fuse) {
		ssize_t n = send(c->plain, b->data + b->from, b->to - b->from, MSG_NOSIGNAL);
		if (n > 0) {
			b->from += n;
			moved = 1;
			continue;
		}
		if (would_block())
			plain_is_full(c, 1);
		else
			c->plain_gone = moved = 1;
		break;
	}
	if (c->plain_gone)
		b->from = b->to;
	if (c->plain_full && b->from == b->to)
		plain_is_full(c, 0);
	if (c->tls_end && (b->from == b->to || c->fuse) && !c->offload && !c->plain_eof_sent) {
		if (c->fuse)
			c->dead = 1; /* pending requests fail once no process holds the device */
		else
			shutdown(c->plain, SHUT_WR);
		c->plain_eof_sent = moved = 1;
	}
	return moved;
}

/* Return whether the owner has closed its socket, rather than only shut down writing. */
int owner_closed(struct conn *c)
{
	if (c->fuse)
		return 0;
	struct pollfd p = {.fd = c->plain};
	return poll(&p, 1, 0) == 1 && p.revents & (POLLHUP | POLLERR);
}

/* Return whether closing c loses none of our data. A closed socket answers the peer's data with a reset, and discards what the peer has not
 * acknowledged. A silent peer is left to the kernel. */
static int may_close(struct conn *c)
{
	struct tcp_info info = {0};
	socklen_t n = sizeof info;
	if (c->lasting)
		return lasting_settled(c);
	return c->tls_end || getsockopt(c->tcp, IPPROTO_TCP, TCP_INFO, &info, &n) || info.tcpi_state != TCP_FIN_WAIT1 ||
	       info.tcpi_retransmits + info.tcpi_probes >= UNANSWERED;
}

void pump(struct conn *c)
{
	int moved = 1;
	if (c->plain < 0 || lasting_resumes(c)) {
		lasting_reconnect(c);
		return;
	}
	/* bounded, so that a request on one connection does not wait behind a flood on another */
	for (int i = 0; moved && i < ROUNDS; i++) {
		if (!c->handshake_done) {
			if (owner_closed(c)) { /* the owner has timed out */
				c->dead = 1;
				return;
			}
			moved = handshake(c);
			if (lasting_resumes(c)) {
				lasting_reconnect(c);
				return;
			}
			continue;
		}
		moved = downwards(c);
		moved |= upwards(c);
		if (c->fuse > FUSE && !c->plain_end && !c->tls_end && !c->broken)
			moved = moved && (c->plain_in || tls_in(c));
		if (c->fuse && c->plain_end)
			c->dead = 1; /* unmounted */
		/* finished in both directions, or the owner is gone, or the connection is broken */
		if (c->tls_eof_sent && (c->plain_eof_sent || c->plain_gone || owner_closed(c)) && (c->broken || may_close(c)))
			c->dead = 1;
		if (c->broken && c->tls_end && c->plain_eof_sent)
			c->dead = 1;
		if (c->dead)
			return;
	}
	c->again = moved;
}
