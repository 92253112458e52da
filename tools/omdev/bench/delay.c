/* delay TAP TAP MICROSECONDS: create two TAP devices, and pass each frame from one to the other after a fixed delay.
 *
 * It stands in for netem, which not every kernel has. Frames keep their segmentation offload, so a stream costs one copy per 64 KiB.
 * It prints a line when the devices exist, and exits when its standard input ends.
 */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <net/if.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { FRAMES = 256, MAX_FRAME = 66 << 10 };
#define SECOND 1000000000L

/* The frames that were read from one device and are not due yet. */
static struct queue {
	int fd;
	unsigned long head, tail;
	struct frame {
		long due, size;
		char data[MAX_FRAME];
	} frames[FRAMES];
} queues[2];

static long now_ns(void)
{
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec * SECOND + t.tv_nsec;
}

static int open_tap(const char *name)
{
	struct ifreq request = {.ifr_flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR};
	int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
	snprintf(request.ifr_name, sizeof request.ifr_name, "%s", name);
	if (fd < 0 || ioctl(fd, TUNSETIFF, &request) || ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6))
		err(1, "cannot create %s", name);
	return fd;
}

static void receive(struct queue *q, long delay)
{
	for (struct frame *f; q->tail - q->head < FRAMES; q->tail++) {
		f = &q->frames[q->tail % FRAMES];
		if ((f->size = read(q->fd, f->data, sizeof f->data)) <= 0)
			return;
		f->due = now_ns() + delay;
	}
}

/* Write the frames that are due to the device `to`, and return the nanoseconds until the next one is. */
static long transmit(struct queue *q, int to)
{
	for (; q->head != q->tail; q->head++) {
		struct frame *f = &q->frames[q->head % FRAMES];
		long left = f->due - now_ns();
		if (left > 0)
			return left;
		if (write(to, f->data, f->size) < 0)
			continue; /* the device is down, so the frame is lost as on a cable */
	}
	return SECOND - 1;
}

int main(int argc, char **argv)
{
	if (argc != 4)
		errx(2, "usage: delay TAP TAP MICROSECONDS");
	long delay = atol(argv[3]) * 1000;
	for (int i = 0; i < 2; i++)
		queues[i].fd = open_tap(argv[1 + i]);
	prctl(PR_SET_TIMERSLACK, 1);
	puts("ready"), fflush(stdout);
	for (;;) {
		struct pollfd fds[3] = {[2] = {.fd = STDIN_FILENO, .events = POLLIN}};
		long wait = SECOND - 1;
		for (int i = 0; i < 2; i++) {
			struct queue *q = &queues[i];
			long left = transmit(q, queues[!i].fd);
			wait = left < wait ? left : wait;
			fds[i] = (struct pollfd){.fd = q->tail - q->head < FRAMES ? q->fd : -1, .events = POLLIN};
		}
		if (ppoll(fds, 3, &(struct timespec){.tv_nsec = wait}, NULL) > 0 && fds[2].revents)
			return 0;
		for (int i = 0; i < 2; i++)
			if (fds[i].revents)
				receive(&queues[i], delay);
	}
}
