/* pump.so: writes home's notifications to the FUSE device of one mount, in a thread of the mount's owner (pump.py).
 *
 * Notifications need their own connection: to invalidate an entry the kernel takes the directory's lock, whose holder may be waiting for a
 * reply queued behind the notification. They need their own thread too: to invalidate a page, the kernel waits for a pending read of it.
 * That thread must not wait for the interpreter lock, because programs at home wait for its acknowledgements.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/fuse.h>
#include <stdatomic.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

/* These are also in mig/homefs/protocol.py. */
enum { MAX_MESSAGE = (1 << 20) + (64 << 10), NOTIFY_BARRIER = 0, NOTIFY_RENAMED = 4096, BARRIER_ACK = 1, GENERATIONS = 1 << 14 };

struct shared {
	uint64_t mount;
	_Atomic uint32_t generations[GENERATIONS], total;
}; /* as in mig/relay/cache.c */

/* Handle one message: acknowledge a barrier, queue a renamed path, or write a notification to the kernel. Returns 0 if the connection or
 * the mount has ended. */
static int forward(int device, int connection, int renamed, struct shared *shared, const struct fuse_out_header *head, const char *message)
{
	uint64_t node;
	if (head->error == NOTIFY_BARRIER && !head->unique)
		return send(connection, &(char){BARRIER_ACK}, 1, MSG_NOSIGNAL) == 1;
	if (head->error == NOTIFY_RENAMED && !head->unique) { /* a path that does not fit is still looked up, after the signal */
		send(renamed, message + sizeof *head, head->len - sizeof *head, MSG_DONTWAIT | MSG_NOSIGNAL);
		return 1;
	}
	if (head->error == FUSE_NOTIFY_INVAL_INODE && head->len >= sizeof *head + sizeof node) {
		memcpy(&node, message + sizeof *head, sizeof node);
		shared->total++; /* first: the relay reads it last */
		shared->generations[node % GENERATIONS]++;
	}
	return write(device, message, head->len) >= 0 || errno == ENOENT || errno == EINVAL; /* the node is not cached */
}

static void forward_all(int device, int connection, int renamed, struct shared *shared, char *buffer)
{
	struct fuse_out_header head;
	for (size_t have = 0;;) {
		ssize_t n = read(connection, buffer + have, MAX_MESSAGE - have);
		if (n <= 0)
			return;
		size_t at = 0;
		for (have += n; have - at >= sizeof head; at += head.len) {
			memcpy(&head, buffer + at, sizeof head);
			if (head.len < sizeof head || head.len > MAX_MESSAGE)
				return;
			if (have - at < head.len)
				break;
			if (!forward(device, connection, renamed, shared, &head, buffer + at))
				return;
		}
		memmove(buffer, buffer + at, have -= at);
	}
}

/* Forward notifications until the connection or the mount ends. `generations` is the relay's shared memory, and `renamed` a packet socket.
 * The calling thread must block all signals. Returns 0, or the errno for which it could not begin. */
int pump_notifications(int device, int connection, int generations, int renamed)
{
	struct shared *shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, generations, 0);
	if (shared == MAP_FAILED)
		return errno;
	char *buffer = mmap(NULL, MAX_MESSAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	int error = buffer == MAP_FAILED ? errno : 0;
	if (!error) {
		forward_all(device, connection, renamed, shared, buffer);
		munmap(buffer, MAX_MESSAGE);
	}
	munmap(shared, sizeof *shared);
	return error;
}
