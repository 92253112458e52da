/* pipe_thread: a thread that copies between one pipe and a ring buffer.
 *
 * The event loop must never touch a pipe. Even with O_NONBLOCK, read, write and the last close wait for the pipe's mutex, and a program
 * holds that during a splice or sendfile from a file of home or a socket, which only this relay can complete. For the same reason the
 * thread has its own descriptor table: if the relay is killed, /dev/fuse and the sockets must close although the thread cannot exit yet.
 */
#include "relay.h"
#include "pipe_thread.h"
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/close_range.h>
#include <poll.h>
#include <pthread.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { STEP = 256 << 10 };        /* bulk data and credit are published in steps of this size, or of half the ring */
enum { BURST = 128 << 10 };       /* after this many bytes without a pause of DELAY_US, data counts as bulk */
enum { DELAY_US = 1000 };         /* bulk data waits at most this long for a full step */
enum { SHORT = 32 << 10, PAUSE_US = 20 }; /* after a shorter read, a bulk writer gets time to fill its pipe without waking us */
enum { STREAM_US = 40 };          /* so does any writer whose data follows this closely: no reply can have come in between */
enum { IDLE_US = 2000000 };       /* the thread exits after this long without data or credit, which frees the ring */
enum { STACK = 256 << 10 };

static long now_us(void)
{
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec * 1000000L + t.tv_nsec / 1000;
}

void ring_span(struct ring *r, int64_t from, int64_t n, struct iovec parts[2])
{
	int64_t at = from % r->size, first = n < r->size - at ? n : r->size - at;
	parts[0] = (struct iovec){r->data + at, first};
	parts[1] = (struct iovec){r->data, n - first};
}

void ring_copy(struct ring *r, int64_t from, int64_t n, unsigned char *to)
{
	struct iovec parts[2];
	ring_span(r, from, n, parts);
	memcpy(mempcpy(to, parts[0].iov_base, parts[0].iov_len), parts[1].iov_base, parts[1].iov_len);
}

void ring_mark_run(struct ring *r, int64_t from, int64_t n)
{
	struct iovec parts[2];
	if (!r->cuts)
		return;
	ring_span(r, from, n, parts);
	memset(r->cuts + from % r->size, 0, parts[0].iov_len);
	memset(r->cuts, 0, parts[1].iov_len);
	for (int64_t end = PIPE_BUF; end < n; end += PIPE_BUF)
		r->cuts[(from + end - 1) % r->size] = 1;
	r->cuts[(from + n - 1) % r->size] = 1;
}

int64_t ring_next_run(struct ring *r, int64_t from, int64_t n)
{
	int64_t run = 0, page = n < PIPE_BUF ? n : PIPE_BUF;
	struct iovec parts[2];
	if (!r->cuts)
		return n;
	while (run + PIPE_BUF <= n && r->cuts[(from + run + PIPE_BUF - 1) % r->size])
		run += PIPE_BUF;
	if (run)
		return run;
	ring_span(r, from, page, parts);
	unsigned char *first = r->cuts + from % r->size, *last = memrchr(r->cuts, 1, parts[1].iov_len);
	if (last)
		return parts[0].iov_len + (last - r->cuts) + 1;
	return (last = memrchr(first, 1, parts[0].iov_len)) ? last - first + 1 : page;
}

/* Read whole runs, as RunReader does, into room of at least PIPE_BUF. gauge is a pipe of one page. Returns as read(2) does. */
static ssize_t read_runs(struct ring *r, int64_t at, int64_t room, const int gauge[2])
{
	int unread = 0;
	ssize_t done = 0;
	ioctl(r->pipe, FIONREAD, &unread);
	int is_full = unread > PIPE_BUF && unread % PIPE_BUF == 0 && unread == fcntl(r->pipe, F_GETPIPE_SZ);
	do {
		unsigned char page[PIPE_BUF];
		struct iovec parts[2];
		ssize_t n = unread - done, most = (room - done) / PIPE_BUF * PIPE_BUF;
		if ((!n || (n > PIPE_BUF && !is_full)) && (n = tee(r->pipe, gauge[1], PIPE_BUF, SPLICE_F_NONBLOCK)) > 0)
			n = read(gauge[0], page, n);
		if (n > 0) {
			ring_span(r, at + done, n < most ? n : most, parts);
			n = readv(r->pipe, parts, 2);
		}
		if (n <= 0)
			return done ? done : n;
		ring_mark_run(r, at + done, n);
		done += n;
	} while (done < unread && room - done >= PIPE_BUF);
	return done;
}

/* Wait for these events of the pipe (0: none), or for the loop's signal. Returns 0 after a timeout. */
static int wait_for(struct ring *r, short events, long us)
{
	struct pollfd p[] = {{r->to_thread, POLLIN, 0}, {events ? r->pipe : -1, events, 0}};
	eventfd_t count;
	int n = ppoll(p, 2, &(struct timespec){us / 1000000, us % 1000000 * 1000}, NULL);
	if (p[0].revents)
		eventfd_read(r->to_thread, &count);
	return n;
}

/* Wait until the loop has moved its position away from at. Returns 0 after a timeout. */
static int wait_for_loop(struct ring *r, _Atomic int64_t *position, int64_t at)
{
	r->sleeping = 1;
	int woken = *position > at || wait_for(r, 0, IDLE_US);
	r->sleeping = 0;
	return woken;
}

static int64_t step(const struct ring *r)
{
	return r->size / 2 < STEP ? r->size / 2 : STEP;
}

static void publish(struct ring *r, _Atomic int64_t *position, int64_t at)
{
	if (*position != at) {
		*position = at;
		eventfd_write(r->to_loop, 1);
	}
}

/* Fill the ring from the pipe. Each publication wakes the loop and the other node, so bulk data is batched. Returns the final position. */
static int64_t read_pipe(struct ring *r)
{
	int64_t at = 0, burst = 0;
	long last = 0, due = 0; /* when the last data came; when unpublished data must go */
	int yields = 0, least = r->cuts ? PIPE_BUF : 1, gauge[2] = {-1, -1}; /* closed with the thread's descriptor table */
	if (r->cuts && (pipe2(gauge, O_NONBLOCK) || fcntl(gauge[0], F_SETPIPE_SZ, PIPE_BUF) != PIPE_BUF))
		return at;
	while (!r->stop) {
		struct iovec parts[2];
		int64_t room = r->limit - at;
		if (room < least) {
			publish(r, &r->filled, at);
			if (!wait_for_loop(r, &r->limit, at + least - 1))
				break;
			continue;
		}
		ring_span(r, at, room, parts);
		ssize_t n = r->cuts ? read_runs(r, at, room, gauge) : readv(r->pipe, parts, 2);
		if (!n || (n < 0 && !would_block()))
			break;
		long now = now_us();
		int is_streaming = n > 0 && now - last < STREAM_US;
		if (n > 0) {
			if (at == r->filled) {
				burst = now - last > DELAY_US ? 0 : burst;
				due = now + DELAY_US;
			}
			at += n, burst += n, last = now;
		}
		if (burst <= BURST || at - r->filled >= step(r) || now >= due)
			publish(r, &r->filled, at);
		yields = !yields && n < SHORT && at > r->filled; /* cheaper than a timer, and enough for a fast writer */
		if (n >= SHORT)
			continue;
		if (at == r->filled && !is_streaming) {
			if (!wait_for(r, POLLIN, IDLE_US))
				break;
		} else if (yields) {
			sched_yield();
		} else if (n > 0) {
			wait_for(r, 0, PAUSE_US);
		} else {
			wait_for(r, POLLIN, due - now);
		}
	}
	return at;
}

/* Empty the ring into the pipe. Returns the final position. */
static int64_t write_pipe(struct ring *r)
{
	int64_t at = 0;
	while (!r->stop) {
		struct iovec parts[2];
		int64_t ready = ring_next_run(r, at, r->filled - at);
		if (!ready) {
			if (!wait_for_loop(r, &r->filled, at))
				break;
			continue;
		}
		ring_span(r, at, ready, parts);
		ssize_t n = writev(r->pipe, parts, 2);
		if (n < 0 && !would_block())
			break;
		at += n > 0 ? n : 0;
		if (at - r->emptied >= step(r))
			publish(r, &r->emptied, at);
		if (n < ready)
			wait_for(r, POLLOUT, IDLE_US);
	}
	return at;
}

/* Give the calling thread a descriptor table with only the standard streams and the ring's descriptors. Returns 0 on failure. */
static int unshare_descriptors(const struct ring *r)
{
	int last = r->pipe > r->to_thread ? r->pipe : r->to_thread;
	last = last > r->to_loop ? last : r->to_loop;
	if (syscall(SYS_close_range, last + 1, ~0U, CLOSE_RANGE_UNSHARE))
		return 0;
	for (int fd = STDERR_FILENO + 1; fd < last; fd++)
		if (fd != r->pipe && fd != r->to_thread && fd != r->to_loop)
			close(fd);
	return 1;
}

static void drop_user(struct ring *r)
{
	if (!--r->users)
		munmap(r, sizeof *r + (r->cuts ? 2 : 1) * r->size);
}

static void *run(void *ring)
{
	struct ring *r = ring;
	int unshared = unshare_descriptors(r);
	r->done = !unshared;
	sem_post(&r->unshared);
	if (unshared) {
		while (sem_wait(&r->sole_holder))
			;
		if (r->reads)
			r->filled = read_pipe(r);
		else
			r->emptied = write_pipe(r);
		close(r->pipe);
		r->done = 1;
		eventfd_write(r->to_loop, 1);
	}
	drop_user(r);
	return NULL;
}

/* Start the thread, and wait until it has its own descriptors. Returns 0 on failure. */
static int start_thread(struct ring *r)
{
	pthread_attr_t attributes;
	pthread_t thread;
	sem_init(&r->unshared, 0, 0);
	sem_init(&r->sole_holder, 0, 0);
	pthread_attr_init(&attributes);
	pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
	pthread_attr_setstacksize(&attributes, STACK);
	r->users++;
	int error = pthread_create(&thread, &attributes, run, r);
	pthread_attr_destroy(&attributes);
	if (error)
		r->users--;
	while (!error && sem_wait(&r->unshared))
		;
	return !error && !r->done;
}

struct ring *ring_start(int pipe, int reads, int in_runs, int64_t size)
{
	struct ring *r = mmap(NULL, sizeof *r + (in_runs ? 2 : 1) * size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	if (r == MAP_FAILED) {
		close(pipe);
		return NULL;
	}
	r->pipe = pipe, r->reads = reads, r->size = size, r->users = 1, r->cuts = in_runs ? r->data + size : NULL;
	r->to_thread = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC), r->to_loop = eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC);
	int started = r->to_thread >= 0 && r->to_loop >= 0 && start_thread(r);
	close(pipe);
	if (!started) {
		ring_release(r);
		return NULL;
	}
	sem_post(&r->sole_holder);
	return r;
}

void ring_wake(struct ring *r)
{
	if (atomic_exchange(&r->sleeping, 0))
		eventfd_write(r->to_thread, 1);
}

void ring_stop(struct ring *r)
{
	if (!atomic_exchange(&r->stop, 1))
		eventfd_write(r->to_thread, 1);
}

void ring_release(struct ring *r)
{
	ring_stop(r);
	close(r->to_thread);
	close(r->to_loop);
	drop_user(r);
}
