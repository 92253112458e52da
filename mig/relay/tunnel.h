/* Declarations shared by the two parts of the packet tunnel (tunnel.c, tunnel_out.c). */
#ifndef RELAY_TUNNEL_H
#define RELAY_TUNNEL_H

enum { VNET = 10, PACKET = 65535 + 40 + VNET }; /* the sizes of struct virtio_net_hdr, and of the largest packet with it */
enum { FIN = 0x01, SYN = 0x02, PSH = 0x08, CWR = 0x80 };

/* The parsed headers of a packet. */
struct heads {
	int v6, protocol;
	size_t size;          /* the packet's length according to its header */
	size_t l4;            /* where TCP or UDP begins; 0: neither, or a part of a larger packet */
	size_t data;          /* where the data of TCP begins */
};

int tunnel_parse(const unsigned char *p, size_t size, struct heads *h);     /* 0: it is no IP packet */
void tunnel_send(struct conn *c, unsigned char *p, const struct heads *h); /* a packet of the cell leaves home, perhaps in a batch */
void tunnel_flush(struct conn *c);                                         /* send that batch */
void icmp_error(struct conn *c, const unsigned char *packet, const struct heads *h, size_t mtu);
#endif
