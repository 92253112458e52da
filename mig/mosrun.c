/*
 * mosrun [-bhLSq] [-N NODE | -j NODES] CMD [ARG...]: a fast path of tools/omtools/mosrun.py for the most common options, without an
 * interpreter.
 *
 * In every other case it executes "mosrun.py" beside this program, which starts over from the beginning: other options, no
 * omdiscd, a refusal, a command that cannot be started, a job that was moved, a library that intercepts exec.  So all messages come from
 * there, except those for Ctrl-C and for a failed start by exec (mosrun_start.c).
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

#include "mosrun.h"

#define SWITCHES "bhLSq"
#define CELL "mig-cell\n" /* mig.paths.CELL */
#define READY "\5READY\13Socket-Type\0\0\0\6DEALER\10Identity\0\0\0\0"
#define COMMAND 4
#define SOON 200 /* ms in which omdiscd answers, as a rule */
#define LONGEST_NAME 31 /* bytes of a msgpack fixstr */
#define MOST_NAMES 15   /* items of a msgpack fixarray */

struct options {
	char switches[64];
	char place;        /* 'N', 'j' or 0 */
	const char *names; /* the value of that option */
	int link;          /* the descriptor that offers a start by exec, or -1 */
};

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

/* Return whether a preloaded library may intercept execve(2), as that of bear does. It would miss the exec of this static program. */
static int is_exec_intercepted(void)
{
	const char *preloaded = getenv("LD_PRELOAD");
	char *libraries = preloaded ? strdup(preloaded) : NULL;

	for (const char *library; (library = strsep(&libraries, ": "));) {
		if (!*library)
			continue;
		FILE *f = strchr(library, '/') ? fopen(library, "re") : NULL;
		if (!f) /* only the dynamic linker can find it, or expand its $LIB */
			return 1;
		size_t n = fread(buffer, 1, sizeof buffer, f); /* the names of its symbols come before its code */
		fclose(f);
		if (memmem(buffer, n, "execve", sizeof "execve"))
			return 1;
	}
	return 0;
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

static unsigned char *string(unsigned char *at, const char *text, size_t size)
{
	*at++ = 0xa0 | size;
	return (unsigned char *)mempcpy(at, text, size);
}

static unsigned char *word(unsigned char *at, const char *text)
{
	return string(at, text, strlen(text));
}

static unsigned char *flag(unsigned char *at, const char *name, int on)
{
	at = word(at, name);
	*at++ = on ? 0xc3 : 0xc2;
	return at;
}

static unsigned char *number(unsigned char *at, const char *name, int value)
{
	at = word(at, name);
	*at++ = 0xd2;
	for (int shift = 24; shift >= 0; shift -= 8)
		*at++ = (unsigned)value >> shift;
	return at;
}

/* Append the flag for -N or -j. Returns NULL if a name is empty or too long, or if there are too many. */
static unsigned char *placement(unsigned char *at, const struct options *o)
{
	if (o->place == 'N')
		return strlen(o->names) <= LONGEST_NAME ? word(word(at, "node"), o->names) : NULL;
	unsigned char *count = word(at, "nodes");
	*count = 0x90, at = count + 1;
	for (const char *name = o->names, *end;; name = end + 1) {
		end = strchrnul(name, ',');
		if (end == name || end - name > LONGEST_NAME || *count == 0x90 + MOST_NAMES)
			return NULL;
		at = string(at, name, end - name), ++*count;
		if (!*end)
			return at;
	}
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

/* the request: a frame of msgpack, as mig.messages.control has it; returns 0 if it does not fit into a short frame */
static size_t ask(unsigned char *out, const struct options *o, char **command)
{
	const char *given = o->switches;
	const char *name = strrchr(command[0], '/') ? strrchr(command[0], '/') + 1 : command[0];
	int shell = strlen(name) >= 2 && !strcmp(name + strlen(name) - 2, "sh");
	char program[32];
	unsigned char *at = out, *length;

	*at++ = 0;
	length = at++;
	*at++ = 0x87;
	at = word(at, "v"), *at++ = 1;
	at = word(at, "id"), *at++ = 1;
	at = word(word(at, "op"), "job");
	at = number(number(at, "pid", getpid()), "link", o->link);
	snprintf(program, sizeof program, command[1] ? "%.15s %.15s" : "%.15s", name, command[1]);
	at = word(word(at, "program"), shell ? "" : program);
	at = word(at, "flags");
	*at++ = 0x84 + !!strchr(given, 'S') + !!o->place;
	at = flag(at, "best", !!strchr(given, 'b'));
	at = flag(at, "home", !!strchr(given, 'h'));
	at = flag(at, "locked", !!strchr(given, 'L'));
	at = flag(at, "quiet", !!strchr(given, 'q'));
	if (strchr(given, 'S'))
		at = flag(at, "own_sockets", 1);
	if ((o->place && !(at = placement(at, o))) || at - length - 1 > UCHAR_MAX)
		return 0;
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
static int register_job(const struct options *o, char **command, int ms)
{
	static const char yes[] = "\xa4more\xc2\xa2ok\xc3"; /* of a map that begins with "v" and "id" */
	const char *run = getenv("MIG_RUN");
	struct sockaddr_un a = {.sun_family = AF_UNIX};
	unsigned char request[1024];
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
			size = ask(request, o, command);
			if (!size || send(fd, request, size, MSG_NOSIGNAL) != (ssize_t)size)
				return 0;
		}
	}
}

/* Parse the options into `o`, and return the index of the command. Returns 0 if the options are not ours to handle. */
static int parse(int argc, char **argv, struct options *o)
{
	int i = 1;

	while (i < argc && argv[i][0] == '-' && argv[i][1]) {
		const char *letters = argv[i++] + 1;
		size_t n = strspn(letters, SWITCHES);

		if (!strcmp(letters, "-"))
			break;
		if (strlen(o->switches) + n >= sizeof o->switches)
			return 0;
		strncat(o->switches, letters, n);
		if (!letters[n])
			continue;
		if (o->place || !strchr("Nj", letters[n]))
			return 0;
		o->place = letters[n];
		o->names = letters[n + 1] ? letters + n + 1 : argv[i++];
		if (!o->names || !*o->names)
			return 0;
	}
	return i < argc && !!strchr(o->switches, 'b') + !!strchr(o->switches, 'h') + !!o->place <= 1 ? i : 0;
}

int main(int argc, char **argv)
{
	char program[PATH_MAX];
	struct sigaction old, act = {.sa_handler = interrupted};
	struct options o = {0};
	int i = parse(argc, argv, &o);

	if (!i || in_cell() || is_exec_intercepted() || !find(argv[i], program, sizeof program))
		leave_it(argv);
	int is_placed = o.place || strchr(o.switches, 'b');
	if (!strchr(o.switches, 'h')) /* as tools/omtools/mosrun.py has it */
		setenv("UV_USE_IO_URING", "0", 0);
	o.link = is_placed ? offer_start(program, argv + i) : -1;
	if (!sigaction(SIGINT, NULL, &old) && old.sa_handler != SIG_IGN)
		sigaction(SIGINT, &act, NULL);
	if (!register_job(&o, argv + i, is_placed ? -1 : SOON)) {
		withdraw_start(o.link);
		leave_it(argv);
	}
	sigaction(SIGINT, &old, NULL);
	const char *failure = o.link >= 0 ? await_start(o.link, program, argv + i) : NULL;
	if (failure && !strchr(o.switches, 'q') && tcgetpgrp(STDERR_FILENO) == getpgrp())
		fputs(failure, stderr);
	execv(program, argv + i);
	if (errno == ENOEXEC) { /* a script without #!: a shell runs it, as execvp(3) and every shell do */
		argv[i] = program;
		argv[--i] = "/bin/sh";
		execv("/bin/sh", argv + i);
	}
	leave_it(argv);
}
