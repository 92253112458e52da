/* stream: non-blocking TLS on a connection of the relay.  OpenSSL reads and writes all records; this file is its BIO.
 *
 * Records that OpenSSL writes collect in the connection's output buffer, so SSL_write never has to be repeated with the same arguments, and
 * several records reach the kernel in one send.
 */
#include "relay.h"
#include <errno.h>
#include <openssl/err.h>
#include <string.h>
#include <unistd.h>

enum { RECORD = SSL3_RT_MAX_PLAIN_LENGTH + 256, AT_ONCE = 20 }; /* a send has room for 256 KiB with their frames, and a little more */
enum { READ_AHEAD = 4 * RECORD }; /* small, because OpenSSL moves all remaining bytes to the front after each record */
enum { OUTPUT = (AT_ONCE + 1) * RECORD }; /* the spare record is for what TLS sends by itself: a KeyUpdate, an alert */

static BIO_METHOD *method;

static int bio_read(BIO *b, char *to, int room)
{
	struct conn *c = BIO_get_data(b);
	ssize_t n = -1;
	BIO_clear_retry_flags(b);
	errno = EAGAIN;
	while (c->tcp_in && (n = read(c->tcp, to, room)) < 0 && errno == EINTR)
		;
	if (n < 0 && errno == EAGAIN) {
		c->tcp_in = 0;
		BIO_set_retry_read(b);
	} else if (n == 0) {
		errno = 0;
	} else if (n > 0 && n < room && c->tcp_in == PERHAPS) {
		c->tcp_in = 0; /* a short read has emptied the socket; epoll reports what comes next */
	}
	return n;
}

static int bio_write(BIO *b, const char *data, int size)
{
	struct buffer *out = &((struct conn *)BIO_get_data(b))->out;
	if ((size_t)size > out->size - out->to) {
		errno = ENOBUFS;
		return -1;
	}
	memcpy(out->data + out->to, data, size);
	out->to += size;
	return size;
}

static long bio_control(BIO *b, int what, long value, void *p)
{
	(void)b, (void)value, (void)p;
	return what == BIO_CTRL_FLUSH; /* tls_flush does that */
}

int tls_prepare(void)
{
	SSL_CTX_set_mode(context, SSL_MODE_RELEASE_BUFFERS);
	SSL_CTX_set_read_ahead(context, 1);
	SSL_CTX_set_default_read_buffer_len(context, READ_AHEAD);
	method = BIO_meth_new(BIO_get_new_index() | BIO_TYPE_SOURCE_SINK, "relay");
	return method && BIO_meth_set_read(method, bio_read) && BIO_meth_set_write(method, bio_write) && BIO_meth_set_ctrl(method, bio_control);
}

int tls_begin(struct conn *c, int server)
{
	BIO *b = resize_buffer(&c->out, OUTPUT) && (c->ssl = SSL_new(context)) ? BIO_new(method) : NULL;
	if (!b)
		return 0;
	BIO_set_data(b, c);
	BIO_set_init(b, 1);
	SSL_set_bio(c->ssl, b, b);
	(server ? SSL_set_accept_state : SSL_set_connect_state)(c->ssl);
	c->tcp_in = PERHAPS;
	return 1;
}

void tls_free(struct conn *c)
{
	SSL_free(c->ssl);
	free(c->out.data);
	c->ssl = NULL, c->out = (struct buffer){0};
}

void tls_move(struct conn *to, struct conn *from)
{
	tls_free(to);
	to->ssl = from->ssl, to->out = from->out, to->tcp_in = from->tcp_in ? from->tcp_in : PERHAPS;
	BIO_set_data(SSL_get_rbio(to->ssl), to);
	from->ssl = NULL, from->out = (struct buffer){0};
}

int tls_flush(struct conn *c)
{
	struct buffer *b = &c->out;
	while (b->from < b->to) {
		ssize_t n = send(c->tcp, b->data + b->from, b->to - b->from, MSG_NOSIGNAL);
		if (n >= 0)
			b->from += n;
		else if (errno != EINTR)
			return errno == EAGAIN ? 0 : -1;
	}
	b->from = b->to = 0;
	return 1;
}

int tls_handshake(struct conn *c)
{
	ERR_clear_error();
	errno = 0;
	int r = SSL_do_handshake(c->ssl), why = errno;
	int waits = r != 1 && SSL_get_error(c->ssl, r) == SSL_ERROR_WANT_READ;
	if (tls_flush(c) < 0 && waits)
		return -1;
	errno = why;
	return r == 1 ? 1 : waits ? 0 : -1;
}

int tls_in(struct conn *c)
{
	return c->tcp_in || SSL_has_pending(c->ssl);
}

/* SSL_get_error needs an empty error queue. ERR_clear_error visits all slots even if it is empty. */
static void clear_errors(void)
{
	if (ERR_peek_error())
		ERR_clear_error();
}

int tls_read(struct conn *c, unsigned char *to, size_t room)
{
	clear_errors();
	int n = SSL_read(c->ssl, to, room);
	if (n > 0)
		return n;
	int why = SSL_get_error(c->ssl, n);
	return why == SSL_ERROR_WANT_READ ? 0 : why == SSL_ERROR_ZERO_RETURN ? TLS_CLOSED : -1;
}

int tls_write(struct conn *c, const unsigned char *data, size_t size)
{
	int ready = c->out.to > (AT_ONCE - 1) * RECORD ? tls_flush(c) : 1;
	if (ready <= 0)
		return ready;
	size_t room = (AT_ONCE * RECORD - c->out.to) / RECORD * SSL3_RT_MAX_PLAIN_LENGTH;
	clear_errors();
	int n = SSL_write(c->ssl, data, size < room ? size : room);
	if (n <= 0) /* WANT_READ: a message of the peer's TLS has arrived in part, and nothing was written */
		return SSL_get_error(c->ssl, n) == SSL_ERROR_WANT_READ ? 0 : -1;
	return n;
}

int tls_close(struct conn *c)
{
	int ready = tls_flush(c);
	if (ready <= 0 || SSL_get_shutdown(c->ssl) & SSL_SENT_SHUTDOWN) /* a second SSL_shutdown would read, and take data for an error */
		return ready;
	return SSL_shutdown(c->ssl) < 0 ? -1 : tls_flush(c);
}
