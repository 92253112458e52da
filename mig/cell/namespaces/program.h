/* What the files of mig-cell share: its duties, and the packets of msgpack that it exchanges with the keeper. */
#include <errno.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

/* A descriptor is -1, and a PID 0, where this process has no such duty. */
extern struct duties {
	int control;    /* the socket on which the state changes of the child `guest` are reported */
	int guest;
	int leader;     /* a child that leads the session of the guest's terminal */
	int terminal;   /* the socket for requests to change the foreground group of `slave` */
	int slave;
	int foreground; /* the guest's last foreground group */
	int background; /* a group outside the guest, made on demand */
	int pids;       /* the socket for PID ranges and for reports on `cursor`, the cell's ns_last_pid */
	int cursor;
	int first, last; /* the current PID range */
	int reports;    /* in a part's cell: the socket on which signals from the guest are reported; all signals are blocked */
	int spawns;     /* whether to create the placeholders that the keeper requests on `reports` */
	int launches;   /* the cgroup in which to start the guest by exec when the keeper says so on `control` */
	int signals;    /* the socket, shared by all of the cell's own processes, for orders to signal the guest */
	int users_parent; /* the guest's parent, if the guest may signal it; its own parent undoes a SIGSTOP */
	int uid;        /* the real user ID which that process takes before it lets a launched guest run */
} my;

/* Create the cell that `words` describe (create.c). Returns in each of its processes, with `my` reduced to the duties of that. */
void create_cell(char **words);

/* Handle the keeper's next message about a start by exec (launch.c). Return `cgroup`, or -1 if no more will come. */
int serve_launch(int control, int cgroup);

static inline _Noreturn void usage(void)
{
	fprintf(stderr, "usage: mig-cell NAME NUMBER... (started by a keeper)\n");
	exit(2);
}

static inline void die(const char *what)
{
	fprintf(stderr, "mig-cell: %s: %s\n", what, strerror(errno));
	exit(1);
}

/* -- msgpack ------------------------------------------------------------------------------------------------------------------------ */

struct packet {
	size_t size;
	unsigned char data[256];
};

static inline void put(struct packet *p, int type, uint64_t value, int bytes)
{
	p->data[p->size++] = type;
	while (bytes--)
		p->data[p->size++] = value >> 8 * bytes;
}

static inline void put_text(struct packet *p, const char *text)
{
	size_t n = strnlen(text, 100);
	put(p, 0xd9, n, 1);
	memcpy(p->data + p->size, text, n);
	p->size += n;
}

/* Append a key to the map. The caller appends its value. */
static inline struct packet *key(struct packet *p, const char *name)
{
	p->data[0]++;
	put_text(p, name);
	return p;
}

static inline void put_int(struct packet *p, int value) { put(p, 0xd2, (uint32_t)value, 4); }

static inline void put_bool(struct packet *p, int value) { put(p, value ? 0xc3 : 0xc2, 0, 0); }

static inline void put_seconds(struct packet *p, struct timeval t)
{
	union { double value; uint64_t bits; } u = {t.tv_sec + t.tv_usec / 1e6};
	put(p, 0xcb, u.bits, 8);
}

static inline struct packet message(const char *op)
{
	struct packet p = {1, {0x80}};
	put_text(key(&p, "op"), op);
	return p;
}

/* Return whether the packet was sent. A keeper that has exited needs none. */
static inline int send_packet(int fd, const struct packet *p, int flags)
{
	if (send(fd, p->data, p->size, flags | MSG_NOSIGNAL) >= 0)
		return 1;
	if (errno != EAGAIN && errno != EPIPE && errno != ECONNRESET)
		die("send");
	return 0;
}

/* Return 1 for a packet, 0 if none is waiting, and -1 if the keeper is gone. */
static inline int receive_packet(int fd, struct packet *p)
{
	ssize_t n = recv(fd, p->data, sizeof p->data - 8, MSG_DONTWAIT); /* the spare bytes keep `get` inside the buffer */
	p->size = n > 0 ? n : 0;
	return n > 0 ? 1 : n < 0 && errno == EAGAIN ? 0 : -1;
}

/* Return the unsigned integer or boolean that follows the encoded key, or -1 if the packet has no such key. */
static inline int get(const struct packet *p, const char *encoded)
{
	const unsigned char *at = memmem(p->data, p->size, encoded, strlen(encoded));
	if (!at)
		return -1;
	at += strlen(encoded);
	if (*at < 0xcc)
		return *at < 0x80 ? *at : *at == 0xc3;
	unsigned value = 0;
	for (int bytes = *at == 0xcc ? 1 : *at == 0xcd ? 2 : 4; bytes--;)
		value = value << 8 | *++at;
	return value;
}
