/* deputy-spawn: creates a child deputy with a chosen PID, and exits.  See mig/agent/children/spawn.py.
 *
 * Choosing a PID needs CAP_CHECKPOINT_RESTORE.  The installed program has no privilege.  The home agent makes a private copy with that
 * file capability for each deputy, and writes into the copy the one PID that it may create and the time at which that right expires.
 *
 * Descriptor 0 is the new deputy's link.  Two packets wait there: a struct request with the deputy's program, and its name. */

#include "syscalls.h"

enum { RT_SIGPROCMASK = 14, CLONE = 56, GETUID = 102, SETGROUPS = 116, SETRESUID = 117, SETRESGID = 119 };
enum { TIMER_CREATE = 222, TIMER_SETTIME = 223, CLOCK_GETTIME = 228, CLONE3 = 435, CLOSE_RANGE = 436 };
enum { SIGKILL = 9, SIGCHLD = 17, SIG_SETMASK = 2, CLOCK_MONOTONIC = 1, TIMER_ABSTIME = 1, CLONE_PARENT = 0x8000 };
enum { NO_GROUP = 65534 };

struct request {
	int pid;     /* 0: any */
	int pgid;    /* see join_group() */
	int uid;     /* used if we run as root */
	int sibling; /* whether our parent becomes the deputy's parent; else the deputy is orphaned */
};

/* The agent finds this in its copy by the mark, and fills it in. */
static volatile struct { char mark[16]; L pid, expires; } grant = { "mig-spawn-grant:", 0, 0 };

/* Returns whether the grant is still valid.  The timer also ends a process that its user has stopped in order to use it later. */
static int arm_expiry(void)
{
	static int event[16] = { 0, 0, SIGKILL }, timer; /* struct sigevent */
	L when[4] = { 0, 0, grant.expires, 0 }, now[2];

	return !sc(TIMER_CREATE, CLOCK_MONOTONIC, (L)event, (L)&timer, 0) && !sc(TIMER_SETTIME, timer, TIMER_ABSTIME, (L)when, 0) &&
	       !sc(CLOCK_GETTIME, CLOCK_MONOTONIC, (L)now, 0, 0) && now[0] < grant.expires;
}

/* With a group that is not the user's, the user can signal the deputy but not trace it: it may be outside of the guest's sandbox. */
static int become(int uid)
{
	return !sc(SETGROUPS, 0, 0, 0, 0) && !sc(SETRESGID, NO_GROUP, NO_GROUP, NO_GROUP, 0) && !sc(SETRESUID, uid, uid, uid, 0);
}

static L create(struct request *r)
{
	static U args[11]; /* struct clone_args */

	if (!r->pid)
		return sc(CLONE, r->sibling ? CLONE_PARENT | SIGCHLD : SIGCHLD, 0, 0, 0);
	args[0] = r->sibling ? CLONE_PARENT : 0, args[4] = r->sibling ? 0 : SIGCHLD, args[8] = (U)&r->pid, args[9] = 1;
	return sc(CLONE3, (L)args, sizeof args, 0, 0);
}

__attribute__((used)) void spawn(void)
{
	static const U all = ~0UL;
	static struct request r;
	int program;

	sc(RT_SIGPROCMASK, SIG_SETMASK, (L)&all, 0, sizeof all);
	sc(CLOSE_RANGE, 1, ~0U, 0, 0);
	if ((grant.pid && !arm_expiry()) || (program = receive_descriptor(0, &r, sizeof r)) < 0 || (grant.pid && r.pid != grant.pid))
		sc(EXIT_GROUP, 1, 0, 0, 0);
	else if (!create(&r) && (sc(GETUID, 0, 0, 0, 0) || !r.uid || become(r.uid))) {
		join_group(r.pgid);
		exec_child_deputy(0, program, ""); /* drops the capability */
	}
	sc(EXIT_GROUP, 0, 0, 0, 0);
}

asm(".globl _start\n"
    "_start: and $-16, %rsp\n"
    " call spawn\n"
    " hlt");
