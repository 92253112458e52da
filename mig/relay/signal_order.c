/* signal_order: the agent's relay holds a guest's input and file replies until the signals that were sent before them are delivered.
 *
 * A signal passes a deputy, the agent and the keeper, so the end of file that follows `kill` would overtake it. Each deputy has added a
 * signalfd to one epoll set (mig/agent/signal_barrier.py), which kill(2) makes ready before it returns. The kernel then confirms the event
 * against the signals of the process that waits, so this one keeps a signal pending.
 *
 * After each read from the owner or its file server, one epoll_wait(2) tells whether a deputy was signalled. If so, the agent gets a u64
 * ticket and the keys of those deputies, and the data waits until the agent echoes the ticket. Ticket 0 from the agent exempts file replies
 * from the signals so far.
 */
#include "relay.h"
#include <signal.h>
#include <unistd.h>

enum { AT_ONCE = 64 };
/* The delivery may itself need replies, so after one has timed out, none waits for that signal. It may also wait for an invalidation, and
 * that for a lookup that holds its directory's lock. So replies wait less long meanwhile. */
enum { REPLY_MS = 2000, INVALIDATING_MS = 100 };

static int agent = -1, deputies = -1;
static uint64_t asked, answered, spared;

void signal_order_prepare(void)
{
	sigset_t one;
	sigemptyset(&one);
	sigaddset(&one, SIGUSR2);
	sigprocmask(SIG_BLOCK, &one, NULL);
	raise(SIGUSR2);
}

static void release(uint64_t ticket)
{
	answered = ticket;
	for (struct conn *c = all; c; c = c->next)
		if (c->signal_ticket && c->signal_ticket <= answered)
			c->signal_ticket = 0, c->again = 1;
}

static void disconnect(void)
{
	if (agent >= 0) {
		forget(agent);
		close(agent);
		close(deputies);
	}
	agent = deputies = -1;
	release(asked);
}

void signal_order_connect(int socket, int epoll)
{
	disconnect();
	agent = socket, deputies = epoll;
}

void signal_order_receive(void)
{
	uint64_t ticket;
	ssize_t n = agent < 0 ? 0 : recv(agent, &ticket, sizeof ticket, MSG_DONTWAIT);
	if (n == sizeof ticket && !ticket)
		signal_order_spare_replies();
	else if (n == sizeof ticket)
		release(ticket);
	else if (n >= 0 || !would_block())
		disconnect();
}

/* Send a ticket for the deputies that were signalled since the last one. While the socket is full, their events stay in the set. */
static void ask(void)
{
	enum { MOST_OUTSTANDING = 32 };
	struct epoll_event events[AT_ONCE];
	uint64_t message[1 + AT_ONCE];
	for (int n = AT_ONCE; n == AT_ONCE && asked - answered < MOST_OUTSTANDING;) {
		if ((n = epoll_wait(deputies, events, AT_ONCE, 0)) <= 0)
			return;
		message[0] = ++asked;
		for (int i = 0; i < n; i++)
			message[1 + i] = events[i].data.u64;
		if (send(agent, message, (1 + n) * sizeof *message, MSG_DONTWAIT | MSG_NOSIGNAL) < 0) {
			disconnect();
			return;
		}
	}
}

void signal_order_input(struct conn *c)
{
	if (agent < 0 || c->holds_on_demand || !(c->accepted || c->carries_replies))
		return;
	ask();
	if (asked > answered && !(c->carries_replies && asked == spared)) {
		c->signal_held_at = c->signal_ticket ? c->signal_held_at : now_ms();
		c->signal_ticket = asked;
	}
}

void signal_order_spare_replies(void)
{
	if (agent >= 0)
		ask();
	spared = asked;
	for (struct conn *c = all; c; c = c->next)
		if (c->signal_ticket && c->carries_replies)
			c->signal_ticket = 0, c->again = 1;
}

int signal_order_timeout(void)
{
	int timeout = -1;
	for (struct conn *c = asked > answered ? all : NULL; c; c = c->next) {
		if (!c->signal_ticket || !c->carries_replies)
			continue;
		timeout = INVALIDATING_MS / 4;
		if (now_ms() - c->signal_held_at >= REPLY_MS)
			signal_order_spare_replies();
		else if (now_ms() - c->signal_held_at >= INVALIDATING_MS && barrier_holds_keeper())
			c->signal_ticket = 0, c->again = 1;
	}
	return timeout;
}
