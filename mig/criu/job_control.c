/* Part of shim.so: leaves job control to the kernel while CRIU traces a process.
 *
 * No mask blocks the effect of SIGSTOP or SIGCONT, and either makes a tracee report a stop. If that happens in parasite code, CRIU fails,
 * drops the signal, and may leave the process to crash. So such a stop is resumed here. The kernel keeps track of the group stop
 * meanwhile, and applies it at the detach.
 *
 * That replaces CRIU's handling of a process that is stopped or about to stop. CRIU discards as many signals as it expects stops, of
 * whatever kind, and sends a stop signal after the dump, which would undo a SIGCONT.
 *
 * A restore meets such a stop too, when a process queues the SIGCONT that was pending at its dump.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/ptrace.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#include "zombies.h"

enum { PID_LIMIT = 1 << 22 };
enum phase {
	UNSEEN,
	SEIZED,   /* it has reported its first event stop */
	SKIPPING, /* CRIU has tried to resume it in order to discard a signal, and waits for it next */
	SKIPPED,
	INFECTED, /* it runs CRIU's code */
};

/* By thread ID. CRIU also waits in its handler for SIGCHLD. */
static volatile struct tracee {
	unsigned char phase : 3, is_interrupted : 1, traces_calls : 1;
} tracees[PID_LIMIT];
static long (*libc_ptrace)(int, ...);
static int is_dump, is_restore; /* by a dump helper, by a cell; any other use of CRIU is left alone */

__attribute__((constructor)) static void prepare(void)
{
	libc_ptrace = dlsym(RTLD_NEXT, "ptrace");
	is_dump = getenv("MIG_FAKE") != NULL;
	is_restore = getenv("MIG_LEADERS") != NULL;
}

static volatile struct tracee *find(pid_t tid)
{
	return (is_dump || is_restore) && tid > 0 && tid < PID_LIMIT ? &tracees[tid] : NULL;
}

/* Read pending signals other than SIGSTOP, which would stop the restore. CRIU adds the result to the offset in args. */
static long peek_signals(pid_t tid, struct ptrace_peeksiginfo_args *args, siginfo_t *found)
{
	long n = libc_ptrace(PTRACE_PEEKSIGINFO, tid, args, found);

	for (long i = 0; i < n; i++)
		if (found[i].si_signo == SIGSTOP) {
			memmove(found + i, found + i + 1, (--n - i) * sizeof *found);
			args->off++;
		}
	return n;
}

static int is_pending(pid_t tid, int sig)
{
	siginfo_t info;

	for (unsigned flags = 0; flags <= PTRACE_PEEKSIGINFO_SHARED; flags++)
		for (struct ptrace_peeksiginfo_args at = {0, flags, 1}; libc_ptrace(PTRACE_PEEKSIGINFO, tid, &at, &info) > 0; at.off++)
			if (info.si_signo == sig)
				return 1;
	return 0;
}

/* Report the signal that the restore sends to a process that CRIU takes for stopped. SIGCONT may have cancelled the stop meanwhile. */
static long get_stop_signal(pid_t tid, siginfo_t *info)
{
	long result = libc_ptrace(PTRACE_GETSIGINFO, tid, NULL, info);

	if (!result && info->si_signo == SIGTRAP)
		info->si_signo = is_pending(tid, SIGSTOP) ? SIGSTOP : is_pending(tid, SIGTSTP) ? SIGTSTP : SIGCONT;
	return result;
}

/* CRIU knows no stop by SIGTTIN or SIGTTOU. It asks again for the signal that it saves. */
static long get_first_signal(pid_t tid, siginfo_t *info)
{
	long result = libc_ptrace(PTRACE_GETSIGINFO, tid, NULL, info);

	if (!result && (info->si_signo == SIGTTIN || info->si_signo == SIGTTOU))
		info->si_signo = SIGSTOP;
	return result;
}

long ptrace(int request, pid_t tid, void *address, void *data)
{
	volatile struct tracee *t = find(tid);

	switch (t ? request : -1) {
	case PTRACE_PEEKSIGINFO:
		return peek_signals(tid, address, data);
	case PTRACE_GETSIGINFO:
		if (t->phase == SKIPPED)
			return get_stop_signal(tid, data);
		if (t->phase == SEIZED)
			return get_first_signal(tid, data);
		break;
	case PTRACE_SETSIGMASK:
		t->phase = INFECTED;
		break;
	case PTRACE_DETACH:
		t->phase = UNSEEN;
		break;
	case PTRACE_INTERRUPT:
		t->is_interrupted = 1;
		break;
	case PTRACE_CONT: case PTRACE_SYSCALL:
		if (t->phase == SEIZED || t->phase == SKIPPED) {
			t->phase = SKIPPING;
			return 0;
		}
		t->traces_calls = request == PTRACE_SYSCALL, t->is_interrupted = 0;
	}
	return libc_ptrace(request, tid, address, data);
}

/* Resume a tracee if job control has caused this stop, and return whether it has. */
static int resume(pid_t tid, int status)
{
	volatile struct tracee *t = find(tid);
	int is_event = status >> 16 == PTRACE_EVENT_STOP;

	if (!t || !WIFSTOPPED(status))
		return 0;
	if (t->phase == UNSEEN && is_event)
		t->phase = is_dump ? SEIZED : INFECTED;
	if (t->phase != INFECTED || (is_event ? t->is_interrupted : !is_dump || WSTOPSIG(status) != SIGSTOP))
		return 0;
	/* SIGSTOP leads to an event stop, which replaces that of an interrupt */
	return !libc_ptrace(t->traces_calls ? PTRACE_SYSCALL : PTRACE_CONT, tid, NULL, is_event ? 0L : (long)SIGSTOP);
}

pid_t wait4(pid_t wanted, int *result, int options, struct rusage *usage)
{
	volatile struct tracee *t = find(wanted);
	int status = W_STOPCODE(SIGSTOP);
	pid_t tid = wanted;

	if (t && t->phase == SKIPPING)
		t->phase = SKIPPED;
	else
		while ((tid = syscall(SYS_wait4, (long)wanted, &status, (long)options, usage)) > 0 && resume(tid, status))
			;
	if (tid > 0 && result)
		*result = status;
	return tid;
}

pid_t waitpid(pid_t wanted, int *result, int options)
{
	return wait4(wanted, result, options, NULL);
}

/* Drop a stop signal for a dumped process. CRIU's probes of the kernel stop children of their own. */
int kill(pid_t pid, int sig)
{
	volatile struct tracee *t = find(pid);

	if (is_dump && t && t->phase != UNSEEN && (sig == SIGSTOP || sig == SIGTSTP))
		return 0;
	if (is_restore && pid == getpid())
		sig = prepare_zombie(sig);
	return syscall(SYS_kill, (long)pid, (long)sig);
}
