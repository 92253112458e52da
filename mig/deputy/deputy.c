/* The deputy: the program that a migrated process runs at home, under its original pid.
 *
 * It is started by execveat() inside of the process itself, so it has that process's pid, parent, process group, session, terminal,
 * descriptors, and a signal mask of "all blocked".  It has no libc, no heap and no policy: one poll loop over a signalfd
 * and a SOCK_SEQPACKET link, whose other end is the home agent's.  x86-64.
 *
 * A child deputy is the same program, started by spawn.c for a child of the guest.  It exits when its link closes.
 *
 * environment: DEPUTY=<link fd>,<signals to drop, hex mask>,<comm>   and for a child deputy CHILD=1
 * packets:     from us  H hello (a = our pid)   S a signal (a = number, b = si_code, data = struct signalfd_siginfo)
 *                       U connected (a = 0, with the socket), or not (a = errno); b as in the order
 *              to us    Z stop by signal a; if b is set, not after a SIGCONT that is unacknowledged      K acknowledge a SIGCONT
 *                       C close descriptor a      X end as wait status a says      R reap children
 *                       U connect a unix socket of type a to the file that comes with the next packet
 *                       A the same to the address in data (struct sockaddr_un, as long as the packet)
 *                       S run the spawner that comes with the next packet, on the link that comes with the one after
 *                       N take the name and arguments in the next packet      G join process group a (see join_group)
 *                       F fork a successor, answer with F (a = its pid, or -errno), and end as wait status a says
 *                       P cancel the signal at our parent's death
 *                       L create the thread of the exit latch, with the socket that comes with the next packet
 *                       W add the signalfd in the packet after the next to the epoll set in the next, with the key b
 *                       T unless we are a successor, take the name in data (16 bytes), and any arguments after it
 * The layout is mirrored in link.py. */

#include "syscalls.h"
#include "signals.h"

enum { /* system calls; a sandbox may forbid those for connections and children, and is not asked for them then */
	CLOSE = 3, POLL = 7, SETITIMER = 38, SENDTO = 44, WAIT4 = 61,
	RT_SIGTIMEDWAIT = 128, PRCTL = 157, SETRLIMIT = 160, SIGNALFD4 = 289,
	SOCKET = 41, CONNECT = 42, SENDMSG = 46, DUP2 = 33, CLONE = 56, FCNTL = 72, EPOLL_CTL = 233,
};
enum { AF_UNIX = 1, SOL_SOCKET = 1, SCM_RIGHTS = 1, SOCK_NONBLOCK = 04000, SOCK_CLOEXEC = 02000000 };
enum { F_SETFD = 2, F_DUPFD_CLOEXEC = 1030, AT_FDCWD = -100 };
enum { SFD_CLOEXEC = 02000000, MSG_NOSIGNAL = 0x4000, POLLIN = 1, RLIMIT_CORE = 4 };
enum { PR_SET_PDEATHSIG = 1, PR_SET_DUMPABLE = 4, PR_SET_NAME = 15, PR_SET_MM = 35, PR_SET_MM_MAP = 14, PR_SET_CHILD_SUBREAPER = 36 };
enum { COMM_BYTES = 16, MAX_ARGS = 32768 };
enum { EXIT = 60, THREAD_FLAGS = 0x10f00 }; /* CLONE_THREAD, and the sharing of memory, directories, descriptors and handlers */
enum { EPOLL_CTL_ADD = 1 };
enum { WNOHANG = 1, WALL = 0x40000000, ECONNRESET = 104 };

struct pollfd { int fd; short events, revents; };
struct packet { unsigned char op, pad[3]; int a; L b; int data[32]; };
struct siginfo { int signo, err, code, rest[29]; }; /* struct signalfd_siginfo, 128 bytes */

struct mm_map { char *code[2], *data[2], *brk[2], *stack, *args[2], *env[2], *auxv; int auxv_size, exe_fd; }; /* struct prctl_mm_map */

static int link_fd, latch_fd = -1;
static struct mm_map layout;
static char program_name[COMM_BYTES]; /* a seccomp filter may forbid PR_GET_NAME */

/* Send a packet to the agent.  Blocks while the link is full; signals stay pending meanwhile, as for any busy process. */
static void report(int op, int a, L b, const struct siginfo *si)
{
	static struct packet p;
	int n = 16;
	p.op = op, p.a = a, p.b = b;
	if (si) {
		for (int i = 0; i < 32; i++)
			p.data[i] = ((const int *)si)[i];
		n += sizeof *si;
	}
	sc6(SENDTO, link_fd, (L)&p, n, MSG_NOSIGNAL, 0, 0);
}

static void finish(int status)
{
	L none[2] = { 0, 0 };
	int sig = status & 127;
	if (sig) {
		/* a core of the deputy would overwrite or replace the guest's */
		sc(SETRLIMIT, RLIMIT_CORE, (L)none, 0, 0);
		sc(PRCTL, PR_SET_DUMPABLE, 0, 0, 0);
		act(sig, 0);
		sc(EXIT_GROUP, 128 + sig, 0, 0, 0); /* init of a pid namespace survives its own signals */
	}
	sc(EXIT_GROUP, status >> 8 & 255, 0, 0, 0);
}

/* Reap the original process's children, which were killed when it moved. */
static void reap(void)
{
	while (sc(WAIT4, -1, 0, WALL | WNOHANG, 0) > 0)
		;
}

/* Connect a unix socket and pass it to the agent, so that the server sees this process's pid, user and groups. */
static void connect(int type, L which, const void *address, L size)
{
	static struct packet p;
	int s = sc(SOCKET, AF_UNIX, type | SOCK_NONBLOCK | SOCK_CLOEXEC, 0, 0);
	int error = s < 0 ? s : sc(CONNECT, s, (L)address, size, 0);
	L part[2] = { (L)&p, 16 }, control[3] = { 20, SOL_SOCKET | (L)SCM_RIGHTS << 32, s }; /* struct cmsghdr with one descriptor */
	struct message m = { 0, 0, part, 1, control, error ? 0 : sizeof control, 0 };

	p.op = 'U', p.a = -error, p.b = which;
	sc(SENDMSG, link_fd, (L)&m, MSG_NOSIGNAL, 0);
	if (s >= 0)
		sc(CLOSE, s, 0, 0, 0);
}

static void connect_to_file(int type, L which)
{
	static struct packet p;
	static char address[32] = "\1\0/proc/self/fd/";
	int digits[10], n = 0, end = 16, file = receive_descriptor(link_fd, &p, sizeof p);

	if (file < 0)
		return;
	for (int rest = file; n == 0 || rest; rest /= 10)
		digits[n++] = rest % 10;
	while (n)
		address[end++] = '0' + digits[--n];
	address[end++] = 0;
	connect(type, which, address, end);
	sc(CLOSE, file, 0, 0, 0);
}

/* If anything fails, the new link is closed, which the agent notices. */
static void run_spawner(void)
{
	static char byte, *argv[] = { "deputy-spawn", 0 };
	int program = receive_descriptor(link_fd, &byte, 1), link = receive_descriptor(link_fd, &byte, 1);

	if (program >= 0 && link >= 0 && !sc(CLONE, SIGCHLD, 0, 0, 0)) {
		int moved = sc(FCNTL, program, F_DUPFD_CLOEXEC, 1, 0); /* it may be descriptor 0 */
		sc(DUP2, link, 0, 0, 0);
		sc(FCNTL, 0, F_SETFD, 0, 0);
		sc6(EXECVEAT, moved, (L)"", (L)argv, (L)(argv + 1), AT_EMPTY_PATH, 0);
		sc(EXIT_GROUP, 1, 0, 0, 0);
	}
	sc(CLOSE, program, 0, 0, 0);
	sc(CLOSE, link, 0, 0, 0);
}

/* Create a thread that exits at the socket's end of file, and report it there (mig/agent/exit_latch.py).  It never touches the stack. */
static void create_latch(void)
{
	static char byte;
	int given = receive_descriptor(link_fd, &byte, 1);
	L tid = CLONE;

	latch_fd = sc(FCNTL, given, F_DUPFD_CLOEXEC, 3, 0); /* a closed standard error must stay closed */
	sc(CLOSE, given, 0, 0, 0);
	if (latch_fd < 0)
		return;
	asm volatile("syscall; test %%eax, %%eax; jnz 1f;" /* the thread's result, 0, is the number of read */
		     "mov %k[fd], %%edi; mov %[byte], %%rsi; mov $1, %%edx; syscall;"
		     "mov %[exit], %%eax; xor %%edi, %%edi; syscall; 1:"
		     : "+a"(tid)
		     : "D"((L)THREAD_FLAGS), "S"(0L), "d"(0L), [fd] "r"(latch_fd), [byte] "r"(&byte), [exit] "i"(EXIT)
		     : "rcx", "r11", "memory");
	if (tid > 0) {
		sc6(SENDTO, latch_fd, (L) "L", 1, MSG_NOSIGNAL, 0, 0);
	} else {
		sc(CLOSE, latch_fd, 0, 0, 0);
		latch_fd = -1;
	}
}

/* Make each signal to us an event in the agent's epoll set (mig/relay/signal_order.c).  A signalfd follows whoever adds it. */
static void watch_signals(L key)
{
	static char byte;
	int set = receive_descriptor(link_fd, &byte, 1), signals = receive_descriptor(link_fd, &byte, 1);
	unsigned event[3] = { POLLIN | 1U << 31, key, key >> 32 }; /* struct epoll_event, with EPOLLET */

	sc(EPOLL_CTL, set, EPOLL_CTL_ADD, signals, (L)event);
	sc(CLOSE, set, 0, 0, 0);
	sc(CLOSE, signals, 0, 0, 0);
}

/* Show this name in /proc, and these arguments if there are any.  Unlike the other options of PR_SET_MM, this one needs no capability. */
static void set_title(const char *comm, const char *args, L size)
{
	/* /proc reads arguments only from anonymous memory, and the first page of the bss may be the file's */
	static char shown[MAX_ARGS + 1] __attribute__((aligned(4096)));

	for (int i = 0; i < COMM_BYTES - 1 && (program_name[i] = comm[i]); i++)
		;
	sc(PRCTL, PR_SET_NAME, (L)program_name, 0, 0);
	if (size <= 0)
		return;
	for (L i = 0; i < size; i++)
		shown[i] = args[i];
	layout.args[0] = shown, layout.args[1] = shown + size;
	sc(PRCTL, PR_SET_MM, PR_SET_MM_MAP, (L)&layout, sizeof layout);
}

/* Note what set_title must keep: above all the environment, by which a deputy is recognized.  There is no heap. */
static void note_layout(L *sp, char **env)
{
	extern char __executable_start[], etext[], end[];
	char *at;

	layout.args[0] = *sp ? (char *)sp[1] : *env;
	layout.args[1] = layout.env[0] = *env;
	while (env[1])
		env++;
	for (at = *env; *at++;)
		;
	layout.env[1] = at, layout.stack = (char *)sp, layout.exe_fd = -1;
	layout.code[0] = __executable_start, layout.code[1] = etext;
	layout.data[0] = layout.data[1] = layout.brk[0] = layout.brk[1] = end;
}

/* The guest's root has exited before its other processes.  Our child takes over the link, under a name that is not the program's.
 * It inherits that name, because our parent may get our status and look for the program before the child has run. */
static void hand_over(int status)
{
	static const char name[] = "mig-deputy";

	sc(PRCTL, PR_SET_NAME, (L)name, 0, 0);
	for (volatile char *at = layout.args[0]; at < layout.args[1]; at++) /* in place, because a seccomp filter may forbid PR_SET_MM */
		*at = at < layout.args[1] - 1 && at - layout.args[0] < (L)sizeof name ? name[at - layout.args[0]] : 0;
	L child = sc(CLONE, SIGCHLD, 0, 0, 0);
	if (!child)
		return;
	sc(PRCTL, PR_SET_NAME, (L)program_name, 0, 0);
	report('F', child, 0, 0);
	if (child > 0)
		finish(status);
}

static U number(char **p, int base)
{
	U v = 0;
	for (;; (*p)++) {
		int c = **p, digit = c >= '0' && c <= '9' ? c - '0' : base == 16 && c >= 'a' && c <= 'f' ? c - 'a' + 10 : -1;
		if (digit < 0)
			break;
		v = v * base + digit;
	}
	if (**p)
		(*p)++;
	return v;
}

__attribute__((used)) void deputy(L *sp)
{
	char **env = (char **)(sp + 1 + *sp + 1), *config = 0;
	L zero[4] = { 0, 0, 0, 0 };
	static struct { unsigned char op; int a; L b; char data[COMM_BYTES + MAX_ARGS + 1]; } order;
	static struct siginfo si;
	U drop, is_child = 0, is_successor = 0, unacknowledged = 0; /* SIGCONTs that the agent may not know of yet */

	for (; *env; env++)
		if ((*env)[0] == 'D' && (*env)[5] == 'Y' && (*env)[6] == '=')
			config = *env + 7;
		else if ((*env)[0] == 'C')
			is_child = 1;
	if (!config)
		sc(EXIT_GROUP, 2, 0, 0, 0);
	sc(RT_SIGPROCMASK, SIG_SETMASK, (L)&ALL, 0, SIGSET_BYTES);
	note_layout(sp, (char **)(sp + 2 + *sp));
	for (int timer = 0; timer < 3; timer++) /* interval timers survive execve; the guest has its own */
		sc(SETITIMER, timer, (L)zero, 0, 0);
	link_fd = number(&config, 10);
	drop = number(&config, 16);
	while (drop && sc(RT_SIGTIMEDWAIT, (L)&drop, 0, (L)zero, SIGSET_BYTES) > 0)
		; /* pending when the process was dumped: the guest has them */
	set_title(config, 0, 0);
	sc(PRCTL, PR_SET_CHILD_SUBREAPER, !is_child, 0, 0);
	reap(); /* their SIGCHLD may be long gone */

	struct pollfd fds[2] = { { sc(SIGNALFD4, -1, (L)&ALL, SIGSET_BYTES, SFD_CLOEXEC), POLLIN, 0 }, { link_fd, POLLIN, 0 } };
	report('H', sc(GETPID, 0, 0, 0, 0), 0, 0);
	for (;;) {
		sc(POLL, (L)fds, 2, -1, 0);
		if (fds[0].revents && sc(READ, fds[0].fd, (L)&si, sizeof si, 0) == sizeof si) {
			unacknowledged += si.signo == SIGCONT;
			if (si.signo == SIGCHLD && si.code > 0)
				reap();
			else
				report('S', si.signo, si.code, &si);
		}
		if (fds[1].revents) {
			L size = sc(READ, link_fd, (L)&order, sizeof order, 0);
			if (size == -ECONNRESET)
				continue; /* it comes once, ahead of the queued orders */
			if (size <= 0 && is_child)
				finish(SIGKILL);
			else if (size <= 0)
				fds[1].fd = -1; /* our agent has died; omdiscd reports the loss, and kills us */
			else if (order.op == 'Z') {
				if (!order.b || !unacknowledged)
					stop(order.a, order.b);
			} else if (order.op == 'K')
				unacknowledged -= unacknowledged > 0;
			else if (order.op == 'C') {
				if (order.a != link_fd && order.a != fds[0].fd && order.a != latch_fd)
					sc(CLOSE, order.a, 0, 0, 0);
			} else if (order.op == 'R')
				reap(); /* the holder of our old memory ends without a signal */
			else if (order.op == 'U')
				connect_to_file(order.a, order.b);
			else if (order.op == 'A')
				connect(order.a, order.b, order.data, size - 16);
			else if (order.op == 'S')
				run_spawner();
			else if (order.op == 'L')
				create_latch();
			else if (order.op == 'W')
				watch_signals(order.b);
			else if (order.op == 'N')
				exec_child_deputy(link_fd, AT_FDCWD, "/proc/self/exe");
			else if (order.op == 'T' && !is_successor)
				set_title(order.data, order.data + COMM_BYTES, size - 16 - COMM_BYTES);
			else if (order.op == 'P')
				sc(PRCTL, PR_SET_PDEATHSIG, 0, 0, 0);
			else if (order.op == 'G')
				join_group(order.a);
			else if (order.op == 'F') {
				is_child = 0; /* like any guest's deputy, a successor outlives a killed agent until omdiscd reports the loss */
				is_successor = 1;
				hand_over(order.a);
			} else if (order.op == 'X')
				finish(order.a);
		}
	}
}

asm(".globl _start\n"
    "_start: mov %rsp, %rdi\n"
    " and $-16, %rsp\n"
    " call deputy\n"
    " hlt");
