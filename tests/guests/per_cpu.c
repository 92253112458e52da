/* per_cpu: threads count into a slot for each CPU, and the slots are summed up. The program has learnt their number at its start.
 *
 * It prints an empty line, and then for each line of input the sum and the true total. With the argument "pinned" it starts one thread
 * for each CPU, which is bound to it and counts without atomic instructions, or not at all once it has lost that binding.
 */
#define _GNU_SOURCE
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <sys/sysinfo.h>

enum { THREADS = 4, ROUNDS = 3000000 };

static volatile long slots[CPU_SETSIZE];
static pthread_barrier_t barrier;
static int is_pinned;

int current_cpu(void) { return sched_getcpu(); }

static void *count(void *number)
{
	cpu_set_t own, now;
	CPU_ZERO(&own);
	CPU_SET((long)number, &own);
	if (is_pinned)
		sched_setaffinity(0, sizeof own, &own);
	for (;;) {
		pthread_barrier_wait(&barrier);
		sched_getaffinity(0, sizeof now, &now);
		for (int i = 0; i < ROUNDS && (!is_pinned || CPU_EQUAL(&own, &now)); i++)
			if (is_pinned)
				slots[current_cpu()]++;
			else
				__atomic_fetch_add(&slots[current_cpu()], 1, __ATOMIC_RELAXED);
		pthread_barrier_wait(&barrier);
	}
}

int main(int argc, char **argv)
{
	long cpus = get_nprocs(), threads = (is_pinned = argc > 1) ? cpus : THREADS;
	pthread_t thread;
	pthread_barrier_init(&barrier, NULL, threads + 1);
	for (long i = 0; i < threads; i++)
		pthread_create(&thread, NULL, count, (void *)i);
	setlinebuf(stdout);
	for (puts(""); getchar() != EOF;) {
		long sum = 0;
		pthread_barrier_wait(&barrier);
		pthread_barrier_wait(&barrier);
		for (int i = 0; i < cpus; slots[i++] = 0)
			sum += slots[i];
		printf("%ld %ld\n", sum, threads * ROUNDS);
	}
}
