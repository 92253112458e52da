/*
 * marks MIB EVERY [damaged]: memory in which each EVERY-th page is a guard page (MADV_GUARD_INSTALL), and with the third argument the page
 * behind it a damaged one, and four threads.  Looks at all of it again and again: what pages hold, that a guard page and the end of a stack
 * give SIGSEGV and a damaged page gives SIGBUS.  A line for each look: "ok N" or "BAD what".
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/userfaultfd.h>
#include <pthread.h>
#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#define PAGE 4096UL
#define MADV_GUARD_INSTALL 102
#define THREADS 4

struct poison { unsigned long start, len, mode; long updated; };

static sigjmp_buf back;
static char *volatile stack_end[THREADS];

static void caught(int sig)
{
	siglongjmp(back, sig);
}

/* the signal that an access gives, 0: none */
static int touch(volatile char *at)
{
	int sig = sigsetjmp(back, 1);

	if (!sig)
		(void)*at;
	return sig;
}

static _Noreturn void *thread(void *argument)
{
	pthread_attr_t attributes;
	void *stack;
	size_t size;

	pthread_getattr_np(pthread_self(), &attributes);
	pthread_attr_getstack(&attributes, &stack, &size);
	stack_end[(long)argument] = stack;
	for (;;)
		pause();
}

static int die(const char *what)
{
	perror(what);
	return 1;
}

int main(int argc, char **argv)
{
	size_t pages = strtoul(argv[1], NULL, 10) << 8, every = strtoul(argv[2], NULL, 10);
	int damaged = argc > 3;
	/* between two pages that nobody may touch: so it is an area of its own, whatever lies beside it */
	char *memory = mmap(NULL, (pages + 2) * PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) + PAGE;

	mprotect(memory, pages * PAGE, PROT_READ | PROT_WRITE);
	if (damaged) /* a huge page would populate the pages that are to be poisoned */
		madvise(memory, pages * PAGE, MADV_NOHUGEPAGE);
	signal(SIGSEGV, caught);
	signal(SIGBUS, caught);
	for (size_t n = 0; n < pages; n++)
		if (!damaged || n % every != 1)
			memset(memory + n * PAGE, 1 + n % 251, PAGE);
	for (size_t n = 0; n < pages; n += every)
		if (madvise(memory + n * PAGE, PAGE, MADV_GUARD_INSTALL))
			return die("MADV_GUARD_INSTALL");
	if (damaged) {
		int fd = (int)syscall(SYS_userfaultfd, O_CLOEXEC | 1 /* UFFD_USER_MODE_ONLY */);
		struct uffdio_api api = {.api = UFFD_API};
		struct uffdio_register whole = {{(unsigned long)memory, pages * PAGE}, UFFDIO_REGISTER_MODE_MISSING, 0};
		if (fd < 0 || ioctl(fd, UFFDIO_API, &api) || ioctl(fd, UFFDIO_REGISTER, &whole))
			return die("userfaultfd");
		for (size_t n = 1; n < pages; n += every) {
			struct poison page = {(unsigned long)memory + n * PAGE, PAGE, 0, 0};
			while (ioctl(fd, 0xC020AA08 /* UFFDIO_POISON */, &page))
				if (errno != EAGAIN) /* the kernel changes the page table just now */
					return die("UFFDIO_POISON");
		}
		close(fd);
	}
	for (long n = 0; n < THREADS; n++) {
		pthread_t t;
		if (pthread_create(&t, NULL, thread, (void *)n))
			return die("pthread_create");
		while (!stack_end[n])
			usleep(1000);
	}
	for (unsigned long look = 0;; look++) {
		for (size_t n = 0; n < pages; n++) {
			int wanted = n % every == 0 ? SIGSEGV : damaged && n % every == 1 ? SIGBUS : 0;
			if (wanted ? touch(memory + n * PAGE) != wanted : memory[n * PAGE + look % PAGE] != (char)(1 + n % 251))
				return printf("BAD page %zu, signal %d wanted, at look %lu\n", n, wanted, look), 1;
		}
		for (int n = 0; n < THREADS; n++)
			if (touch(stack_end[n] - 1) != SIGSEGV)
				return printf("BAD stack %d has no guard any more, at look %lu\n", n, look), 1;
		printf("ok %lu\n", look);
		fflush(stdout);
		usleep(100000);
	}
}
