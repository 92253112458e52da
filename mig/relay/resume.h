/* The state and the frames of a resumable connection, shared by resume.c and reconnect.c. */
#ifndef RESUME_H
#define RESUME_H
#include "relay.h"
#include <openssl/x509.h>
#include <string.h>

enum {
	ID = 16,
	WORD = FRAME + ID + 16,    /* the longest control frame */
	ACK_WITH_DATA = 32 << 10,  /* bytes after which an acknowledgment joins our next data, or follows at the next check */
	ACK_ALONE = 512 << 10,     /* bytes after which it is worth a send of its own, which wakes the peer */
	MOST = 64 << 20,           /* bytes kept for a peer that acknowledges nothing */
	DOUBT_MS = 2000,           /* without a due acknowledgment; two consecutive checks that find this trigger a reconnection */
	CONNECT_MS = 3500, ANSWER_MS = 10000, GIVE_UP_MS = 300000, LINGER_MS = 3000,
};
enum { DATA = 'D', END = 'E', ACK = 'A', HELLO = 'H', RESUME = 'R', OK = 'O', NO = 'N' };

static const unsigned char lasting_name[] = "\x0bmig-lasting", again_name[] = "\x09mig-again";

struct lasting {
	int client;
	unsigned char id[ID], digest[DIGEST];
	struct sockaddr_storage home; /* where the server is */
	socklen_t home_size;
	/* sending: up.data[up.from, at) has been sent and is kept, [at, up.to) is to be sent, all of it whole frames */
	size_t at;
	uint32_t left_out;            /* bytes of the frame in which at is */
	uint64_t base;                /* the place of up.from in the stream */
	int end_queued;
	unsigned char word[WORD];     /* a control frame waiting to be sent */
	size_t word_size;
	/* receiving */
	uint32_t left_in;             /* bytes of data that are still to come in this frame */
	uint64_t got, told;           /* bytes received; bytes acknowledged to the peer */
	int owe;                      /* an acknowledgment is due now */
	unsigned char part[WORD];     /* the beginning of a frame */
	size_t have, want;
	int over;                     /* TLS has ended */
	/* reconnection */
	struct conn *retry;
	uint64_t attempts;            /* client: attempts made; server: the last one seen; a reconnection attempt: its own number */
	int resuming;                 /* this connection asks to resume another one */
	int asked;                    /* this reconnection attempt has sent R */
	long begun, torn, leaving;    /* times (0: never) when: the attempt began; the server may have switched sockets; lingering began */
	int doubts, wanted;           /* consecutive checks that found it silent; whether to reconnect */
};

static inline uint64_t le64(const unsigned char *p)
{
	uint64_t v;
	memcpy(&v, p, sizeof v);
	return v;
}

static inline uint32_t length(const unsigned char *frame)
{
	return frame[0] | frame[1] << 8 | frame[2] << 16;
}

static inline void frame(unsigned char *p, int kind, uint32_t size)
{
	p[0] = size, p[1] = size >> 8, p[2] = size >> 16, p[3] = kind;
}

static inline void queue_control(struct lasting *l, int kind, const void *a, size_t a_size, uint64_t n, int numbers, uint64_t m)
{
	frame(l->word, kind, a_size + 8 * numbers);
	if (a_size)
		memcpy(l->word + FRAME, a, a_size);
	if (numbers > 0)
		memcpy(l->word + FRAME + a_size, &n, 8);
	if (numbers > 1)
		memcpy(l->word + FRAME + a_size + 8, &m, 8);
	l->word_size = FRAME + a_size + 8 * numbers;
}

static inline int alpn_is(SSL *ssl, const unsigned char *name)
{
	const unsigned char *chosen;
	unsigned int size;
	SSL_get0_alpn_selected(ssl, &chosen, &size);
	return size == name[0] && !memcmp(chosen, name + 1, size);
}

static inline void digest(SSL *ssl, unsigned char *to)
{
	unsigned int n = DIGEST;
	X509 *cert = SSL_get0_peer_certificate(ssl);
	if (cert)
		X509_digest(cert, EVP_sha256(), to, &n);
}

static inline size_t frame_at(struct conn *c, size_t at)
{
	return FRAME + length(c->up.data + at);
}

int lasting_release(struct conn *c, uint64_t arrived);
#endif
