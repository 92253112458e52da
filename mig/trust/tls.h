/* The TLS configuration shared by the relay and by the helpers that send memory with in-process TLS. */
#ifndef TLS_H
#define TLS_H
#include <openssl/ssl.h>

static inline int any_certificate(X509_STORE_CTX *store, void *argument)
{
	(void)store, (void)argument;
	return 1; /* TLS proves that the peer has the private key; the owner decides whether the certificate is known */
}

/* Create the TLS context from a PEM file with key and certificate. Returns NULL if that fails or TLS 1.3 is missing. */
static inline SSL_CTX *tls_context(const char *path)
{
	SSL_CTX *c = SSL_CTX_new(TLS_method());
	/* with its default groups OpenSSL 3.0 prepares the slowest of them for each connection, which takes five times as long as all else */
	if (!c || !SSL_CTX_set_min_proto_version(c, TLS1_3_VERSION) ||
	    !SSL_CTX_set_ciphersuites(c, "TLS_AES_128_GCM_SHA256:TLS_CHACHA20_POLY1305_SHA256") || !SSL_CTX_set1_groups_list(c, "X25519:P-256") ||
	    SSL_CTX_use_certificate_file(c, path, SSL_FILETYPE_PEM) != 1 || SSL_CTX_use_PrivateKey_file(c, path, SSL_FILETYPE_PEM) != 1) {
		SSL_CTX_free(c);
		return NULL;
	}
	SSL_CTX_set_verify(c, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, NULL);
	SSL_CTX_set_cert_verify_callback(c, any_certificate, NULL); /* neither end builds a chain for a pinned certificate */
	SSL_CTX_set_mode(c, SSL_MODE_NO_AUTO_CHAIN);
	SSL_CTX_set_session_cache_mode(c, SSL_SESS_CACHE_OFF);
	SSL_CTX_set_num_tickets(c, 0);
	SSL_CTX_set_max_cert_list(c, 8 << 10);
	return c;
}

#endif
