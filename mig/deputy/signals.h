/* How the deputy and the reverse deputy stop or end by a signal, so that their parent sees the same status as for the original process.
 * Both block all signals.  Include it after syscalls.h. */

enum { RT_SIGACTION = 13, RT_SIGPROCMASK = 14, GETPID = 39, KILL = 62, RT_SIGPENDING = 127 };
enum { SIGKILL = 9, SIGCHLD = 17, SIGCONT = 18, SIGSTOP = 19, SIG_UNBLOCK = 1, SIG_SETMASK = 2, SIGSET_BYTES = 8 };

static const U ALL = ~0UL;

/* Take a signal's default action; with `unless_continued`, not if a SIGCONT is pending.  Returns whether the signal was sent. */
static int act(int sig, int unless_continued)
{
	L dfl[4] = { 0, 0, 0, 0 }, self = sc(GETPID, 0, 0, 0, 0);
	U bit = 1UL << (sig - 1), pending = 0;

	sc(RT_SIGACTION, sig, (L)dfl, 0, SIGSET_BYTES);
	/* A stop signal discards a SIGCONT that comes between these two calls, and Linux has no call that does both. */
	sc(RT_SIGPENDING, (L)&pending, SIGSET_BYTES, 0, 0);
	if (unless_continued && pending >> (SIGCONT - 1) & 1)
		return 0;
	sc(KILL, self, sig, 0, 0);
	sc(RT_SIGPROCMASK, SIG_UNBLOCK, (L)&bit, 0, SIGSET_BYTES); /* stops or ends here */
	sc(RT_SIGPROCMASK, SIG_SETMASK, (L)&ALL, 0, SIGSET_BYTES);
	return 1;
}

static void stop(int sig, int unless_continued)
{
	/* Without a pending SIGCONT afterwards, a new stop signal has discarded that, or we never stopped: the kernel ignores a terminal's stop
	 * signals in an orphaned process group. */
	if (act(sig, unless_continued))
		act(SIGSTOP, 1);
}
