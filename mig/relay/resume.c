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
#include "resume.h"
#include <openssl/rand.h>
#include <stdlib.h>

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

/* Free the frames that the peer has acknowledged. Returns 0 if the acknowledgment is out of range. */
int lasting_release(struct conn *c, uint64_t arrived)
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
	if (c->plain_end && !l->end_queued && l->at == b->to && reserve(c, FRAME)) {
		frame(b->data + b->to, END, 0);
		b->to += FRAME;
		l->end_queued = 1;
	}
	while (!c->broken) {
		int between = !l->left_out || (l->word_size && l->word[3] == OK);
		if (between && !l->word_size && (l->owe || l->got - l->told >= (l->at < b->to ? ACK_WITH_DATA : ACK_ALONE))) {
			queue_control(l, ACK, NULL, 0, l->got, 1, 0);
			l->told = l->got, l->owe = 0;
		}
		if (between && l->word_size) {
			if (held_up(c, tls_write(c, l->word, l->word_size)))
				break;
			l->word_size = 0;
		} else if (l->at < b->to && (l->left_out || !waits_at_barrier(c))) {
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
	c->broken = c->broken || tls_flush(c) < 0;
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
		return lasting_release(c, le64(l->part + FRAME));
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
