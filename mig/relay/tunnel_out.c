/* tunnel_out: a cell's packets leave its home through raw sockets, as if home had sent them.
 *
 * Large TCP segments are sent whole if possible (mig/network/large_segments.py), and are segmented here otherwise.
 */
#include "relay.h"
#include "tunnel.h"
#include <arpa/inet.h>
#include <errno.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/virtio_net.h>
#include <netinet/ip.h>
#include <netinet/ip6.h>
#include <stddef.h>
#include <string.h>
#include <sys/uio.h>
#include <unistd.h>

enum { SEGMENTS = 64, HEADS = 128 };
enum { LARGE = 2, LOOPBACK = 1 }; /* index of the socket for large segments; ifindex of the loopback interface */

/* Return the ones' complement sum of the 16-bit words at p, added to s. */
static uint32_t sum(const unsigned char *p, size_t n, uint64_t s)
{
	for (; n >= 4; p += 4, n -= 4) {
		uint32_t v;
		memcpy(&v, p, 4);
		s += v;
	}
	if (n >= 2) {
		uint16_t v;
		memcpy(&v, p, 2);
		s += v, p += 2, n -= 2;
	}
	if (n)
		s += *p;
	while (s >> 16)
		s = (s & 0xffff) + (s >> 16);
	return (uint32_t)s;
}

static uint32_t pseudo(const unsigned char *p, const struct heads *h, size_t l4_size)
{
	uint32_t s = h->v6 ? sum(p + 8, 32, 0) : sum(p + 12, 8, 0);
	return s + htons(h->protocol) + htons(l4_size);
}

/* Outgoing packets for each address family, batched for sendmmsg. */
static struct out {
	struct mmsghdr m[SEGMENTS];
	struct iovec v[SEGMENTS][2];
	union address {
		struct sockaddr_in v4;
		struct sockaddr_in6 v6;
	} to[SEGMENTS];
	_Alignas(struct cmsghdr) unsigned char from[SEGMENTS][CMSG_SPACE(sizeof(struct in6_pktinfo))];
	unsigned char head[SEGMENTS][HEADS];
	int n;
} out[2];

static void put_number(unsigned char *p, size_t n)
{
	p[0] = n >> 8, p[1] = n;
}

static void put_checksum(unsigned char *at, uint32_t s, int udp)
{
	uint16_t check = ~s;
	if (!check && udp)
		check = 0xffff;
	memcpy(at, &check, 2);
}

/* Send an ICMP error to the sender of a packet, which is at home: "too big" for this mtu, or "administratively prohibited" if it is 0. */
void icmp_error(struct conn *c, const unsigned char *packet, const struct heads *h, size_t mtu)
{
	unsigned char p[HEADS] = {0};
	size_t head = h->v6 ? 40 : 20, from = h->v6 ? 8 : 12, address = h->v6 ? 16 : 4, size = 8 + h->l4 + (mtu ? 20 : 8);
	unsigned char *icmp = p + head;
	struct heads mine = {.v6 = h->v6, .protocol = h->v6 ? IPPROTO_ICMPV6 : IPPROTO_ICMP};
	union address to = {.v6.sin6_family = h->v6 ? AF_INET6 : AF_INET};
	if (h->v6) {
		p[0] = 0x60, p[6] = mine.protocol, p[7] = 64, icmp[0] = mtu ? 2 : 1, icmp[1] = mtu ? 0 : 1;
		put_number(p + 4, size);
	} else {
		p[0] = 0x45, p[9] = mine.protocol, p[8] = 64, icmp[0] = 3, icmp[1] = mtu ? 4 : 13;
		put_number(p + 2, head + size);
	}
	memcpy(p + from, packet + from + (mtu ? address : 0), address);
	memcpy(p + from + address, packet + from, address);
	memcpy(h->v6 ? (void *)&to.v6.sin6_addr : &to.v4.sin_addr, packet + from, address);
	put_number(icmp + 6, mtu);
	memcpy(icmp + 8, packet, size - 8);
	put_checksum(icmp + 2, sum(icmp, size, h->v6 ? pseudo(p, &mine, size) : 0), 0);
	sendto(c->raw[h->v6], p, head + size, MSG_DONTWAIT, (struct sockaddr *)&to, sizeof to);
}

/* Return whether a datagram begins as those of QUIC's first flight (version 1, 2 or a draft), DTLS or STUN do. */
static int is_handshake(const unsigned char *p, size_t n)
{
	if (n >= 1200 && p[0] & 0x80)
		return !memcmp(p + 1, "\0\0\0\1", 4) || !memcmp(p + 1, "\x6b\x33\x43\xcf", 4) || !memcmp(p + 1, "\xff\0\0", 3);
	if (n >= 13 && p[0] >= 20 && p[0] <= 25 && p[1] == 0xfe && (p[2] == 0xff || p[2] == 0xfd))
		return !p[3] && (size_t)(p[11] << 8 | p[12]) <= n - 13;
	return n >= 20 && !memcmp(p + 4, "\x21\x12\xa4\x42", 4);
}

/* Return whether a UDP packet is a handshake to port 443 or 853, or follows one from its port to the same server. Only that tells the
 * later packets from other ciphertext, so this must see all packets. */
static int is_in_session(const unsigned char *packet, const struct heads *h)
{
	static uint16_t servers[1 << 16]; /* by source port: the checksum of the destination, which is never 0 */
	const unsigned char *udp = packet + h->l4;
	int port = udp[2] << 8 | udp[3];
	if (port != 443 && port != 853)
		return 0;
	uint16_t server = sum(packet + (h->v6 ? 24 : 16), h->v6 ? 16 : 4, port), *known = &servers[udp[0] << 8 | udp[1]];
	if (is_handshake(udp + 8, h->size - h->l4 - 8))
		*known = server;
	return *known == server;
}

/* Return whether a datagram's sender waits for an answer, as far as its port and its payload tell. Such a client notices a loss, and it
 * tries servers that may be unreachable. */
static int is_query(uint16_t port, const unsigned char *packet, const struct heads *h)
{
	const unsigned char *p = packet + h->l4 + 8;
	size_t n = h->size - h->l4 - 8;
	switch (port) {
	case 53: case 5353: case 5355: /* DNS: a question or an answer, and fewer than 256 records of each kind */
		return n >= 12 && !(p[4] | p[6] | p[8] | p[10]) && (p[5] | p[7]);
	case 123: /* NTP up to version 4, from a peer, a client or ntpq */
		return n >= 12 && p[0] >> 3 & 7 && (p[0] >> 3 & 7) <= 4 && ((p[0] & 7) == 6 || ((p[0] & 5) == 1 && n >= 48));
	}
	return is_in_session(packet, h);
}

/* Handle a packet that home's kernel did not send. TCP retransmits, but the guest takes a datagram for sent. So a refusal becomes an ICMP
 * error, and the owner hears of the first refusal and the first overflow (mig/network/drops.py). */
static void not_sent(struct conn *c, const struct iovec parts[2], int error)
{
	const unsigned char *head = parts[0].iov_base;
	size_t size = parts[0].iov_len;
	struct heads h;
	if (!tunnel_parse(head, size, &h) || (h.v6 && h.protocol == IPPROTO_FRAGMENT ? head[40] : h.protocol) != IPPROTO_UDP)
		return;
	int is_full = error == EAGAIN || error == ENOBUFS || error == ENOMEM, has_ports = h.l4 && h.l4 + 8 <= size;
	uint16_t port = has_ports ? head[h.l4 + 2] << 8 | head[h.l4 + 3] : 0;
	if (has_ports && !is_full && error != EMSGSIZE)
		icmp_error(c, head, &h, 0);
	const unsigned char *packet = (unsigned char *)parts[1].iov_base - size; /* only TCP has its head elsewhere */
	if (c->has_reported[is_full] || (has_ports && is_query(port, packet, &h)))
		return;
	struct iovec v[] = {{&error, sizeof error}, {&port, sizeof port}, {(void *)(head + (h.v6 ? 24 : 16)), h.v6 ? 16 : 4}};
	c->has_reported[is_full] = sendmsg(control, &(struct msghdr){.msg_iov = v, .msg_iovlen = 3}, MSG_DONTWAIT | MSG_NOSIGNAL) > 0;
}

void tunnel_flush(struct conn *c)
{
	for (int v6 = 0; v6 < 2; v6++) {
		struct out *o = &out[v6];
		for (int at = 0; at < o->n;) {
			int k = sendmmsg(c->raw[v6], o->m + at, o->n - at, MSG_DONTWAIT);
			if (k > 0) {
				at += k; /* the error of the next, if any, is lost: it is tried again */
			} else if (errno != EINTR) {
				not_sent(c, o->v[at], errno);
				at++;
			}
		}
		o->n = 0;
	}
}

/* data must stay there until the flush */
static void put(struct conn *c, int v6, const unsigned char *head, size_t head_size, unsigned char *data, size_t size)
{
	struct out *o = &out[v6];
	int i = o->n++;
	memcpy(o->head[i], head, head_size);
	memset(&o->to[i], 0, sizeof o->to[i]);
	if (v6) {
		o->to[i].v6.sin6_family = AF_INET6;
		memcpy(&o->to[i].v6.sin6_addr, head + 24, 16);
	} else {
		o->to[i].v4.sin_family = AF_INET;
		memcpy(&o->to[i].v4.sin_addr, head + 16, 4);
	}
	/* the kernel does not route by the source in the header, and home may have routing rules by source */
	size_t info = v6 ? sizeof(struct in6_pktinfo) : sizeof(struct in_pktinfo);
	struct cmsghdr *from = memset(o->from[i], 0, sizeof o->from[i]);
	from->cmsg_len = CMSG_LEN(info), from->cmsg_level = v6 ? IPPROTO_IPV6 : IPPROTO_IP, from->cmsg_type = v6 ? IPV6_PKTINFO : IP_PKTINFO;
	memcpy(CMSG_DATA(from) + (v6 ? 0 : offsetof(struct in_pktinfo, ipi_spec_dst)), head + (v6 ? 8 : 12), v6 ? 16 : 4);
	o->v[i][0] = (struct iovec){o->head[i], head_size};
	o->v[i][1] = (struct iovec){data, size};
	o->m[i].msg_hdr = (struct msghdr){.msg_name = &o->to[i], .msg_namelen = v6 ? sizeof o->to[i].v6 : sizeof o->to[i].v4, .msg_iov = o->v[i],
	                                  .msg_iovlen = 2, .msg_control = o->from[i], .msg_controllen = CMSG_SPACE(info)};
	if (o->n == SEGMENTS)
		tunnel_flush(c);
}

/* Segment a large TCP packet in software, as GSO would. */
static void cut(struct conn *c, unsigned char *p, const struct heads *h, size_t each)
{
	uint32_t seq = 0;
	uint16_t id = p[4] << 8 | p[5];
	unsigned char s[HEADS], flags = p[h->l4 + 13];
	for (int i = 0; i < 4; i++)
		seq = seq << 8 | p[h->l4 + 4 + i];
	memcpy(s, p, h->data);
	for (size_t at = h->data; at < h->size;) {
		size_t n = h->size - at < each ? h->size - at : each;
		int first = at == h->data, last = at + n == h->size;
		if (h->v6) {
			put_number(s + 4, h->data - 40 + n);
		} else {
			put_number(s + 2, h->data + n);
			put_number(s + 4, id++);
			s[10] = s[11] = 0; /* its checksum is the kernel's */
		}
		for (int i = 0; i < 4; i++)
			s[h->l4 + 4 + i] = seq >> (24 - 8 * i);
		s[h->l4 + 13] = flags & ~(last ? 0 : FIN | PSH) & ~(first ? 0 : CWR);
		s[h->l4 + 16] = s[h->l4 + 17] = 0;
		size_t l4_size = h->data - h->l4 + n;
		put_checksum(s + h->l4 + 16, sum(p + at, n, sum(s + h->l4, h->data - h->l4, pseudo(s, h, l4_size))), 0);
		put(c, h->v6, s, h->data, p + at, n);
		at += n, seq += n;
	}
}

/* Send a large TCP packet unsegmented, through the packet socket. Returns 0 if it was not sent. */
static int send_whole(struct conn *c, unsigned char *p, const struct heads *h, size_t each)
{
	unsigned char s[HEADS], *hops = s + (h->v6 ? 7 : 8);
	struct virtio_net_hdr v = {
		.flags = VIRTIO_NET_HDR_F_NEEDS_CSUM, .gso_type = h->v6 ? VIRTIO_NET_HDR_GSO_TCPV6 : VIRTIO_NET_HDR_GSO_TCPV4,
		.hdr_len = ETH_HLEN + h->data, .gso_size = each, .csum_start = ETH_HLEN + h->l4, .csum_offset = 16,
	};
	struct ethhdr e = {.h_proto = htons(h->v6 ? ETH_P_IPV6 : ETH_P_IP)};
	struct sockaddr_ll to = {.sll_family = AF_PACKET, .sll_protocol = e.h_proto, .sll_ifindex = LOOPBACK};
	struct iovec parts[] = {{&v, VNET}, {&e, ETH_HLEN}, {s, h->data}, {p + h->data, h->size - h->data}};
	struct msghdr m = {.msg_name = &to, .msg_namelen = sizeof to, .msg_iov = parts, .msg_iovlen = 4};
	memcpy(s, p, h->data);
	if (c->ways <= LARGE || *hops == 255 || s[h->l4 + 13] & CWR)
		return 0;
	++*hops; /* the rule counts as one */
	if (!h->v6) {
		s[10] = s[11] = 0;
		put_checksum(s + 10, sum(s, h->l4, 0), 0);
	}
	tunnel_flush(c); /* keep the order of packets */
	return sendmsg(c->raw[LARGE], &m, MSG_DONTWAIT) > 0;
}

/* Complete the checksums of a packet from the cell, and send it as home's own. */
void tunnel_send(struct conn *c, unsigned char *p, const struct heads *h)
{
	struct virtio_net_hdr v;
	memcpy(&v, p - VNET, VNET);
	if (v.gso_type != VIRTIO_NET_HDR_GSO_NONE && h->data && h->data <= HEADS && v.gso_size) {
		if (!send_whole(c, p, h, v.gso_size))
			cut(c, p, h, v.gso_size);
		return;
	}
	if (v.flags & VIRTIO_NET_HDR_F_NEEDS_CSUM && h->l4) {
		unsigned char *check = p + h->l4 + (h->protocol == IPPROTO_TCP ? 16 : 6);
		check[0] = check[1] = 0;
		put_checksum(check, sum(p + h->l4, h->size - h->l4, pseudo(p, h, h->size - h->l4)), h->protocol == IPPROTO_UDP);
	}
	if (h->l4 && h->protocol == IPPROTO_UDP)
		is_in_session(p, h); /* notes a handshake */
	if (!h->l4)
		tunnel_flush(c); /* the firewall judges a datagram at its last fragment, which would pass if it were tried again */
	size_t head = h->size < 60 ? h->size : 60;
	put(c, h->v6, p, head, p + head, h->size - head);
}
