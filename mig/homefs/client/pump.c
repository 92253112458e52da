/* mig-homefs-pump MOUNTPOINT DEVICE SOCKET DOWN HELD PARENT GENERATIONS [CLONE...]: the notification pump of one mount (pump.py).
 *
 * It writes home's notifications from SOCKET to the FUSE DEVICE, and aborts the mount when that is down or its owner has died. The other
 * arguments are descriptors too: two eventfds, a pidfd of the owner, the relay's shared memory, and clones of the device, which only stay open.
 *
 * Notifications need their own connection: to invalidate an entry the kernel takes the directory's lock, whose holder may be waiting for a
 * reply queued behind the notification. They need their own thread too: to invalidate a page, the kernel waits for a pending read of it.
 * Once the relay is gone only the abort ends that wait, because DEVICE keeps the FUSE connection alive.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

/* These are also in mig/homefs/protocol.py. */
enum { MAX_MESSAGE = (1 << 20) + (64 << 10), NOTIFY_BARRIER = 0, BARRIER_ACK = 1, GENERATIONS = 1 << 14 };
enum { CHECK_MS = 4000, GRACE_MS = 1000 }; /* GRACE_MS: for the guest to receive its own SIGKILL after the owner was killed */

static int device, connection, down, held, owner;
static char owner_stat[32];
static struct {
	uint64_t mount;
	_Atomic uint32_t generations[GENERATIONS];
} *shared; /* as in mig/relay/cache.c */

static int is_readable(int fd, int ms)
{
	return poll(&(struct pollfd){.fd = fd, .events = POLLIN}, 1, ms) > 0;
}

/* Wait up to `ms` for the owner to exit, and return whether it is dead. If it is killed while a thread waits for an unresponsive home, it
 * cannot exit until the mount is aborted, and its pidfd does not become readable. */
static int owner_is_dead(int ms)
{
	char text[128] = "";
	if (is_readable(owner, ms))
		return 1;
	int fd = open(owner_stat, O_RDONLY);
	if (fd < 0)
		return errno == ENOENT || errno == ESRCH;
	int is_gone = read(fd, text, sizeof text - 1) < 0 && errno == ESRCH;
	close(fd);
	const char *name_end = strrchr(text, ')');
	return is_gone || (name_end && (name_end[2] == 'Z' || name_end[2] == 'X'));
}

/* Handle one message: acknowledge a barrier, or write a notification to the kernel. Returns 0 if the connection or the mount has ended. */
static int forward(FILE *from)
{
	static struct {
		struct fuse_out_header head;
		uint64_t body[(MAX_MESSAGE - sizeof(struct fuse_out_header)) / sizeof(uint64_t)];
	} m;
	if (!fread(&m.head, sizeof m.head, 1, from) || m.head.len < sizeof m.head || m.head.len > sizeof m)
		return 0;
	size_t size = m.head.len - sizeof m.head;
	if (fread(m.body, 1, size, from) != size)
		return 0;
	if (m.head.error == NOTIFY_BARRIER && !m.head.unique)
		return send(connection, &(char){BARRIER_ACK}, 1, MSG_NOSIGNAL) == 1;
	if (m.head.error == FUSE_NOTIFY_INVAL_INODE)
		shared->generations[m.body[0] % GENERATIONS]++;
	return write(device, &m, m.head.len) >= 0 || errno == ENOENT || errno == EINVAL; /* the node is not cached */
}

static void *notify(void *from)
{
	while (forward(from))
		;
	eventfd_write(down, 1);
	return NULL;
}

/* Close every descriptor above 2 that `numbers` does not name, because the peer of another connection must see its end. */
static void close_others(char **numbers)
{
	for (unsigned low = 3;;) {
		unsigned next = ~0U;
		for (char **n = numbers; *n; n++)
			if ((unsigned)atoi(*n) >= low && (unsigned)atoi(*n) < next)
				next = atoi(*n);
		if (next > low)
			syscall(SYS_close_range, low, next - 1, 0);
		if (next == ~0U)
			return;
		low = next + 1;
	}
}

int main(int argc, char **argv)
{
	pthread_t thread;
	if (argc < 8) {
		fprintf(stderr, "usage: mig-homefs-pump MOUNTPOINT DESCRIPTOR... (started by a keeper)\n");
		return 2;
	}
	signal(SIGINT, SIG_IGN);
	close_others(argv + 2);
	device = atoi(argv[2]), connection = atoi(argv[3]), down = atoi(argv[4]), held = atoi(argv[5]), owner = atoi(argv[6]);
	snprintf(owner_stat, sizeof owner_stat, "/proc/%d/stat", getppid()); /* if that is no longer the owner, the pidfd is readable */
	shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, atoi(argv[7]), 0);
	FILE *from = fdopen(connection, "r");
	if (shared == MAP_FAILED || !from || (errno = pthread_create(&thread, NULL, notify, from))) {
		perror("mig-homefs-pump: cannot start");
		eventfd_write(down, 1);
	}
	struct pollfd ends[] = {{down, POLLIN, 0}, {owner, POLLIN, 0}};
	while (poll(ends, 2, CHECK_MS) <= 0 && !owner_is_dead(0))
		;
	if (is_readable(held, 0)) { /* a guest runs, and must see no I/O error: the owner kills it first, and then aborts */
		while (!owner_is_dead(CHECK_MS))
			;
		is_readable(owner, GRACE_MS);
	}
	/* EBUSY: it stays where it is used; the others: it is not mounted any more */
	if (umount2(argv[1], MNT_FORCE) && errno != EBUSY && errno != EINVAL && errno != ENOENT)
		perror("mig-homefs-pump: cannot abort the mount");
	eventfd_write(down, 1);
	_exit(0); /* exit() would wait for the lock of `from` */
}
