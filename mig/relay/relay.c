/* relay: TLS 1.3 between a local plaintext socket and a TCP connection. One process serves all connections of its owner.
 *
 *   relay --make FILE                 write a new private key and self-signed certificate (PEM) to FILE, which must not exist
 *   relay --serve FILE --control N    serve; N is a SOCK_SEQPACKET unix socket for the owner's commands (commands.c)
 *
 * After N is closed, the process exits with its last connection, so it outlives an owner that has passed connections on. FUSE and packet
 * connections end with their owner, because no other process has the mount or the guest.
 *
 * The only messages from the relay to the owner are reports of forwarded packets, and of datagrams that were not sent (tunnel_out.c).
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

enum { EVENTS = 64, LOOK_MS = 4000, DOUBTFUL_LOOK_MS = 2000, PROBES = 5, RARELY_MS = 60000 };

enum { PLAIN_EVENT = 1, OFFLOAD_EVENT = 2 }; /* flags in the epoll data that points to a connection */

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
	commands_prepare();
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

void add_socket(int fd, uint64_t event)
{
	if (epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &(struct epoll_event){.events = EPOLLIN, .data.u64 = event}))
		die("epoll_ctl");
}

/* Remove fd from the epoll set. Closing is not enough if another process holds the same open file description. */
void forget(int fd)
{
	epoll_ctl(epoll, EPOLL_CTL_DEL, fd, NULL);
}

void signal_eventfd(int done_fd)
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

int resize_buffer(struct buffer *b, size_t size)
{
	unsigned char *data = realloc(b->data, size);
	if (data)
		b->data = data, b->size = size;
	return data != NULL;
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

static void (*const receivers[SOCKET_EVENTS])(void) = {
	[BARRIER_EVENT] = barrier_receive,
	[ORDER_EVENT] = output_order_receive,
	[SIGNAL_EVENT] = signal_order_receive,
	[PID_EVENT] = pid_barrier_receive,
};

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
			if (events[i].data.u64 && events[i].data.u64 < SOCKET_EVENTS) {
				receivers[events[i].data.u64]();
				continue;
			}
			struct conn *c = (struct conn *)(uintptr_t)(events[i].data.u64 & ~(uint64_t)(PLAIN_EVENT | OFFLOAD_EVENT));
			if (c && !c->dead) {
				note_event(c, &events[i]);
				pump(c);
				if (c->fuse > FUSE || behind_is_idle(c)) /* no polling for a reply of home's file server, which takes too long */
					busy_poll_expect();
			}
			if (!c && !command_receive()) {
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
