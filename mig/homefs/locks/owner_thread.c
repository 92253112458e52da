/* locks.so: the threads that own a guest's record locks in home's kernel (owner_thread.py).
 *
 * Such a thread has a descriptor table of its own, so it must run no Python and no signal handler of Python's: they would use the
 * descriptor numbers of the other threads.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/close_range.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

/* These are also in owner_thread.py. */
enum { CLOSE = -1 };
#define CANCEL (SIGRTMIN + 8)

/* A request or its reply. A request may bring a socket for its replies; F_SETLKW must. */
struct message {
	int code;   /* a command of fcntl(2), or CLOSE; in a reply, 0 or an errno */
	int number; /* a descriptor of the main thread to use from now on, or -1; in the first reply to F_SETLKW, the thread to signal */
	struct flock lock;
};

enum { PIDFD = 0, STACK = 64 << 10 };

struct start {
	int socket, result;
	sem_t done;
};

struct wait {
	int file, replies;
	struct message message;
};

static void interrupted(int number)
{
	(void)number;
}

/* Start a detached thread with all signals blocked. Returns 0 or an errno. */
static int spawn(void *(*run)(void *), void *argument)
{
	pthread_attr_t attributes;
	pthread_t thread;
	sigset_t all, before;

	sigfillset(&all);
	pthread_attr_init(&attributes);
	pthread_attr_setstacksize(&attributes, STACK);
	pthread_attr_setdetachstate(&attributes, PTHREAD_CREATE_DETACHED);
	pthread_sigmask(SIG_SETMASK, &all, &before);
	int error = pthread_create(&thread, &attributes, run, argument);
	pthread_sigmask(SIG_SETMASK, &before, NULL);
	pthread_attr_destroy(&attributes);
	return error;
}

static void reply(int to, struct message *m, int error)
{
	m->code = error;
	while (send(to, m, sizeof *m, MSG_NOSIGNAL) < 0 && (errno == EINTR || errno == ENOMEM || errno == ENOBUFS))
		usleep(1000); /* any other error means that the caller is gone */
}

/* Wait for a lock. This thread shares the owner's table, so the lock is the owner's. */
static void *wait_for_lock(void *argument)
{
	struct wait *w = argument;
	sigset_t cancel;

	sigemptyset(&cancel);
	sigaddset(&cancel, CANCEL);
	pthread_sigmask(SIG_UNBLOCK, &cancel, NULL);
	w->message.number = syscall(SYS_gettid);
	reply(w->replies, &w->message, EINPROGRESS);
	reply(w->replies, &w->message, fcntl(w->file, F_SETLKW, &w->message.lock) < 0 ? errno : 0);
	close(w->replies);
	free(w);
	return NULL;
}

/* Returns whether a thread has taken over the request and its socket. */
static int start_wait(int file, int replies, const struct message *m)
{
	struct wait *w = malloc(sizeof *w);

	if (w != NULL) {
		*w = (struct wait){file, replies, *m};
		if (spawn(wait_for_lock, w) == 0)
			return 1;
	}
	free(w);
	return 0;
}

/* Receive a request. Returns the socket for its replies, or -1 at the end. */
static int receive(int requests, struct message *m)
{
	union {
		char space[CMSG_SPACE(sizeof(int))];
		struct cmsghdr head;
	} control;
	struct iovec data = {m, sizeof *m};
	struct msghdr header = {.msg_iov = &data, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control};
	ssize_t size;

	while ((size = recvmsg(requests, &header, 0)) < 0 && errno == EINTR)
		;
	if (size != sizeof *m)
		return -1;
	if (header.msg_controllen != 0)
		memcpy(&requests, CMSG_DATA(&control.head), sizeof requests);
	return requests;
}

static void serve(int requests)
{
	struct message m;
	int file = -1, replies;

	while ((replies = receive(requests, &m)) >= 0) {
		int next = m.number < 0 ? file : syscall(SYS_pidfd_getfd, PIDFD, m.number, 0);

		if (next >= 0)
			file = next; /* the previous one stays open, because its close would release the locks */
		if (m.number >= 0 && next < 0) {
			reply(replies, &m, ENOLCK);
		} else if (m.code == CLOSE) {
			close(file);
			file = -1;
			reply(replies, &m, 0);
		} else if (m.code != F_SETLKW) {
			reply(replies, &m, fcntl(file, m.code, &m.lock) < 0 ? errno : 0);
		} else if (start_wait(file, replies, &m)) {
			continue;
		} else {
			reply(replies, &m, EAGAIN);
		}
		if (replies != requests)
			close(replies);
	}
}

static void *own_locks(void *argument)
{
	struct start *start = argument;
	int requests = -1;

	prctl(PR_SET_NAME, "lock-owner");
	/* The pidfd also fills descriptors 1 and 2, so that no message of libc can end up in the guest's file. */
	if (syscall(SYS_close_range, 0, ~0U, CLOSE_RANGE_UNSHARE) == 0 && syscall(SYS_pidfd_open, getpid(), 0) == PIDFD &&
	    dup2(PIDFD, 1) == 1 && dup2(PIDFD, 2) == 2)
		requests = syscall(SYS_pidfd_getfd, PIDFD, start->socket, 0);
	start->result = requests < 0 ? -errno : syscall(SYS_gettid);
	sem_post(&start->done);
	if (requests >= 0)
		serve(requests);
	return NULL;
}

/* Start a thread that serves its own duplicate of the seqpacket `socket` until the end of file. Returns its ID, or a negative errno. */
int start_owner(int socket)
{
	struct sigaction action = {.sa_handler = interrupted};
	struct start start = {.socket = socket};

	sigaction(CANCEL, &action, NULL);
	sem_init(&start.done, 0, 0);
	int error = spawn(own_locks, &start);
	while (error == 0 && sem_wait(&start.done) < 0)
		;
	sem_destroy(&start.done);
	return error ? -error : start.result;
}
