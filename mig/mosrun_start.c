/* mosrun's side of a start by exec: a host executes the program, and this process becomes its deputy. mig/migration/starter.py explains
 * the packets, and checks the state that /proc shows. */
#define _GNU_SOURCE
#include <elf.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/xattr.h>
#include <unistd.h>

#include "mosrun.h"

#define GET_MDWE 66 /* PR_GET_MDWE */
#define CONDOR_MARK "_CONDOR_ANCESTOR_"
#define MOST_MARKS 32
enum { COMMIT = 'C', ROLLBACK = 'U', DEPUTY = 'D', FAILED = 'X', RUNS_HERE = 'R' };

static int our_end;
static struct { char order, head[15], message[1024]; } received; /* the last packet; FAILED has a message for the user */
static char header[257]; /* what the kernel reads of a program */
static unsigned long blocked; /* the signal mask that the program is to have */

static void set_mask(unsigned long mask) { syscall(SYS_rt_sigprocmask, SIG_SETMASK, &mask, NULL, sizeof mask); }

static const char *base_name(const char *path) { return strrchr(path, '/') ? strrchr(path, '/') + 1 : path; }

/* Return whether we have state that an exec preserves, and that the host would not reproduce. */
static int has_hidden_state(void)
{
	int death_signal = 0, is_subreaper = 0;
	struct itimerval timer;

	for (int which = ITIMER_REAL; which <= ITIMER_PROF; which++)
		if (getitimer(which, &timer) || timerisset(&timer.it_value))
			return 1;
	prctl(PR_GET_PDEATHSIG, &death_signal);
	prctl(PR_GET_CHILD_SUBREAPER, &is_subreaper);
	return death_signal || is_subreaper || prctl(PR_GET_SECUREBITS) || prctl(PR_GET_THP_DISABLE, 0, 0, 0, 0) > 0 ||
	       prctl(GET_MDWE, 0, 0, 0, 0) > 0;
}

/* Return whether the program is a script or for x86-64, and gains no privilege, which it would lack on a host. */
static int is_ordinary(const char *program)
{
	struct stat file;
	Elf64_Ehdr elf;
	int fd = open(program, O_RDONLY | O_NONBLOCK | O_CLOEXEC);

	if (fd < 0)
		return 0;
	int is_plain = !fstat(fd, &file) && S_ISREG(file.st_mode) && !(file.st_mode & (S_ISUID | S_ISGID)) &&
		       fgetxattr(fd, "security.capability", NULL, 0) < 0 && read(fd, header, sizeof header - 1) > 0;
	close(fd);
	memcpy(&elf, header, sizeof elf);
	int is_elf = !memcmp(elf.e_ident, ELFMAG, SELFMAG) && elf.e_ident[EI_CLASS] == ELFCLASS64 && elf.e_machine == EM_X86_64;
	return is_plain && (is_elf || !memcmp(header, "#!", 2));
}

/* Append a list of strings to the packet, and return its new end; NULL if they do not fit. */
static char *append(char *at, const char *end, char *const *strings)
{
	for (; at && *strings; strings++)
		at = memccpy(at, *strings, 0, end - at);
	return at;
}

static size_t count(char **strings)
{
	size_t n = 0;

	while (strings[n])
		n++;
	return n;
}

int offer_start(const char *program, char **argv)
{
	static struct { unsigned long blocked, count; char strings[120 << 10]; } packet;
	char *const name[] = {(char *)program, NULL}, *end = packet.strings + sizeof packet.strings;
	char *at = append(append(append(packet.strings, end, name), end, argv), end, environ);
	int link[2];

	if (!at || has_hidden_state() || !is_ordinary(program) || socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, link))
		return -1;
	syscall(SYS_rt_sigprocmask, SIG_BLOCK, NULL, &blocked, sizeof blocked);
	packet.blocked = blocked, packet.count = count(argv);
	if (send(link[0], &packet, at - (char *)&packet, MSG_DONTWAIT) < 0) /* atomic: a packet */
		return -1;
	prctl(PR_SET_NAME, base_name(program));
	set_mask(blocked | 1UL << (SIGCONT - 1)); /* if we are stopped from now on, the guest is stopped too, and needs this signal */
	our_end = link[0];
	return link[1];
}

void withdraw_start(int offer)
{
	if (offer >= 0)
		set_mask(blocked);
}

/* Return the arguments as ps would show them: the kernel puts a script's interpreter, with at most one argument, before its path. */
static char **shown_arguments(const char *program, char **argv)
{
	char **list = memcmp(header, "#!", 2) ? NULL : calloc(count(argv) + 3, sizeof *list), **next = list;

	if (!list)
		return argv;
	char *line = header + 2 + strspn(header + 2, " \t"), *end = line + strcspn(line, "\n");
	while (end > line && strchr(" \t", end[-1]))
		end--;
	*end = 0;
	*next++ = strsep(&line, " \t");
	if (line)
		*next++ = line + strspn(line, " \t");
	*next++ = (char *)program;
	memcpy(next, argv + 1, count(argv) * sizeof *argv);
	return list;
}

/* The environment is that of mig/deputy/convert.py. Returns only on failure. */
static void become_deputy(int binary, const char *program, char **argv)
{
	char settings[64], *environment[MOST_MARKS + 2] = {settings};

	snprintf(settings, sizeof settings, "DEPUTY=%d,0,%.15s", our_end, base_name(program));
	for (char **from = environ, **to = environment + 1; *from && to <= environment + MOST_MARKS; from++)
		if (!strncmp(*from, CONDOR_MARK, strlen(CONDOR_MARK)))
			*to++ = *from;
	if (!fcntl(our_end, F_SETFD, 0))
		syscall(SYS_execveat, binary, "", shown_arguments(program, argv), environment, AT_EMPTY_PATH);
}

/* Return the first byte of the next packet, or 0 at the end of the link, and store an attached descriptor in `fd`. */
static int next_order(int *fd)
{
	union { struct cmsghdr header; char space[CMSG_SPACE(sizeof(int))]; } attached;
	struct iovec part = {memset(&received, 0, sizeof received), sizeof received - 1};
	struct msghdr m = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = &attached, .msg_controllen = sizeof attached};
	ssize_t n;

	/* ECONNRESET only says that our packet was not read, and comes before those that are queued for us */
	while ((n = recvmsg(our_end, &m, MSG_CMSG_CLOEXEC)) < 0 && (errno == EINTR || errno == ECONNRESET))
		;
	if (n > 0 && CMSG_FIRSTHDR(&m))
		memcpy(fd, CMSG_DATA(&attached.header), sizeof *fd);
	return received.order;
}

const char *await_start(int offer, const char *program, char **argv)
{
	int order, binary = -1, is_committed = 0;

	close(offer);
	while ((order = next_order(&binary)) == COMMIT || order == ROLLBACK)
		if ((is_committed = order == COMMIT))
			set_mask(~0UL);
	if (!is_committed) {
		send(our_end, &(char){RUNS_HERE}, 1, MSG_DONTWAIT | MSG_NOSIGNAL); /* nobody may be listening */
		set_mask(blocked);
		if (order != FAILED)
			return NULL;
		return *received.message ? received.message /* an older omdiscd sends none */
					 : "mosrun: the job could not start on another node, and runs here; mosctl events gives the reason\n";
	}
	if (order == DEPUTY)
		become_deputy(binary, program, argv);
	fprintf(stderr, "mosrun: process %d is lost during its start on another node, where it may have begun to run: %s; "
		"check what it has written, and run it again\n", getpid(), order == DEPUTY ? strerror(errno) : "its home agent has died");
	raise(SIGKILL);
	_exit(128 + SIGKILL); /* a namespace's process 1 ignores its own signal */
}
