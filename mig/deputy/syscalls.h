/* What the deputy and its spawner share: system calls without a libc (x86-64), and the exec that gives a deputy its name. */

typedef long L;
typedef unsigned long U;

struct message { L name, name_size; L *parts, count; L *control, control_size; L flags; }; /* struct msghdr */

static L sc6(L n, L a, L b, L c, L d, L e, L f)
{
	L r;
	register L r10 asm("r10") = d, r8 asm("r8") = e, r9 asm("r9") = f;
	asm volatile("syscall" : "=a"(r) : "a"(n), "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9) : "rcx", "r11", "memory");
	return r;
}
static L sc(L n, L a, L b, L c, L d) { return sc6(n, a, b, c, d, 0, 0); }

enum { READ = 0, RECVMSG = 47, SETPGID = 109, SETSID = 112, EXIT_GROUP = 231, EXECVEAT = 322 };
enum { MSG_CMSG_CLOEXEC = 0x40000000, AT_EMPTY_PATH = 0x1000 };

/* Receives a packet of at most `size` bytes; returns the one descriptor that came with it, or -1. */
static int receive_descriptor(int link, void *data, L size)
{
	L part[2] = { (L)data, size }, control[3] = { 0, 0, 0 }; /* struct cmsghdr with one descriptor */
	struct message m = { 0, 0, part, 1, control, sizeof control, 0 };

	return sc(RECVMSG, link, (L)&m, MSG_CMSG_CLOEXEC, 0) < 0 || control[0] != 20 ? -1 : (int)control[2];
}

/* Joins process group `pgid`, or starts a session if it is negative.  If that fails, the process must at least leave its old group. */
static void join_group(int pgid)
{
	if (sc(pgid < 0 ? SETSID : SETPGID, 0, pgid, 0, 0) < 0)
		sc(SETPGID, 0, 0, 0, 0);
}

/* Executes a child deputy.  The next packet has its DEPUTY= variable and then its arguments, each ended by a zero. */
static void exec_child_deputy(int link, int directory, const char *path)
{
	static char text[40960], *words[4096];
	L size = sc(READ, link, (L)text, sizeof text - 1, 0), n = 0;

	if (size <= 0)
		return;
	for (L i = 0; i < size && n < 4095; i++)
		if (!i || !text[i - 1])
			words[n++] = text + i;
	words[n] = 0, text[size] = 0;
	char *env[] = { words[0], "CHILD=1", 0 };
	sc6(EXECVEAT, directory, (L)path, (L)(words + 1), (L)env, AT_EMPTY_PATH, 0);
}
