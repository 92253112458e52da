/* relay: TLS 1.3 between a local plaintext socket and a TCP connection. One process serves all connections of its owner.
 *
 *   relay --make FILE                 write a new private key and self-signed certificate (PEM) to FILE, which must not exist
 *   relay --serve FILE --control N    serve; N is a SOCK_SEQPACKET unix socket
 *
 * Each message on N is a command (struct order), most with two descriptors:
 *   'C', 'S'  Speak TLS as client or server; 'L' is a client whose connection is resumable (resume.c). The descriptors are the TCP
 *             socket and one end of a unix stream socketpair, whose other end the owner uses as the connection. The first HEADER bytes
 *             there are the handshake report: the peer's certificate digest, or the error. The owner decides whether to trust the peer.
 *             EOF is forwarded in both directions. The command's number identifies the connection from now on.
 *   'D'       As 'S', from the owner's file server, which shares N. Its data does not pass the barrier, which waits for that data.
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
 *   'M'       Hold output that names a young child. See pid_barrier_connect for the descriptors.
 *   'm'       The connection with that number carries such output.
 *   'I'       Copy between a pipe and the connection with that number, until further notice. See offload.c for the three descriptors.
 *   'X'       Close the connection with that number.
 *   'A'       The connection's server has a new address, which follows the command.
 * After N is closed, the process exits with its last connection, so it outlives an owner that has passed connections on. FUSE and packet
 * connections end with their owner, because no other process has the mount or the guest.
 *
 * The only messages from the relay to the owner are reports of forwarded packets, and of datagrams that were not sent (tunnel.c).
 *
 * The relay runs without privileges (confine.c). It has no policy and checks no names: certificates only carry keys, and the owner knows
 * whose they are (mig.trust.store).
 */
#include "relay.h"
#include "../trust/tls.h"
#include <errno.h>
#include <fcntl.h>
#include <openssl/err.h>
#include <openssl/rand.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

enum { SOCKET_BUFFER = 1 << 20, EVENTS = 64, LOOK_MS = 4000, DOUBTFUL_LOOK_MS = 2000, PROBES = 5, RARELY_MS = 60000 };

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

enum { DESCRIPTORS = 4 };
enum { BARRIER_EVENT = 1, ORDER_EVENT, SIGNAL_EVENT, PID_EVENT }; /* the epoll data of those sockets; 0 is the control socket's, and all others point to a connection */
enum { PLAIN_EVENT = 1, OFFLOAD_EVENT = 2 }; /* flags in such a pointer */

SSL_CTX *context;
struct conn *all;
int control;
static int epoll;

void die(const char *what)
{
	unsigned long e = ERR_get_error();
	fprintf(stderr, "relay: %s: %s\n", what, e ? ERR_error_string(e, NULL) : strerror(errno));
	exit(1);
}

static void prepare(const char *path)
{
	if (!(context = tls_context(path)))
		die(path);
	if (!tls_prepare() || RAND_status() != 1) /* seeded while files can still be opened */
		die("no TLS");
	lasting_prepare();
	busy_poll_prepare();
	signal_order_prepare();
	ERR_clear_error();
	if (!confine())
		die("cannot drop privileges");
}

/* Edge-triggered: each wake-up runs until no more progress is possible. EPOLLOUT on the plaintext side is requested only while that side
 * is full, because a unix socket reports every read by its peer, and each request on one /dev/fuse wakes all waiters. */
static void watch(int how, int fd, struct conn *c)
{
	int plain = fd == c->plain;
	uint32_t room = !plain || c->plain_full ? EPOLLOUT : 0;
	struct epoll_event e = {.events = EPOLLIN | EPOLLRDHUP | EPOLLET | room, .data.u64 = (uintptr_t)c | (plain ? PLAIN_EVENT : 0)};
	if (epoll_ctl(epoll, how, fd, &e))
		die("epoll_ctl");
}

void add(int fd, struct conn *c)
{
	watch(EPOLL_CTL_ADD, fd, c);
}

void hand_over(int fd, struct conn *c)
{
	watch(EPOLL_CTL_MOD, fd, c);
}

void add_offload(int fd, struct conn *c)
{
	struct epoll_event e = {.events = EPOLLIN | EPOLLRDHUP | EPOLLET, .data.u64 = (uintptr_t)c | OFFLOAD_EVENT};
	if (epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &e))
		die("epoll_ctl");
}

static void add_socket(int fd, uint64_t event)
{
	if (epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &(struct epoll_event){.events = EPOLLIN, .data.u64 = event}))
		die("epoll_ctl");
}

/* Remove fd from the epoll set. Closing is not enough if another process holds the same open file description. */
void forget(int fd)
{
	epoll_ctl(epoll, EPOLL_CTL_DEL, fd, NULL);
}

static void signal_eventfd(int done_fd)
{
	uint64_t one = 1;
	if (write(done_fd, &one, sizeof one) < 0)
		perror("relay: eventfd");
	close(done_fd);
}

static void reap_closed(void)
{
	for (struct conn *c = all; c; c = c->next)
		if (c->dead)
			behind_stop(c);
	for (struct conn *c = all; c; c = c->next)
		if (c->dead && c->lasting)
			lasting_close(c);
	for (struct conn **p = &all; *p;) {
		struct conn *c = *p;
		if (!c->dead) {
			p = &c->next;
			continue;
		}
		*p = c->next;
		tls_free(c);
		tunnel_close(c);
		output_order_drop(c);
		release_order_stop(c);
		cache_detach(c);
		offload_free(c);
		for (int i = 0; i < 2; i++) {
			int fd = i ? c->tcp : c->plain;
			if (fd >= 0) {
				forget(fd);
				close(fd);
			}
		}
		if (c->down >= 0)
			signal_eventfd(c->down);
		free(c->up.data);
		free(c->back.data);
		free(c);
	}
}

static struct conn *find_conn(uint64_t number)
{
	struct conn *c = all;
	while (c && (c->number != number || c->dead))
		c = c->next;
	return c;
}

int resize_buffer(struct buffer *b, size_t size)
{
	unsigned char *data = realloc(b->data, size);
	if (data)
		b->data = data, b->size = size;
	return data != NULL;
}

/* Replace the connection's plaintext socket with a FUSE, TUN or queue descriptor. Returns 0 on failure. */
static int carry(struct conn *c, int kind, int plain)
{
	if (!c || !c->handshake_done || c->fuse || (c->up.size < FUSE_BUFFER && !resize_buffer(&c->up, FUSE_BUFFER)) || !resize_buffer(&c->back, FUSE_BUFFER))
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

/* Handle one command from the owner. Returns 0 if the owner has closed the control socket. */
static int handle_command(void)
{
	struct {
		struct order order;
		union {
			struct sockaddr_storage address;
			struct offload_order offload;
		};
	} got;
	union {
		struct cmsghdr align;
		char space[CMSG_SPACE(DESCRIPTORS * sizeof(int))];
	} u;
	struct iovec iov = {&got, sizeof got};
	struct msghdr m = {.msg_iov = &iov, .msg_iovlen = 1, .msg_control = u.space, .msg_controllen = sizeof u.space};
	ssize_t n = recvmsg(control, &m, MSG_CMSG_CLOEXEC | MSG_DONTWAIT);
	if (n < 0)
		return would_block();
	if (n == 0)
		return 0;
	if (n < (ssize_t)sizeof got.order)
		return 1;
	struct order order = got.order;
	if (order.what == 'A') {
		struct conn *c = find_conn(order.number);
		if (c)
			lasting_moved(c, (struct sockaddr *)&got.address, n - sizeof order);
		return 1;
	}
	if (order.what == 'X') {
		struct conn *c = find_conn(order.number);
		if (c)
			c->dead = 1;
		return 1;
	}
	if (order.what == 'J' || order.what == 'm' || order.what == 'Z') {
		struct conn *c = find_conn(order.number);
		if (c && order.what == 'J')
			c->carries_replies = 1;
		else if (c && order.what == 'm')
			c->carries_output = 1;
		else if (c)
			c->ignores_writes = c->ignores_releases = c->again = 1, c->ticket = c->release_mark = 0;
		return 1;
	}
	if (order.what == 'O') {
		behind_start();
		return 1;
	}
	if (order.what == 'H') {
		struct conn *c = find_conn(order.number);
		if (c) {
			c->holds_on_demand = 1;
			barrier_hold(c);
		}
		return 1;
	}
	struct cmsghdr *h = CMSG_FIRSTHDR(&m);
	if (order.what == 'U')
		release_order_exempt(find_conn(order.number), h ? *(int *)CMSG_DATA(h) : -1);
	if (!h || h->cmsg_type != SCM_RIGHTS)
		return 1;
	int fds[DESCRIPTORS], given = (h->cmsg_len - CMSG_LEN(0)) / sizeof(int);
	memcpy(fds, CMSG_DATA(h), given * sizeof(int));
	if (order.what == 'T' || order.what == 'N') {
		carry_packets(find_conn(order.number), &order, fds, given);
		return 1;
	}
	if (order.what == 'P' || order.what == 'R') {
		pause_packets(find_conn(order.number), order.what == 'P', fds[0]);
		return 1;
	}
	if (order.what == 'Q') {
		struct conn *c = find_conn(order.number);
		if (c && write(fds[0], c->carried, sizeof c->carried) < 0)
			perror("relay: counts");
		close(fds[0]);
		return 1;
	}
	if (order.what == 'I') {
		while (given < 3) /* EMFILE */
			fds[given++] = -1;
		offload_start(find_conn(order.number), &got.offload, fds);
		return 1;
	}
	if (order.what == 'Y') {
		local_copies_start(fds, given);
		return 1;
	}
	if (order.what == 'E') {
		behind_notify(fds[0]);
		return 1;
	}
	if (order.what == 'K') {
		release_order_notify(fds[0]);
		return 1;
	}
	if (order.what == 'B') {
		barrier_connect(fds[0]);
		add_socket(fds[0], BARRIER_EVENT);
		return 1;
	}
	if (order.what == 'G' && given == 3) {
		output_order_connect(fds, order.number);
		add_socket(fds[0], ORDER_EVENT);
		return 1;
	}
	if (order.what == 'M' && given == 3) {
		pid_barrier_connect(fds);
		add_socket(fds[0], PID_EVENT);
		return 1;
	}
	if (order.what == 'V' && given == 2) {
		signal_order_connect(fds[0], fds[1]);
		add_socket(fds[0], SIGNAL_EVENT);
		return 1;
	}
	if (order.what == 'W' && given == 3) {
		watchdog_arm(fds);
		return 1;
	}
	if (order.what == 'F' && given >= 2) {
		carry_fuse(find_conn(order.number), fds[0], fds[1], given > 2 ? fds[2] : -1);
		if (given > 2)
			close(fds[2]);
		return 1;
	}
	if (given != 2)
		return 1;
	struct conn *c = calloc(1, sizeof *c);
	if (!c || !tls_begin(c, order.what == 'S' || order.what == 'D') || !resize_buffer(&c->up, BUFFER) || !resize_buffer(&c->back, BUFFER)) {
		if (c) {
			tls_free(c);
			free(c->up.data);
			free(c->back.data);
		}
		free(c);
		close(fds[0]);
		close(fds[1]);
		return 1;
	}
	c->number = order.number, c->tcp = fds[0], c->plain = fds[1], c->down = -1, c->plain_in = PERHAPS;
	c->accepted = order.what == 'S';
	if (order.what == 'L' && !lasting_begin(c)) {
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
	return 1;
}

/* Keep a stalled TCP connection alive. Data that cannot be sent (no address or route, or a zero window) waits under the probe timer, and
 * the kernel aborts after net.ipv4.tcp_retries2 (15) probes regardless of TCP_USER_TIMEOUT: at our probe rate, after half a minute. So
 * probes are slowed down from the fifth on, and sending is retried here instead. */
static int check_tcp(struct conn *c)
{
	struct tcp_info info = {0};
	socklen_t n = sizeof info;
	int late;

	if (getsockopt(c->tcp, IPPROTO_TCP, TCP_INFO, &info, &n))
		return 0;
	if (info.tcpi_probes)
		setsockopt(c->tcp, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int)); /* sends what waits */
	late = info.tcpi_probes >= PROBES;
	n = sizeof c->often;
	if (late && !c->often && !getsockopt(c->tcp, IPPROTO_TCP, TCP_RTO_MAX_MS, &c->often, &n)) {
		setsockopt(c->tcp, IPPROTO_TCP, TCP_RTO_MAX_MS, &(int){RARELY_MS}, sizeof(int));
	} else if (!late && c->often) {
		setsockopt(c->tcp, IPPROTO_TCP, TCP_RTO_MAX_MS, &c->often, sizeof c->often);
		c->often = 0;
	}
	return c->lasting && lasting_doubts(c, &info);
}

long now_ms(void)
{
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec * 1000L + t.tv_nsec / 1000000;
}

static void note_event(struct conn *c, const struct epoll_event *e)
{
	int hangup = e->events & (EPOLLRDHUP | EPOLLHUP | EPOLLERR), *in = e->data.u64 & PLAIN_EVENT ? &c->plain_in : &c->tcp_in;
	if (e->data.u64 & OFFLOAD_EVENT) {
		if (hangup)
			offload_stop(c);
	} else if (hangup) {
		*in = LAST;
	} else if (e->events & EPOLLIN && !*in) {
		*in = PERHAPS;
	}
}

static void serve(void)
{
	long looked = now_ms(), soon = LOOK_MS;
	struct epoll_event events[EVENTS], e = {.events = EPOLLIN, .data.ptr = NULL};
	epoll = epoll_create1(EPOLL_CLOEXEC);
	if (epoll < 0 || epoll_ctl(epoll, EPOLL_CTL_ADD, control, &e))
		die("epoll");
	while (control >= 0 || all) {
		int again = 0, overdue = sooner(barrier_timeout(), signal_order_timeout());
		for (struct conn *c = all; c; c = c->next) {
			int own = own_timeout(c);
			again |= c->again;
			if (own >= 0 && (overdue < 0 || own < overdue))
				overdue = own ? own : 2; /* 0: the connection was full at the last attempt */
		}
		int n = busy_poll_wait(epoll, events, EVENTS, again ? 0 : overdue >= 0 ? overdue : all || watchdog_is_armed() ? soon : -1);
		for (int i = 0; i < n; i++) {
			if (events[i].data.u64 == BARRIER_EVENT) {
				barrier_receive();
				continue;
			}
			if (events[i].data.u64 == SIGNAL_EVENT) {
				signal_order_receive();
				continue;
			}
			if (events[i].data.u64 == PID_EVENT) {
				pid_barrier_receive();
				continue;
			}
			if (events[i].data.u64 == ORDER_EVENT) {
				output_order_receive();
				continue;
			}
			struct conn *c = (struct conn *)(uintptr_t)(events[i].data.u64 & ~(uint64_t)(PLAIN_EVENT | OFFLOAD_EVENT));
			if (c && !c->dead) {
				note_event(c, &events[i]);
				pump(c);
				if (c->fuse > FUSE || behind_is_idle(c)) /* no polling for a reply of home's file server, which takes too long */
					busy_poll_expect();
			}
			if (!c && !handle_command()) {
				watchdog_fire();
				close(control);
				control = -1;
				for (c = all; c; c = c->next)
					c->dead |= c->fuse;
			}
		}
		for (struct conn *c = all; c; c = c->next)
			if ((c->again || !own_timeout(c)) && !c->dead)
				pump(c);
		if (now_ms() - looked >= soon) {
			looked = now_ms(), soon = LOOK_MS;
			watchdog_check();
			output_order_check();
			pid_barrier_check();
			for (struct conn *c = all; c; c = c->next) {
				tunnel_report(c, 1);
				c->again |= c->tls_eof_sent && !c->lasting; /* no event reports that its peer is silent */
				if (!c->dead && check_tcp(c))
					soon = DOUBTFUL_LOOK_MS;
			}
			for (struct conn *c = all; c; c = c->next)
				if (!c->dead && c->lasting)
					lasting_check(c);
		}
		reap_closed();
	}
}

int main(int argc, char **argv)
{
	if (argc == 3 && !strcmp(argv[1], "--make")) {
		make_certificate(argv[2]);
		return 0;
	}
	if (argc != 5 || strcmp(argv[1], "--serve") || strcmp(argv[3], "--control")) {
		fprintf(stderr, "usage: relay --make FILE | --serve FILE --control N\n");
		return 2;
	}
	signal(SIGPIPE, SIG_IGN);
	signal(SIGINT, SIG_IGN);
	signal(SIGHUP, SIG_IGN);
	prctl(PR_SET_NAME, "mig-relay");
	prepare(argv[2]);
	control = atoi(argv[4]);
	serve();
	return 0;
}
