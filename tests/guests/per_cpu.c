/* per_cpu: threads count into a slot for each CPU, and the slots are summed up. The program has learnt their number at its start.
 *
 * It prints an empty line, and then for each line of input the sum and the true total. With the argument "pinned" it starts one thread
 * for each CPU, which is bound to it and counts without atomic instructions, or not at all once it has lost that binding.
 * CPUS in its environment replaces its own count. The BY_ macros choose how it asks for its CPU.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/sysinfo.h>
#include <unistd.h>
#include <x86intrin.h>

enum { THREADS = 4, ROUNDS = 3000000 };

static volatile long slots[CPU_SETSIZE];
static pthread_barrier_t barrier;
static int is_pinned;

int current_cpu(void)
{
	unsigned cpu = 0;
#if defined BY_SYSCALL
	syscall(SYS_getcpu, &cpu, NULL, NULL);
#elif defined BY_INSTRUCTION
	long result;
	__asm__ volatile("syscall" : "=a"(result) : "0"(SYS_getcpu), "D"(&cpu), "S"(0), "d"(0) : "rcx", "r11", "memory");
#elif defined BY_DLSYM
	cpu = ((int (*)(void))dlsym(RTLD_DEFAULT, "sched_getcpu"))();
#elif defined BY_VDSO
	((int (*)(unsigned *, void *, void *))dlsym(dlopen("linux-vdso.so.1", RTLD_NOW), "__vdso_getcpu"))(&cpu, NULL, NULL);
#elif defined BY_RDPID
	cpu = _rdpid_u32() & 0xfff;
#elif defined BY_RDTSCP
	__rdtscp(&cpu);
	cpu &= 0xfff;
#else
	cpu = sched_getcpu();
#endif
	return cpu;
}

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
	long cpus = getenv("CPUS") ? atoi(getenv("CPUS")) : get_nprocs(), threads = (is_pinned = argc > 1) ? cpus : THREADS;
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
