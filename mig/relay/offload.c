/* offload: the relay copies between a pipe and the connection of its channel, so that the data bypasses the owner.
 *
 * The peer sees the channel's usual frames (mig/channels/frames.py), of which the relay handles only DATA and CREDIT. Anything else ends
 * the offload: another frame, the end of the pipe or of the connection, an idle pipe, or the owner's recall. The owner then gets all that
 * is undelivered as frames on its socket, so it continues as if it had copied the data itself.
 *
 * The command has three descriptors: a socket for the report, the owner's end of the connection, and the pipe. The owner does not use the
 * last two until it has the report: the sender's remaining credit, and whether the offload was refused (two i64). It recalls the pipe by
 * shutting down that socket. An offload must begin between two frames, so it is refused if the owner has unread data. If it cannot begin
 * for another reason, the socket is closed without a report.
 */
#include "relay.h"
#include "pipe_thread.h"
#include <limits.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { DATA = 1, CREDIT = 5, HEAD = 5, NUMBER = 4, MAX_PAYLOAD = 64 << 10 };
#define MAX_CREDIT ((int64_t)1 << 40)

struct offload {
	struct ring *ring;
	int report, is_ordered;
	int64_t granted;                   /* the position in the ring's stream up to which the sender has credit */
	unsigned char head[HEAD + NUMBER]; /* the beginning of the peer's current frame */
	size_t have, want;                 /* bytes of it in head, and how many are needed next */
	int64_t stored, left;              /* the payload of a DATA frame: bytes in the ring after filled, and bytes still to come */
	int64_t announced;                 /* filled, when the thread was last told of it */
};

static int64_t smaller(int64_t a, int64_t b)
{
	return a < b ? a : b;
}

static unsigned char *put_head(unsigned char *to, int kind, uint32_t size)
{
	*to = kind;
	return mempcpy(to + 1, &size, sizeof size);
}

static uint32_t number_at(const unsigned char *p)
{
	uint32_t n;
	memcpy(&n, p, sizeof n);
	return n;
}

/* Remove the ring's contents as DATA frames, as far as they fit into room. Returns their length. */
static size_t take_data(struct ring *r, unsigned char *to, int64_t room)
{
	int64_t used = 0, n;
	while ((n = ring_next_run(r, r->emptied, smaller(r->filled - r->emptied, MAX_PAYLOAD))) && used + HEAD + n <= room) {
		ring_copy(r, r->emptied, n, put_head(to + used, DATA, n));
		r->emptied += n;
		used += HEAD + n;
	}
	return used;
}

static void allow_reading(struct offload *o)
{
	struct ring *r = o->ring;
	int64_t limit = smaller(o->granted, r->emptied + r->size);
	if (limit > r->limit) {
		r->limit = limit;
		ring_wake(r);
	}
}

static void send_report(int fd, int64_t credit, int refused)
{
	int64_t report[] = {credit, refused};
	send(fd, report, sizeof report, MSG_DONTWAIT | MSG_NOSIGNAL); /* fails only if the owner has closed the channel */
}

/* Return whether the owner has read all that has come from the peer. */
static int is_quiet(const struct conn *c, int owners_end)
{
	return c->back.from == c->back.to && !c->tls_end && !poll(&(struct pollfd){.fd = owners_end, .events = POLLIN}, 1, 0);
}

void offload_start(struct conn *c, const struct offload_order *order, const int fds[3])
{
	int is_ours = c && c->handshake_done && !c->fuse && !c->offload && fds[2] >= 0;
	size_t returned = order->window + (order->window / (PIPE_BUF / 2) + 3) * HEAD; /* the most that hand_back writes: two runs exceed a page */
	struct offload *o = NULL;
	int refused = is_ours && !is_quiet(c, fds[1]);
	if (is_ours && !refused && (c->back.size >= returned || resize_buffer(&c->back, returned)))
		o = calloc(1, sizeof *o);
	close(fds[1]);
	if (o)
		o->ring = ring_start(fds[2], order->sends, order->in_runs, order->window);
	else
		close(fds[2]);
	if (!o || !o->ring) {
		if (refused)
			send_report(fds[0], order->credit, 1);
		close(fds[0]);
		free(o);
		return;
	}
	o->report = fds[0], o->granted = order->credit, o->want = HEAD, o->is_ordered = order->is_ordered;
	c->offload = o;
	c->plain_in = c->plain_in ? c->plain_in : PERHAPS; /* frames that the owner sent before the command */
	add_offload(o->report, c);
	add_offload(o->ring->to_loop, c);
	if (order->sends)
		allow_reading(o);
	pump(c);
}

void offload_stop(struct conn *c)
{
	if (c->offload)
		ring_stop(c->offload->ring);
}

void offload_free(struct conn *c)
{
	struct offload *o = c->offload;
	if (!o)
		return;
	forget(o->report);
	close(o->report);
	forget(o->ring->to_loop);
	ring_release(o->ring);
	free(o);
	c->offload = NULL;
}

/* -- from the peer ------------------------------------------------------------------------------------------------------------ */

size_t offload_space(struct conn *c, unsigned char **to)
{
	struct offload *o = c->offload;
	struct iovec parts[2];
	if (o->ring->stop)
		return 0;
	if (!o->left) {
		*to = o->head + o->have;
		return o->want - o->have;
	}
	ring_span(o->ring, o->ring->filled + o->stored, o->left, parts);
	*to = parts[0].iov_base;
	return parts[0].iov_len;
}

void offload_received(struct conn *c, size_t n)
{
	struct offload *o = c->offload;
	struct ring *r = o->ring;
	if (o->left) {
		o->stored += n, o->left -= n;
		if (!o->left) { /* only whole frames are written, so that a small write stays atomic among other writers of the pipe */
			ring_mark_run(r, r->filled, o->stored);
			r->filled += o->stored;
			o->stored = o->have = 0;
		}
		return;
	}
	if ((o->have += n) < o->want)
		return;
	uint32_t size = number_at(o->head + 1);
	if (!r->reads && o->head[0] == DATA && size && size <= smaller(MAX_PAYLOAD, r->emptied + r->size - r->filled)) {
		o->left = size;
	} else if (!r->reads || o->head[0] != CREDIT || size != NUMBER || o->granted - r->emptied > MAX_CREDIT) {
		ring_stop(r);
	} else if (o->want == HEAD) {
		o->want += NUMBER;
	} else {
		o->granted += number_at(o->head + HEAD);
		o->have = 0, o->want = HEAD;
		allow_reading(o);
	}
}

/* End the offload, whose thread has exited. The owner accounts for the frames that it gets here as for any others. */
static void hand_back(struct conn *c)
{
	struct offload *o = c->offload;
	struct ring *r = o->ring;
	struct buffer *b = &c->back;
	send_report(o->report, o->granted - r->emptied, 0);
	b->from = 0;
	b->to = r->reads ? 0 : take_data(r, b->data, b->size);
	ring_copy(r, r->filled, o->stored, mempcpy(b->data + b->to, o->head, o->have));
	b->to += o->have + o->stored;
	offload_free(c);
}

int offload_advance(struct conn *c)
{
	struct offload *o = c->offload;
	struct ring *r = o->ring;
	if (c->tls_end || c->broken || c->plain_end)
		ring_stop(r);
	if (r->done && (!r->reads || r->filled == r->emptied || c->plain_end)) {
		hand_back(c);
		return 1;
	}
	if (!r->reads && o->announced != r->filled) {
		o->announced = r->filled;
		ring_wake(r);
	}
	return 0;
}

/* -- to the peer -------------------------------------------------------------------------------------------------------------- */

int offload_is_ordered(const struct conn *c)
{
	return c->offload && c->offload->is_ordered;
}

int offload_has_frames(const struct conn *c)
{
	const struct offload *o = c->offload;
	if (!o)
		return 0;
	return o->ring->reads ? o->ring->filled > o->ring->emptied : !o->ring->stop && o->ring->emptied + o->ring->size > o->granted;
}

size_t offload_frames(struct conn *c, unsigned char *to, size_t room)
{
	struct offload *o = c->offload;
	struct ring *r = o->ring;
	if (!offload_has_frames(c))
		return 0;
	if (r->reads) {
		size_t n = take_data(r, to, room);
		allow_reading(o);
		return n;
	}
	uint32_t credit = smaller(r->emptied + r->size - o->granted, INT32_MAX);
	o->granted += credit;
	memcpy(put_head(to, CREDIT, NUMBER), &credit, NUMBER);
	return HEAD + NUMBER;
}
