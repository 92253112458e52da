/* A ring buffer between a pipe and the relay's event loop, with a thread at the pipe's end (pipe_thread.c). */
#ifndef PIPE_THREAD_H
#define PIPE_THREAD_H
#include <semaphore.h>
#include <stdatomic.h>
#include <stdint.h>
#include <sys/uio.h>

/* Positions count bytes since the start. */
struct ring {
	_Atomic int64_t filled, emptied; /* published by the producer and by the consumer */
	_Atomic int64_t limit;           /* a thread that reads the pipe stops at this position */
	atomic_int stop;                 /* the loop wants the thread to exit */
	atomic_int done;                 /* the thread has closed the pipe, and its position is final */
	atomic_int sleeping;             /* the thread waits for the loop's position */
	atomic_int users;
	int pipe, reads;                 /* reads: whether the thread reads the pipe, rather than writes it */
	int to_thread, to_loop;          /* eventfds; to_loop is never read, so watch it edge-triggered */
	sem_t unshared, sole_holder;     /* the thread has its own copy of pipe; the loop has closed the original */
	int64_t size;
	unsigned char *cuts;             /* for a pipe with other writers: 1 for each byte of data after which theirs may follow; else NULL */
	unsigned char data[] __attribute__((aligned(64)));
};

struct ring *ring_start(int pipe, int reads, int in_runs, int64_t size); /* takes ownership of pipe; NULL: no memory, descriptor or thread */
void ring_wake(struct ring *r);                             /* call after changing filled or limit */
void ring_stop(struct ring *r);                             /* done is set eventually, and to_loop signaled */
void ring_release(struct ring *r);                          /* stop the thread without waiting for it, and give up the ring */
void ring_span(struct ring *r, int64_t from, int64_t n, struct iovec parts[2]);
void ring_copy(struct ring *r, int64_t from, int64_t n, unsigned char *to);
void ring_mark_run(struct ring *r, int64_t from, int64_t n);   /* these bytes are one run (mig/channels/records.py); call before publishing them */
int64_t ring_next_run(struct ring *r, int64_t from, int64_t n); /* the length of the longest run within these bytes, which is n without cuts */
#endif
