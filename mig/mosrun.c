/*
 * mosrun [-bhLSq] CMD [ARG...]: a fast path of tools/omtools/mosrun.py for the most common options, without an interpreter.
 *
 * In every other case it executes "mosrun.py" beside this program, which starts over from the beginning: other options, no
 * omdiscd, a refusal, a command that cannot be started, a job that was moved.  So all messages come from there, except that for Ctrl-C.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#define SWITCHES "bhLSq"
#define CELL "mig-cell\n" /* mig.paths.CELL */
#define READY "\5READY\13Socket-Type\0\0\0\6DEALER\10Identity\0\0\0\0"
#define COMMAND 4
#define SOON 200 /* ms in which omdiscd answers, as a rule */

static unsigned char buffer[1 << 16];
static size_t have;

static void leave_it(char **argv)
{
	static const char rest[] = ".py";
	char program[PATH_MAX + sizeof rest];
	ssize_t n = readlink("/proc/self/exe", program, PATH_MAX);

	if (n > 0) {
		memcpy(program + n, rest, sizeof rest);
		execv(program, argv);
		fprintf(stderr, "mosrun: %s: %s\n", program, strerror(errno));
	}
	exit(126);
}

static void interrupted(int sig)
{
	static const char said[] = "mosrun: interrupted; the command was not started\n";

	(void)sig;
	_exit(write(2, said, sizeof said - 1) < 0 ? 130 : 130);
}

static int in_cell(void)
{
	char name[32] = "";
	FILE *f = fopen("/proc/1/comm", "re");

	if (!f)
		return 0;
	size_t n = fread(name, 1, sizeof name - 1, f);
	fclose(f);
	return n == strlen(CELL) && !memcmp(name, CELL, n);
}

/* the file that execvp(3) would start, into `file`; whether there is one */
static int find(const char *command, char *file, size_t size)
{
	const char *path = strchr(command, '/') ? "" : getenv("PATH");
	struct stat s;

	if (!path)
		path = "/usr/local/bin:/usr/bin:/bin";
	for (const char *end;; path = end + 1) {
		end = strchrnul(path, ':');
		int n = strchr(command, '/') ? snprintf(file, size, "%s", command)
					     : snprintf(file, size, "%.*s/%s", end > path ? (int)(end - path) : 1, end > path ? path : ".", command);
		if (n > 0 && (size_t)n < size && !stat(file, &s) && !S_ISDIR(s.st_mode) && !access(file, X_OK))
			return 1;
		if (!*end)
			return 0;
	}
}

static unsigned char *word(unsigned char *at, const char *text)
{
	*at++ = 0xa0 | strlen(text);
	return (unsigned char *)mempcpy(at, text, strlen(text));
}

static unsigned char *flag(unsigned char *at, const char *name, int on)
{
	at = word(at, name);
	*at++ = on ? 0xc3 : 0xc2;
	return at;
}

/* the greeting of a ZeroMQ connection: https://rfc.zeromq.org/spec/23/ */
static size_t greet(unsigned char *out)
{
	memset(out, 0, 64);
	out[0] = 0xff, out[9] = 0x7f, out[10] = 3;
	memcpy(out + 12, "NULL", 4);
	out[64] = COMMAND;
	out[65] = sizeof READY - 1;
	memcpy(out + 66, READY, sizeof READY - 1);
	return 66 + sizeof READY - 1;
}

/* the request: a frame of msgpack, as mig.messages.control has it */
static size_t ask(unsigned char *out, const char *given, char **command)
{
	const char *name = strrchr(command[0], '/') ? strrchr(command[0], '/') + 1 : command[0];
	int shell = strlen(name) >= 2 && !strcmp(name + strlen(name) - 2, "sh");
	char program[32];
	unsigned char *at = out, *length;
	unsigned pid = (unsigned)getpid();

	*at++ = 0;
	length = at++;
	*at++ = 0x86;
	at = word(at, "v"), *at++ = 1;
	at = word(at, "id"), *at++ = 1;
	at = word(word(at, "op"), "job");
	at = word(at, "pid"), *at++ = 0xce;
	for (int shift = 24; shift >= 0; shift -= 8)
		*at++ = pid >> shift;
	snprintf(program, sizeof program, command[1] ? "%.15s %.15s" : "%.15s", name, command[1]);
	at = word(word(at, "program"), shell ? "" : program);
	at = word(at, "flags");
	*at++ = strchr(given, 'S') ? 0x85 : 0x84;
	at = flag(at, "best", !!strchr(given, 'b'));
	at = flag(at, "home", !!strchr(given, 'h'));
	at = flag(at, "locked", !!strchr(given, 'L'));
	at = flag(at, "quiet", !!strchr(given, 'q'));
	if (strchr(given, 'S'))
		at = flag(at, "own_sockets", 1);
	*length = at - length - 1;
	return at - out;
}

/* whether there are `n` bytes in the buffer, or come in time */
static int peek(int fd, size_t n, int ms)
{
	while (have < n) {
		struct pollfd p = {.fd = fd, .events = POLLIN};
		ssize_t got = n <= sizeof buffer && poll(&p, 1, ms) == 1 ? read(fd, buffer + have, sizeof buffer - have) : 0;
		if (got <= 0)
			return 0;
		have += got;
	}
	return 1;
}

/* return whether omdiscd registered us as a job within `ms` milliseconds; -1: no timeout */
static int register_job(const char *given, char **command, int ms)
{
	static const char yes[] = "\xa4more\xc2\xa2ok\xc3"; /* of a map that begins with "v" and "id" */
	const char *run = getenv("MIG_RUN");
	struct sockaddr_un a = {.sun_family = AF_UNIX};
	unsigned char request[512];
	int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);

	if (fd < 0 || snprintf(a.sun_path, sizeof a.sun_path, "%s/control.sock", run ? run : "/run/mig") >= (int)sizeof a.sun_path)
		return 0;
	size_t size = greet(request), at = 64;
	if (connect(fd, (struct sockaddr *)&a, sizeof a) || send(fd, request, size, MSG_NOSIGNAL) != (ssize_t)size || !peek(fd, at, SOON))
		return 0;
	for (int asked = 0;; asked = 1) { /* the first frame ends the greeting: nothing may be asked before */
		if (!peek(fd, at + 2, asked ? ms : SOON) || buffer[at] & ~COMMAND || !peek(fd, at + 2 + buffer[at + 1], SOON))
			return 0;
		if (!buffer[at])
			return asked && memmem(buffer + at + 2, buffer[at + 1] < 24 ? buffer[at + 1] : 24, yes, sizeof yes - 1);
		at += 2 + buffer[at + 1];
		if (!asked) {
			size = ask(request, given, command);
			if (send(fd, request, size, MSG_NOSIGNAL) != (ssize_t)size)
				return 0;
		}
	}
}

int main(int argc, char **argv)
{
	char program[PATH_MAX], given[64] = "";
	struct sigaction old, act = {.sa_handler = interrupted};
	int i = 1;

	for (; i < argc && argv[i][0] == '-' && argv[i][1]; i++) {
		if (!strcmp(argv[i], "--")) {
			i++;
			break;
		}
		if (strspn(argv[i] + 1, SWITCHES) != strlen(argv[i] + 1) || strlen(given) + strlen(argv[i]) > sizeof given)
			leave_it(argv);
		strcat(given, argv[i] + 1);
	}
	if (i >= argc || (strchr(given, 'b') && strchr(given, 'h')) || in_cell() || !find(argv[i], program, sizeof program))
		leave_it(argv);
	if (!sigaction(SIGINT, NULL, &old) && old.sa_handler != SIG_IGN)
		sigaction(SIGINT, &act, NULL);
	if (!register_job(given, argv + i, strchr(given, 'b') ? -1 : SOON))
		leave_it(argv);
	sigaction(SIGINT, &old, NULL);
	if (!strchr(given, 'h')) /* as tools/omtools/mosrun.py has it */
		setenv("UV_USE_IO_URING", "0", 0);
	execv(program, argv + i);
	if (errno == ENOEXEC) { /* a script without #!: a shell runs it, as execvp(3) and every shell do */
		argv[i] = program;
		argv[--i] = "/bin/sh";
		execv("/bin/sh", argv + i);
	}
	leave_it(argv);
}
