/* pump.so: writes home's notifications to the FUSE device of one mount, in a thread of the mount's owner (pump.py).
 *
 * Notifications need their own connection: to invalidate an entry the kernel takes the directory's lock, whose holder may be waiting for a
 * reply queued behind the notification. They need their own thread too: to invalidate a page, the kernel waits for a pending read of it.
 * That thread must not wait for the interpreter lock, because programs at home wait for its acknowledgements.
 *
 * A second thread invalidates the entries, and acknowledges the barriers that follow them. So the other notifications never wait for a
 * directory's lock, and the reply to its holder can wait for them (NOTIFY_INODE_BARRIER).
 */
#define _GNU_SOURCE
#include "../../relay/shared.h"
#include <errno.h>
#include <linux/fuse.h>
#include <poll.h>
#include <pthread.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

/* These are also in mig/homefs/protocol.py. */
enum { MAX_MESSAGE = (1 << 20) + (64 << 10) };
enum { NOTIFY_BARRIER = 0, NOTIFY_RENAMED = 4096, NOTIFY_INODE_BARRIER = 4097, BARRIER_ACK = 2, INODE_BARRIER_ACK = 3 };

enum { MAX_QUEUED = 16 << 20, STACK = 256 << 10 }; /* bytes */
enum { INODE_WAIT_MS = 3000 };                     /* for all invalidations before one barrier; less than home waits for that */

struct queued {
	struct queued *next;
	struct fuse_out_header head; /* the rest of the message follows */
};

struct pump {
	int device, connection, renamed;
	struct shared *shared;
	int waited_ms;        /* for inodes, by the first thread since the last barrier */
	pthread_mutex_t lock; /* for the following, which are the second thread's queue */
	pthread_cond_t changed;
	struct queued *first, *last; /* a message stays here until it is done */
	size_t bytes;
	int has_ended;
};

static int acknowledge(const struct pump *p, char ack)
{
	return send(p->connection, &ack, 1, MSG_NOSIGNAL) == 1;
}

/* Return whether to repeat an invalidation that the kernel has ignored, because it is about to create the inode (mig/relay/entries.c). */
static int await_inode(struct pump *p, uint64_t node)
{
	struct pollfd ends[] = {{p->connection, POLLRDHUP, 0}, {p->device, 0, 0}};
	uint32_t mark = node;
	if (p->shared->delivered[node % GENERATIONS] != mark)
		return 0;
	if (p->waited_ms++ < INODE_WAIT_MS)
		return poll(ends, 2, 1) <= 0;
	atomic_compare_exchange_strong(&p->shared->delivered[node % GENERATIONS], &mark, 0); /* the kernel may have refused the entry */
	return 0;
}

static int invalidate_inode(struct pump *p, const struct fuse_out_header *head, const char *message)
{
	uint64_t node;
	int error;
	memcpy(&node, message + sizeof *head, sizeof node);
	p->shared->generations[node % GENERATIONS] = ++p->shared->total; /* the total first: the relay reads it last */
	do
		error = write(p->device, message, head->len) < 0 ? errno : 0;
	while (error == ENOENT && await_inode(p, node));
	return !error || error == ENOENT || error == EINVAL;
}

/* Handle one message: acknowledge a barrier, queue a renamed path, or write a notification to the kernel. Returns 0 if the connection or
 * the mount has ended. */
static int forward(struct pump *p, const struct fuse_out_header *head, const char *message)
{
	if ((head->error == NOTIFY_BARRIER || head->error == NOTIFY_INODE_BARRIER) && !head->unique)
		return acknowledge(p, head->error == NOTIFY_BARRIER ? BARRIER_ACK : INODE_BARRIER_ACK);
	if (head->error == NOTIFY_RENAMED && !head->unique) { /* a path that does not fit is still looked up, after the signal */
		send(p->renamed, message + sizeof *head, head->len - sizeof *head, MSG_DONTWAIT | MSG_NOSIGNAL);
		return 1;
	}
	if (head->error == FUSE_NOTIFY_INVAL_INODE && head->len >= sizeof *head + sizeof(uint64_t))
		return invalidate_inode(p, head, message);
	return write(p->device, message, head->len) >= 0 || errno == ENOENT || errno == EINVAL; /* the node is not cached */
}

/* The second thread. After a failure it only empties the queue. */
static void *forward_queued(void *pump)
{
	struct pump *p = pump;
	int works = 1;
	pthread_mutex_lock(&p->lock);
	while (p->first || !p->has_ended) {
		struct queued *q = p->first;
		if (!q) {
			pthread_cond_wait(&p->changed, &p->lock);
			continue;
		}
		pthread_mutex_unlock(&p->lock);
		if (works && !(works = forward(p, &q->head, (const char *)&q->head)))
			shutdown(p->connection, SHUT_RDWR); /* ends the first thread */
		pthread_mutex_lock(&p->lock);
		p->first = q->next, p->bytes -= q->head.len;
		free(q);
		pthread_cond_broadcast(&p->changed);
	}
	pthread_mutex_unlock(&p->lock);
	return NULL;
}

/* Forward a message, or queue it if it invalidates an entry or must follow one. Returns 0 as forward does, or without memory. */
static int dispatch(struct pump *p, const struct fuse_out_header *head, const char *message)
{
	struct queued *q = NULL;
	if (head->error == NOTIFY_BARRIER)
		p->waited_ms = 0;
	pthread_mutex_lock(&p->lock);
	int follows = p->first && (head->error == NOTIFY_BARRIER || head->error == NOTIFY_RENAMED);
	int is_queued = follows || head->error == FUSE_NOTIFY_INVAL_ENTRY;
	while (is_queued && p->bytes > MAX_QUEUED)
		pthread_cond_wait(&p->changed, &p->lock);
	if (is_queued && (q = malloc(sizeof *q + head->len))) {
		q->next = NULL;
		memcpy((char *)q + offsetof(struct queued, head), message, head->len);
		*(p->first ? &p->last->next : &p->first) = q;
		p->last = q, p->bytes += head->len;
		pthread_cond_broadcast(&p->changed);
	}
	pthread_mutex_unlock(&p->lock);
	return is_queued ? q != NULL : forward(p, head, message);
}

static void forward_all(struct pump *p, char *buffer)
{
	struct fuse_out_header head;
	for (size_t have = 0;;) {
		ssize_t n = read(p->connection, buffer + have, MAX_MESSAGE - have);
		if (n <= 0)
			return;
		size_t at = 0;
		for (have += n; have - at >= sizeof head; at += head.len) {
			memcpy(&head, buffer + at, sizeof head);
			if (head.len < sizeof head || head.len > MAX_MESSAGE)
				return;
			if (have - at < head.len)
				break;
			if (!dispatch(p, &head, buffer + at))
				return;
		}
		memmove(buffer, buffer + at, have -= at);
	}
}

/* Run both threads. Returns 0, or the errno for which the second could not start. */
static int run(struct pump *p, char *buffer)
{
	pthread_attr_t attributes;
	pthread_t second;
	pthread_attr_init(&attributes);
	pthread_attr_setstacksize(&attributes, STACK);
	int error = pthread_create(&second, &attributes, forward_queued, p);
	pthread_attr_destroy(&attributes);
	if (error)
		return error;
	forward_all(p, buffer);
	pthread_mutex_lock(&p->lock);
	p->has_ended = 1;
	pthread_cond_broadcast(&p->changed);
	pthread_mutex_unlock(&p->lock);
	return pthread_join(second, NULL);
}

/* Forward notifications until the connection or the mount ends. `generations` is the relay's shared memory, and `renamed` a packet socket.
 * The calling thread must block all signals. Returns 0, or the errno for which it could not begin. */
int pump_notifications(int device, int connection, int generations, int renamed)
{
	struct pump p = {device, connection, renamed, .lock = PTHREAD_MUTEX_INITIALIZER, .changed = PTHREAD_COND_INITIALIZER};
	p.shared = mmap(NULL, sizeof *p.shared, PROT_READ | PROT_WRITE, MAP_SHARED, generations, 0);
	if (p.shared == MAP_FAILED)
		return errno;
	char *buffer = mmap(NULL, MAX_MESSAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	int error = buffer == MAP_FAILED ? errno : 0;
	if (!error) {
		error = run(&p, buffer);
		munmap(buffer, MAX_MESSAGE);
	}
	munmap(p.shared, sizeof *p.shared);
	return error;
}
