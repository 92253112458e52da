/* tunnel: carries a guest's IP packets between its cell (a TUN or TAP device) and its home, over a connection of the relay.
 *
 * In the stream, each packet is a struct virtio_net_hdr (10 bytes) followed by the IP packet, whose length field delimits it. At home,
 * incoming packets are read from a netfilter queue at the point where home would have received them. The owner drops forwarded packets
 * from the queue; unread packets wait there. The cell's packets leave home through tunnel_out.c.
 *
 * A lone small packet probably has a sender waiting for the reply, so it is forwarded before anything else is done.
 *
 * A paused TUN device neither sends nor receives: packets for it are dropped, as on any network. A paused queue is not read, but the
 * cell's packets still go out.
 */
#include "relay.h"
#include "tunnel.h"
#include <arpa/inet.h>
#include <errno.h>
#include <linux/if_ether.h>
#include <linux/netfilter.h>
#include <linux/netfilter/nfnetlink.h>
#include <linux/netfilter/nfnetlink_queue.h>
#include <linux/netlink.h>
#include <linux/virtio_net.h>
#include <stddef.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

enum { MESSAGE = (PACKET + 512 + 7) & ~7, BATCH = 12 };
enum { QUEUED = 65520 }; /* bytes of a packet that a queue is sure to give whole: it cuts at 65531 */

int tunnel_parse(const unsigned char *p, size_t size, struct heads *h)
{
	memset(h, 0, sizeof *h);
	if (size >= 20 && p[0] >> 4 == 4) {
		h->size = p[2] << 8 | p[3], h->protocol = p[9];
		h->l4 = (p[0] & 15) * 4;
		if (h->l4 < 20 || h->size < h->l4)
			return 0;
		if ((p[6] & 0x3f) || p[7]) /* a fragment */
			h->l4 = 0;
	} else if (size >= 40 && p[0] >> 4 == 6) {
		h->v6 = 1, h->size = (p[4] << 8 | p[5]) + 40, h->protocol = p[6], h->l4 = 40;
	} else {
		return 0;
	}
	size_t least = h->protocol == IPPROTO_TCP ? 20 : h->protocol == IPPROTO_UDP ? 8 : SIZE_MAX;
	if (!h->l4 || h->size < least || h->size - least < h->l4) {
		h->l4 = 0;
	} else if (h->protocol == IPPROTO_TCP && size >= h->l4 + 20) {
		h->data = h->l4 + (p[h->l4 + 12] >> 4) * 4;
		if (h->data < h->l4 + 20 || h->data > h->size)
			h->l4 = h->data = 0;
	}
	return 1;
}

/* Mark the descriptor as drained until epoll reports it again. */
static void read_empty(struct conn *c)
{
	if (c->plain_in == PERHAPS)
		c->plain_in = 0;
}

/* -- TUN ---------------------------------------------------------------------------------------------------------------------- */

/* Return the size of the device's Ethernet header, which the stream omits. */
static int link_header(const struct conn *c)
{
	return memcmp(c->mac, (char[ETH_ALEN]){0}, ETH_ALEN) ? ETH_HLEN : 0;
}

/* Adjust the struct virtio_net_hdr at p for a link header that is added or removed. */
static void shift_offsets(unsigned char *p, int by)
{
	struct virtio_net_hdr v;
	memcpy(&v, p, VNET);
	v.hdr_len += v.hdr_len ? by : 0;
	v.csum_start += v.flags & VIRTIO_NET_HDR_F_NEEDS_CSUM ? by : 0;
	memcpy(p, &v, VNET);
}

static ssize_t read_packet(struct conn *c, unsigned char *to)
{
	struct ethhdr e;
	int link = link_header(c);
	ssize_t n = readv(c->plain, (struct iovec[]){{to, VNET}, {&e, link}, {to + VNET, PACKET - VNET}}, 3);
	if (n <= 0)
		return n;
	shift_offsets(to, -link);
	return n < VNET + link ? VNET : n - link;
}

static ssize_t write_packet(struct conn *c, unsigned char *from, const struct heads *h)
{
	struct ethhdr e = {.h_proto = htons(h->v6 ? ETH_P_IPV6 : ETH_P_IP)};
	int link = link_header(c);
	memcpy(e.h_dest, c->mac, ETH_ALEN);
	shift_offsets(from, link);
	return writev(c->plain, (struct iovec[]){{from, VNET}, {&e, link}, {from + VNET, h->size}}, 3);
}

static ssize_t read_tun(struct conn *c, unsigned char *to, size_t room)
{
	size_t n = 0;
	int packets = 0;
	while (room - n >= PACKET) {
		ssize_t k = read_packet(c, to + n);
		struct heads h;
		if (k <= 0) {
			c->alone = packets < 2;
			if (n && errno == EAGAIN)
				read_empty(c);
			return n ? (ssize_t)n : k;
		}
		if (k > VNET && tunnel_parse(to + n + VNET, k - VNET, &h) && h.size == (size_t)k - VNET)
			n += k;
		packets++;
		if (c->alone && n) {
			c->alone = 0; /* unless nothing is found after it */
			return n;
		}
	}
	return n;
}

int tunnel_has_data(const unsigned char *p, size_t n)
{
	struct heads h;
	for (; n > VNET && tunnel_parse(p + VNET, n - VNET, &h); p += VNET + h.size, n -= VNET + h.size)
		if (h.data != h.size || p[VNET + h.l4 + 13] & (FIN | SYN))
			return 1;
	return 0;
}

uint64_t tunnel_search(const unsigned char *p, size_t n, size_t most)
{
	struct heads h;
	uint64_t last = 0, ticket;
	for (; n >= VNET && tunnel_parse(p + VNET, n - VNET, &h) && h.size <= n - VNET; p += VNET + h.size, n -= VNET + h.size) {
		size_t payload = h.protocol == IPPROTO_UDP ? h.l4 + 8 : h.data;
		if (h.l4 && h.size < most && (ticket = pid_barrier_search(p + VNET + payload, h.size - payload)))
			last = ticket;
	}
	return last;
}

/* -- the queue at home -------------------------------------------------------------------------------------------------------- */

/* A verdict needs CAP_NET_ADMIN, so the owner gives it (verdicts.py).  If the report cannot be sent now, the next one covers it. */
static void report(struct conn *c, struct forwarded *f, uint32_t least)
{
	if (!f->undropped || f->undropped < least)
		return;
	union {
		struct cmsghdr h;
		char space[CMSG_SPACE(sizeof(int))];
	} u = {.h = {CMSG_LEN(sizeof(int)), SOL_SOCKET, SCM_RIGHTS}};
	struct iovec v[] = {{&f->taken, sizeof f->taken}, {&f->queue, sizeof f->queue}};
	struct msghdr m = {.msg_iov = v, .msg_iovlen = 2, .msg_control = u.space, .msg_controllen = sizeof u.space};
	memcpy(CMSG_DATA(&u.h), &c->plain, sizeof(int));
	if (sendmsg(control, &m, MSG_DONTWAIT | MSG_NOSIGNAL) > 0)
		f->undropped = 0;
}

void tunnel_report(struct conn *c, uint32_t least)
{
	report(c, &c->forwarded[0], least);
	report(c, &c->forwarded[1], least);
}

/* Convert a queued packet to the TUN format. An unverified checksum is left for the cell to verify. */
static size_t to_tun_format(struct conn *c, unsigned char *to, const unsigned char *packet, size_t size, uint32_t info)
{
	struct virtio_net_hdr h = {0};
	struct heads at;
	if (!tunnel_parse(packet, size, &at))
		return 0;
	if (at.size != size) {
		/* A connection that was made on home's loopback has larger segments than the queue gives whole, and would repeat them for ever. */
		if (size > QUEUED && at.data && !(info & NFQA_SKB_GSO))
			icmp_error(c, packet, &at, QUEUED);
		return 0;
	}
	if (at.l4 && info & (NFQA_SKB_CSUMNOTREADY | NFQA_SKB_GSO))
		h.flags = VIRTIO_NET_HDR_F_NEEDS_CSUM, h.csum_start = at.l4, h.csum_offset = at.protocol == IPPROTO_TCP ? 16 : 6;
	if (at.data && info & NFQA_SKB_GSO && size > c->mtu && c->mtu > at.data)
		h.gso_type = at.v6 ? VIRTIO_NET_HDR_GSO_TCPV6 : VIRTIO_NET_HDR_GSO_TCPV4, h.gso_size = c->mtu - at.data, h.hdr_len = at.data;
	memcpy(to, &h, VNET);
	memcpy(to + VNET, packet, size);
	return VNET + size;
}

/* Parse one netlink message from the queue, and copy its packet to the stream at to. */
static size_t unpack(struct conn *c, unsigned char *message, size_t size, unsigned char *to)
{
	struct nlmsghdr *h = (struct nlmsghdr *)message;
	unsigned char *a = message + NLMSG_HDRLEN + sizeof(struct nfgenmsg), *packet = NULL;
	size_t packet_size = 0;
	uint32_t info = 0;
	if (size < NLMSG_HDRLEN || h->nlmsg_type != (NFNL_SUBSYS_QUEUE << 8 | NFQNL_MSG_PACKET) || h->nlmsg_len > size)
		return 0;
	uint16_t queue = ntohs(((struct nfgenmsg *)(message + NLMSG_HDRLEN))->res_id);
	struct forwarded *f = &c->forwarded[queue != c->queue];
	while (a + NLA_HDRLEN <= message + h->nlmsg_len) {
		struct nlattr *t = (struct nlattr *)a;
		if (t->nla_len < NLA_HDRLEN || a + t->nla_len > message + h->nlmsg_len)
			break;
		uint32_t word = 0;
		if (t->nla_len >= NLA_HDRLEN + 4)
			memcpy(&word, a + NLA_HDRLEN, 4);
		switch (t->nla_type & NLA_TYPE_MASK) {
		case NFQA_PACKET_HDR:
			f->taken = ntohl(word), f->undropped++, f->queue = queue;
			break;
		case NFQA_SKB_INFO:
			info = ntohl(word);
			break;
		case NFQA_PAYLOAD:
			packet = a + NLA_HDRLEN, packet_size = t->nla_len - NLA_HDRLEN;
			break;
		}
		a += NLA_ALIGN(t->nla_len);
	}
	return packet ? to_tun_format(c, to, packet, packet_size, info) : 0;
}

static ssize_t read_queue(struct conn *c, unsigned char *to, size_t room)
{
	static _Alignas(8) unsigned char message[BATCH][MESSAGE]; /* whose fields are aligned */
	size_t n = 0;
	int k = BATCH;
	while (k == BATCH && room - n >= (size_t)BATCH * PACKET) {
		struct mmsghdr m[BATCH];
		struct iovec v[BATCH];
		memset(m, 0, sizeof m);
		for (int i = 0; i < BATCH; i++) {
			v[i] = (struct iovec){message[i], MESSAGE};
			m[i].msg_hdr.msg_iov = &v[i], m[i].msg_hdr.msg_iovlen = 1;
		}
		k = recvmmsg(c->plain, m, BATCH, MSG_DONTWAIT, NULL);
		if (k <= 0)
			break;
		for (int i = 0; i < k; i++)
			n += unpack(c, message[i], m[i].msg_len, to + n);
	}
	if (k < BATCH && (k >= 0 || errno == EAGAIN))
		read_empty(c);
	if (!n && (k > 0 || errno == ENOBUFS))
		errno = ENOENT; /* packets were lost, or were none: look again */
	return n ? (ssize_t)n : -1;
}

ssize_t tunnel_read(struct conn *c, unsigned char *to, size_t room)
{
	ssize_t n = c->fuse == TUN ? read_tun(c, to, room) : read_queue(c, to, room);
	if (n > 0)
		c->carried[0] += n;
	return n;
}

void tunnel_close(struct conn *c)
{
	tunnel_report(c, 1);
	memset(c->forwarded, 0, sizeof c->forwarded);
	while (c->ways)
		close(c->raw[--c->ways]);
}

/* Deliver the complete packets received from the peer, to the TUN device or the raw sockets. */
int tunnel_answer(struct conn *c)
{
	struct buffer *b = &c->back;
	int moved = 0;
	while (b->to - b->from >= VNET + 40 || (b->to - b->from >= VNET + 20 && b->data[b->from + VNET] >> 4 == 4)) {
		unsigned char *p = b->data + b->from + VNET;
		struct heads h;
		if (!tunnel_parse(p, b->to - b->from - VNET, &h)) {
			c->tls_end = c->broken = c->plain_gone = 1; /* not our protocol */
			return 1;
		}
		if (b->to - b->from < VNET + h.size)
			break;
		if (c->fuse == QUEUE)
			tunnel_send(c, p, &h);
		else if (!c->paused && write_packet(c, p - VNET, &h) < 0 && errno == EBADFD)
			c->plain_end = c->plain_gone = 1; /* the cell is gone */
		b->from += VNET + h.size, c->carried[1] += VNET + h.size;
		moved = 1;
	}
	if (c->fuse == QUEUE)
		tunnel_flush(c);
	if (b->from) {
		memmove(b->data, b->data + b->from, b->to - b->from);
		b->to -= b->from, b->from = 0;
	}
	return moved;
}
