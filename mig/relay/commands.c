/* commands: what the owner sends on the relay's control socket (mig/trust/relay_control.py).
 *
 * Each message is a command (struct order), most with two descriptors:
 *   'C', 'S'  Speak TLS as client or server; 'L' is a client whose connection is resumable (resume.c). The descriptors are the TCP
 *             socket and one end of a unix stream socketpair, whose other end the owner uses as the connection. The first HEADER bytes
 *             there are the handshake report: the peer's certificate digest, or the error. The owner decides whether to trust the peer.
 *             EOF is forwarded in both directions. The command's number identifies the connection from now on.
 *   'D'       As 'S', from the owner's file server, which shares the socket. Its data does not pass the barrier, which waits for it.
 *   'F'       The idle connection with that number carries FUSE messages from now on, from /dev/fuse (the first descriptor) instead of
 *             the socket. The second descriptor, an eventfd, is signaled when that ends. A third is the shared memory of cache.c.
 *   'T', 'N'  Likewise for IP packets, from a TUN device (one descriptor) or from a netfilter queue. A queue comes with raw sockets for
 *             outgoing IPv4 and IPv6 (three descriptors) and optionally a packet socket (a fourth). See tunnel.c.
 *   'P', 'R'  Pause or resume a packet tunnel. The descriptor is an eventfd that is signaled on completion.
 *   'Q'       Write that tunnel's byte counts (carried in struct conn) to the descriptor. Nothing is written if it has ended.
 *   'B'       The descriptor is a socket to the file server. Data for accepted connections passes its barrier from now on (barrier.c).
 *   'H'       The next data on the connection with that number passes the barrier. Other data on that connection does not, from now on.
 *   'V'       The descriptors are a socket to the owner and an epoll set. Input and file replies wait for earlier signals (signal_order.c).
 *   'J'       The file server's connection with that number carries replies to requests.
 *   'W'       Abort the owner's FUSE mount when the owner dies. See watchdog.c for the three descriptors.
 *   'O'       All output of the owner's guest passes this relay, so its mount may write behind (behind.c).
 *   'Y'       The descriptors are detached mounts of the host's /usr and, optionally, /opt (local_copies.c).
 *   'E'       Close the descriptor when home has executed the writes that were acknowledged so far.
 *   'U', 'K'  Exempt the connection with that number from release_order.c, or close the descriptor when output would pass that.
 *   'Z'       Exempt the connection with that number from that, and from waiting for writes.
 *   'G'       Hold the guest's changes to files while its output is in flight. See output_order_connect for the descriptors and the number.
 *   'M'       Hold output that names a young child or follows a sync. See pid_barrier_connect for the descriptors.
 *   'm'       The connection with that number carries such output.
 *   'I'       Copy between a pipe and the connection with that number, until further notice. See offload.c for the three descriptors.
 *   'X'       Close the connection with that number.
 *   'A'       The connection's server has a new address, which follows the command.
 */
#include "relay.h"
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <unistd.h>

enum { SOCKET_BUFFER = 1 << 20, DESCRIPTORS = 4 };
enum { RESERVED = 64 }; /* the highest descriptors are for BARRIERS */
static const char BARRIERS[] = "BEGKMVW"; /* the owner would take the loss of one of these commands for its success */
static const char PER_CONNECTION[] = "CSLDI";
static rlim_t unreserved;

struct order {
	uint64_t number;
	char what, paused;
	union {
		struct {
			uint16_t queue, mtu;
		};
		unsigned char mac[6];
	};
};

struct command {
	struct order order;
	union {
		struct sockaddr_storage address;
		struct offload_order offload;
	};
};

void commands_prepare(void)
{
	struct rlimit files;
	if (getrlimit(RLIMIT_NOFILE, &files))
		die("getrlimit");
	unreserved = files.rlim_cur - (files.rlim_cur > 2 * RESERVED ? RESERVED : 0);
}

static struct conn *find_conn(uint64_t number)
{
	struct conn *c = all;
	while (c && (c->number != number || c->dead))
		c = c->next;
	return c;
}

/* Replace the connection's plaintext socket with a FUSE, TUN or queue descriptor. Returns 0 on failure. */
static int carry(struct conn *c, int kind, int plain)
{
	if (!c || !c->handshake_done || c->fuse)
		return 0;
	if ((c->up.size < FUSE_BUFFER && !resize_buffer(&c->up, FUSE_BUFFER)) || !resize_buffer(&c->back, FUSE_BUFFER))
		return 0;
	if (c->plain >= 0) {
		forget(c->plain);
		close(c->plain);
	}
	c->plain = plain, c->fuse = kind, c->plain_in = PERHAPS, c->plain_full = 0;
	fcntl(plain, F_SETFL, O_NONBLOCK);
	add(plain, c);
	return 1;
}

static void carry_fuse(struct conn *c, int fuse, int down, int shared)
{
	if (!carry(c, FUSE, fuse)) {
		signal_eventfd(down);
		close(fuse);
		return;
	}
	c->down = down;
	if (shared >= 0)
		cache_attach(c, shared);
	pump(c);
}

static void carry_packets(struct conn *c, const struct order *order, const int *fds, int n)
{
	int kind = order->what == 'T' ? TUN : QUEUE;
	if (c && c->fuse == QUEUE && kind == QUEUE && n >= 3) { /* another queue */
		tunnel_close(c);
		forget(c->plain);
		close(c->plain);
		c->fuse = 0, c->plain = -1;
	}
	if ((kind == TUN ? n != 1 : n < 3) || !carry(c, kind, fds[0])) {
		for (int i = 0; i < n; i++)
			close(fds[i]);
		return;
	}
	c->paused = order->paused, c->queue = order->queue, c->mtu = order->mtu;
	memcpy(c->mac, order->mac, sizeof c->mac);
	c->ways = n - 1;
	memcpy(c->raw, fds + 1, c->ways * sizeof *fds);
	pump(c);
}

static void pause_packets(struct conn *c, int on, int done_fd)
{
	if (c) {
		c->paused = on;
		c->plain_in = c->plain_in ? c->plain_in : PERHAPS;
		pump(c);
		tunnel_report(c, 1);
	}
	signal_eventfd(done_fd);
}

static void open_connection(const struct order *order, int tcp, int plain)
{
	struct conn *c = calloc(1, sizeof *c);
	int is_server = order->what == 'S' || order->what == 'D';
	if (!c || !tls_begin(c, is_server) || !resize_buffer(&c->up, BUFFER) || !resize_buffer(&c->back, BUFFER)) {
		if (c) {
			tls_free(c);
			free(c->up.data);
			free(c->back.data);
		}
		free(c);
		close(tcp);
		close(plain);
		return;
	}
	c->number = order->number, c->tcp = tcp, c->plain = plain, c->down = -1, c->plain_in = PERHAPS;
	c->accepted = order->what == 'S';
	if (order->what == 'L' && !lasting_begin(c)) {
		free(c->lasting);
		c->lasting = NULL;
	}
	fcntl(c->tcp, F_SETFL, O_NONBLOCK);
	fcntl(c->plain, F_SETFL, O_NONBLOCK);
	setsockopt(c->plain, SOL_SOCKET, SO_SNDBUF, &(int){SOCKET_BUFFER}, sizeof(int));
	c->next = all;
	all = c;
	add(c->tcp, c);
	add(c->plain, c);
	pump(c);
}

/* Execute a command of that size that has no descriptors and names the connection c. */
static void change_connection(struct conn *c, const struct command *command, size_t size)
{
	switch (command->order.what) {
	case 'A':
		lasting_moved(c, (const struct sockaddr *)&command->address, size - sizeof command->order);
		break;
	case 'X':
		c->dead = 1;
		break;
	case 'J':
		c->carries_replies = 1;
		break;
	case 'm':
		c->carries_output = 1;
		break;
	case 'Z':
		c->ignores_writes = c->ignores_releases = c->again = 1, c->ticket = c->release_mark = 0;
		break;
	case 'H':
		c->holds_on_demand = 1;
		barrier_hold(c);
		break;
	case 'U':
		release_order_exempt(c, -1);
	}
}

/* Execute a command that has come with descriptors. The rest of fds is -1. */
static void take_descriptors(struct conn *c, const struct command *command, const int fds[DESCRIPTORS], int given)
{
	const struct order *order = &command->order;
	switch (order->what) {
	case 'C': case 'S': case 'L': case 'D':
		open_connection(order, fds[0], fds[1]);
		break;
	case 'F':
		carry_fuse(c, fds[0], fds[1], fds[2]);
		if (given > 2)
			close(fds[2]);
		break;
	case 'T': case 'N':
		carry_packets(c, order, fds, given);
		break;
	case 'P': case 'R':
		pause_packets(c, order->what == 'P', fds[0]);
		break;
	case 'Q':
		if (c && write(fds[0], c->carried, sizeof c->carried) < 0)
			perror("relay: counts");
		close(fds[0]);
		break;
	case 'I':
		offload_start(c, &command->offload, fds);
		break;
	case 'Y':
		local_copies_start(fds, given);
		break;
	case 'E':
		behind_notify(fds[0]);
		break;
	case 'U':
		release_order_exempt(c, fds[0]);
		break;
	case 'K':
		release_order_notify(fds[0]);
		break;
	case 'B':
		barrier_connect(fds[0]);
		add_socket(fds[0], BARRIER_EVENT);
		break;
	case 'G':
		output_order_connect(fds, order->number);
		add_socket(fds[0], ORDER_EVENT);
		break;
	case 'M':
		pid_barrier_connect(fds);
		add_socket(fds[0], PID_EVENT);
		break;
	case 'V':
		signal_order_connect(fds[0], fds[1]);
		add_socket(fds[0], SIGNAL_EVENT);
		break;
	case 'W':
		watchdog_arm(fds);
	}
}

/* Return whether a command must be dropped for lack of descriptors. The owner then gets EOF on those that it has sent. */
static int is_refused(char what, const int *fds, int given, int is_truncated)
{
	if (is_truncated && strchr(BARRIERS, what)) {
		errno = EMFILE;
		die("cannot keep the order of the guest's input and output");
	}
	return is_truncated || (given && strchr(PER_CONNECTION, what) && (rlim_t)fds[given - 1] >= unreserved);
}

int command_receive(void)
{
	struct command command;
	union {
		struct cmsghdr align;
		char space[CMSG_SPACE(DESCRIPTORS * sizeof(int))];
	} u;
	struct iovec iov = {&command, sizeof command};
	struct msghdr m = {.msg_iov = &iov, .msg_iovlen = 1, .msg_control = u.space, .msg_controllen = sizeof u.space};
	ssize_t n = recvmsg(control, &m, MSG_CMSG_CLOEXEC | MSG_DONTWAIT);
	if (n <= 0)
		return n < 0 && would_block();
	if (n < (ssize_t)sizeof command.order)
		return 1;
	struct conn *c = find_conn(command.order.number);
	struct cmsghdr *h = CMSG_FIRSTHDR(&m);
	int fds[DESCRIPTORS] = {-1, -1, -1, -1}, given = h && h->cmsg_type == SCM_RIGHTS ? (h->cmsg_len - CMSG_LEN(0)) / sizeof(int) : 0;
	if (given)
		memcpy(fds, CMSG_DATA(h), given * sizeof(int));
	if (is_refused(command.order.what, fds, given, m.msg_flags & MSG_CTRUNC)) {
		while (given)
			close(fds[--given]);
	} else if (given) {
		take_descriptors(c, &command, fds, given);
	} else if (command.order.what == 'O') {
		behind_start();
	} else if (c) {
		change_connection(c, &command, n);
	}
	return 1;
}
