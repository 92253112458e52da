/* direct: in-process TLS 1.3 for bulk transfers. Compared with the relay, it saves two copies and a context switch for each buffer.
 * Certificates, ciphers and the handshake report are the same (relay.c). The caller is root, so it carries the handshake's messages itself
 * and passes on only those that are signed (signed_handshake.py).
 *
 * One thread may read while another writes. The TCP socket is non-blocking; each call waits up to its timeout.
 */
#include "../memory/pages.h"
#include "tls.h"
#include <errno.h>
#include <fcntl.h>
#include <openssl/err.h>
#include <openssl/rand.h>
#include <openssl/ssl.h>
#include <openssl/x509.h>
#include <poll.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>

enum { DIGEST = 32, TEXT = 127 };
enum { FAILED, PROVED, SILENT = 3, HUNG_UP }; /* as in relay.h */
enum { OUT = 8 * (SSL3_RT_MAX_PLAIN_LENGTH + 256), RECORDS_IN = 1 };

struct direct {
	SSL *ssl;
	int tcp, broken, ended;
	double waited;       /* seconds spent waiting for send buffer space */
	pthread_mutex_t turn;
	size_t queued;
	unsigned char out[OUT]; /* several records: the kernel gets them together */
};

static BIO_METHOD *queue_method;

static double now(void)
{
	struct timespec t;
	clock_gettime(CLOCK_MONOTONIC, &t);
	return t.tv_sec + t.tv_nsec * 1e-9;
}

/* Poll the socket for up to ms milliseconds (negative: no limit). Returns 1 if it is ready, 0 on timeout. */
static int wait_for(struct direct *d, int what, int ms)
{
	struct pollfd p = {.fd = d->tcp, .events = what};
	int n;
	while ((n = poll(&p, 1, ms)) < 0 && errno == EINTR)
		;
	return n != 0;
}

/* Send all queued records. Returns 0 if the connection is broken. */
static int flush(struct direct *d)
{
	for (size_t at = 0; at < d->queued && !d->broken;) {
		ssize_t n = send(d->tcp, d->out + at, d->queued - at, MSG_NOSIGNAL);
		if (n >= 0) {
			at += n;
		} else if (errno == EAGAIN) {
			double began = now();
			wait_for(d, POLLOUT, -1);
			d->waited += now() - began;
		} else if (errno != EINTR) {
			d->broken = errno;
		}
	}
	d->queued = 0;
	return !d->broken;
}

static int queue_write(BIO *b, const char *data, int size)
{
	struct direct *d = BIO_get_data(b);
	for (int at = 0; at < size;) {
		if (d->queued == OUT && !flush(d))
			return -1;
		size_t n = OUT - d->queued < (size_t)(size - at) ? OUT - d->queued : (size_t)(size - at);
		memcpy(d->out + d->queued, data + at, n);
		d->queued += n, at += n;
	}
	return size;
}

static long queue_control(BIO *b, int what, long value, void *p)
{
	(void)b, (void)value, (void)p;
	return what == BIO_CTRL_FLUSH; /* we do that ourselves */
}

/* Create the shared TLS context from a PEM file with key and certificate. Returns NULL on failure. */
void *direct_prepare(const char *path)
{
	SSL_CTX *c = tls_context(path);
	if (!queue_method && (queue_method = BIO_meth_new(BIO_get_new_index() | BIO_TYPE_SOURCE_SINK, "queue"))) {
		BIO_meth_set_write(queue_method, queue_write);
		BIO_meth_set_ctrl(queue_method, queue_control);
	}
	/* Reseed the generator inherited from the fork server. OpenSSL detects a fork only by the PID, which may have been reused. */
	if (!c || !queue_method || !RAND_poll()) {
		SSL_CTX_free(c);
		return NULL;
	}
	SSL_CTX_set_read_ahead(c, 1);
	SSL_CTX_set_default_read_buffer_len(c, RECORDS_IN * (SSL3_RT_MAX_PLAIN_LENGTH + 256));
	return c;
}

/* Start a TLS session on a TCP socket, which it uses exclusively. Returns NULL if out of memory. */
struct direct *direct_begin(SSL_CTX *context, int tcp, int server)
{
	struct direct *d = calloc(1, sizeof *d);
	SSL *ssl = d ? SSL_new(context) : NULL;
	BIO *in = ssl ? BIO_new(BIO_s_mem()) : NULL, *out = in ? BIO_new(queue_method) : NULL;
	if (!out) {
		BIO_free(in);
		SSL_free(ssl);
		free(d);
		return NULL;
	}
	BIO_set_data(out, d);
	BIO_set_init(out, 1);
	SSL_set_bio(ssl, in, out);
	(server ? SSL_set_accept_state : SSL_set_connect_state)(ssl);
	pthread_mutex_init(&d->turn, NULL);
	d->ssl = ssl, d->tcp = tcp;
	return d;
}

/* Continue the handshake with the peer's next flight. Returns 0 if it needs another. Otherwise it is over, and told has a handshake report
 * in the relay's format. */
int direct_handshake(struct direct *d, const unsigned char *flight, int size, unsigned char told[1 + DIGEST + TEXT])
{
	memset(told, 0, 1 + DIGEST + TEXT);
	ERR_clear_error();
	if (!size || BIO_write(SSL_get_rbio(d->ssl), flight, size) == size) {
		int r = SSL_do_handshake(d->ssl);
		if (r != 1 && SSL_get_error(d->ssl, r) == SSL_ERROR_WANT_READ)
			return 0;
		BIO *in = r == 1 ? BIO_new_socket(d->tcp, BIO_NOCLOSE) : NULL;
		if (in) {
			unsigned int n = DIGEST;
			SSL_set0_rbio(d->ssl, in);
			told[0] = PROVED;
			X509_digest(SSL_get0_peer_certificate(d->ssl), EVP_sha256(), told + 1, &n);
			return 1;
		}
	}
	const char *reason = ERR_reason_error_string(ERR_get_error());
	snprintf((char *)told + 1 + DIGEST, TEXT, "%s", reason ? reason : "the handshake failed");
	return 1;
}

/* Move up to size bytes of our next flight of the handshake into to, and return their number. */
size_t direct_flight(struct direct *d, unsigned char *to, size_t size)
{
	size_t n = d->queued < size ? d->queued : size;
	memcpy(to, d->out, n);
	memmove(d->out, d->out + n, d->queued -= n);
	return n;
}

/* The whole handshake, unsigned; returns 0 on timeout. Only agents of version 0.1.0 call this, which load this library after an upgrade. */
int direct_shake(struct direct *d, double seconds, unsigned char told[1 + DIGEST + TEXT])
{
	double until = now() + seconds;
	int r, saved;
	memset(told, 0, 1 + DIGEST + TEXT);
	BIO *in = BIO_new_socket(d->tcp, BIO_NOCLOSE);
	if (!in)
		return 1;
	SSL_set0_rbio(d->ssl, in);
	fcntl(d->tcp, F_SETFL, fcntl(d->tcp, F_GETFL) | O_NONBLOCK);
	for (;;) {
		ERR_clear_error();
		errno = 0;
		r = SSL_do_handshake(d->ssl);
		saved = errno;
		flush(d);
		if (r == 1 || SSL_get_error(d->ssl, r) != SSL_ERROR_WANT_READ)
			break;
		double left = until - now();
		if (left <= 0 || !wait_for(d, POLLIN, left * 1000 + 1))
			return 0;
	}
	if (r == 1) {
		unsigned int n = DIGEST;
		told[0] = PROVED;
		X509_digest(SSL_get0_peer_certificate(d->ssl), EVP_sha256(), told + 1, &n);
		return 1;
	}
	unsigned long e = ERR_get_error();
	const char *reason = e ? ERR_reason_error_string(e) : NULL;
	int hung_up = ERR_GET_REASON(e) == SSL_R_UNEXPECTED_EOF_WHILE_READING || (!e && (!saved || saved == ECONNRESET || saved == EPIPE));
	told[0] = !hung_up ? FAILED : BIO_number_read(SSL_get_rbio(d->ssl)) ? HUNG_UP : SILENT;
	snprintf((char *)told + 1 + DIGEST, TEXT, "%s", reason ? reason : saved ? strerror(saved) : "the peer closed the connection");
	return 1;
}

/* Send all of data; with more set, the last records may stay queued for the next call. Returns 0 or an errno. */
int direct_write(struct direct *d, const unsigned char *data, size_t size, int more)
{
	pthread_mutex_lock(&d->turn);
	while (size && !d->broken) {
		ERR_clear_error();
		int n = SSL_write(d->ssl, data, size > 1 << 30 ? 1 << 30 : size);
		if (n > 0)
			data += n, size -= n;
		else if (!d->broken)
			d->broken = EPIPE;
	}
	if (!more)
		flush(d);
	int broken = d->broken;
	pthread_mutex_unlock(&d->turn);
	return broken;
}

/* Read up to size bytes. Returns 0 at EOF, and -1 after ms milliseconds without data (negative: no limit). With peek, the data stays
 * queued. A caller that gets size bytes must call again, because poll does not see data that OpenSSL has buffered. */
long direct_read(struct direct *d, unsigned char *to, size_t size, int ms, int peek)
{
	for (;;) {
		size_t have = 0;
		int ended = 0;
		pthread_mutex_lock(&d->turn);
		while (have < size) {
			ERR_clear_error();
			int n = (peek ? SSL_peek : SSL_read)(d->ssl, to + have, size - have);
			if (n <= 0) {
				ended = SSL_get_error(d->ssl, n) != SSL_ERROR_WANT_READ;
				break;
			}
			have += n;
			if (peek)
				break;
		}
		if (d->queued)
			flush(d); /* an answer of TLS itself */
		pthread_mutex_unlock(&d->turn);
		if (have || ended)
			return have;
		if (!ms || !wait_for(d, POLLIN, ms))
			return -1;
	}
}

/* Return the seconds spent waiting for send buffer space. */
double direct_waited(struct direct *d)
{
	return d->waited;
}

/* Shut down the write side. SSL_shutdown is called only once: a second call would read, and treat data as an error. */
void direct_end(struct direct *d)
{
	pthread_mutex_lock(&d->turn);
	if (!d->broken && !d->ended && SSL_is_init_finished(d->ssl))
		SSL_shutdown(d->ssl);
	d->ended = 1;
	flush(d);
	pthread_mutex_unlock(&d->turn);
	shutdown(d->tcp, SHUT_WR);
}

/* Free the session. The caller closes the TCP socket. */
void direct_free(struct direct *d)
{
	SSL_free(d->ssl);
	pthread_mutex_destroy(&d->turn);
	free(d);
}
