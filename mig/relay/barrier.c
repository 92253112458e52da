/* barrier: the agent's relay holds back a guest's input until its host has invalidated what home changed before that input was sent.
 *
 * All input passes here: pipes, terminal, services, packets and signals. After each read from the owner, one poll(2) of three descriptors
 * from the file server (mig/homefs/coherence/barrier.py) tells whether a change may be pending. If so, the connection waits for the server
 * to echo a u64 ticket. One ticket is outstanding at a time, and covers only the data that was read before it was sent. Ticket 0 asks for
 * the descriptors. HURRY tells the server that the keeper's connection is held, so that it must not wait for the keeper. The
 * server echoes HURRY if the keeper will look up renamed directories before it delivers a signal.
 */
#include "relay.h"
#include <poll.h>
#include <string.h>
#include <unistd.h>

/* In the order in which they must be polled: the server sets DIRTY before it reads the events. */
enum { EVENTS, DIRTY, MOUNTS, CONTROL, POLLED };
enum { TIMEOUT_MS = 70000 }; /* for a stalled server: longer than a host may cache anything (tests/unit/relay/test_barrier_timeout.py) */

static const uint64_t HURRY = UINT64_MAX;
static int server = -1;
static struct pollfd polled[POLLED] = {{-1, POLLIN, 0}, {-1, POLLIN, 0}, {-1, POLLPRI, 0}, {-1, POLLIN, 0}};
static uint64_t wanted, asked, answered, keepers_ticket, hurried;
static long asked_at;

static void ask(void)
{
	if (asked == answered && wanted > asked) {
		asked++, asked_at = now_ms();
		send(server, &asked, sizeof asked, MSG_DONTWAIT | MSG_NOSIGNAL); /* a failure ends in the timeout, or in EOF */
	}
	if (keepers_ticket > answered && hurried != asked) {
		hurried = asked;
		send(server, &HURRY, sizeof HURRY, MSG_DONTWAIT | MSG_NOSIGNAL);
	}
}

static void release(uint64_t ticket)
{
	answered = ticket;
	for (struct conn *c = all; c; c = c->next)
		if (c->ticket && c->ticket <= answered)
			c->ticket = 0, c->again = 1;
	ask();
}

static void disconnect(void)
{
	if (server >= 0) {
		forget(server);
		close(server);
	}
	server = -1;
	for (int i = 0; i < CONTROL; i++) {
		if (polled[i].fd >= 0)
			close(polled[i].fd);
		polled[i].fd = -1;
	}
	release(asked = wanted);
}

void barrier_connect(int fd)
{
	disconnect();
	server = fd;
	send(server, &(uint64_t){0}, sizeof asked, MSG_DONTWAIT | MSG_NOSIGNAL); /* until the descriptors come, all input needs a ticket */
}

void barrier_receive(void)
{
	uint64_t ticket;
	union {
		struct cmsghdr align;
		char space[CMSG_SPACE(CONTROL * sizeof(int))];
	} u;
	struct iovec iov = {&ticket, sizeof ticket};
	struct msghdr m = {.msg_iov = &iov, .msg_iovlen = 1, .msg_control = u.space, .msg_controllen = sizeof u.space};
	if (server < 0)
		return;
	ssize_t n = recvmsg(server, &m, MSG_CMSG_CLOEXEC | MSG_DONTWAIT);
	if (n < 0 && would_block())
		return;
	if (n != sizeof ticket) { /* the server is gone, and its mounts with it */
		disconnect();
		return;
	}
	struct cmsghdr *h = CMSG_FIRSTHDR(&m);
	if (h && h->cmsg_type == SCM_RIGHTS && h->cmsg_len == CMSG_LEN(CONTROL * sizeof(int)))
		for (int i = 0; i < CONTROL; i++)
			memcpy(&polled[i].fd, CMSG_DATA(h) + i * sizeof(int), sizeof(int));
	if (ticket == HURRY)
		signal_order_spare_replies();
	if (ticket == asked && asked != answered)
		release(ticket);
}

void barrier_hold(struct conn *c)
{
	if (server < 0 || (asked == answered && polled[EVENTS].fd >= 0 && !poll(polled, CONTROL, 0)))
		return;
	c->ticket = wanted = asked + 1;
	if (c->holds_on_demand)
		keepers_ticket = wanted;
	ask();
}

void barrier_input(struct conn *c)
{
	if (server < 0 || !c->accepted)
		return;
	polled[CONTROL].fd = control;
	if (!c->holds_on_demand || poll(&polled[CONTROL], 1, 0)) /* the owner's command for this data may still be unread */
		barrier_hold(c);
}

int barrier_holds_keeper(void)
{
	return keepers_ticket > answered;
}

int barrier_timeout(void)
{
	if (asked != answered && now_ms() - asked_at >= TIMEOUT_MS)
		release(asked);
	return asked == answered ? -1 : TIMEOUT_MS / 10;
}
