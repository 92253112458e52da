/* xattrs: the host's relay answers that a file lacks an extended attribute, or has none at all (mig/homefs/coherence/xattrs.py).
 *
 * The reply to a GETXATTR or LISTXATTR may end with other nodes for which the result is the same. Like all cached replies, each is valid
 * while its node's generation is what it was when the request was sent. The nodes are not known then, so all generations are copied.
 */
#include "relay.h"
#include "fuse.h"
#include <errno.h>
#include <linux/fuse.h>
#include <string.h>

enum { QUERIES = 4, NODES = 2048, MAX_NAME = 256 };

/* A request apart from its node and buffer size, and the nodes that lack what it asks for. */
static struct query {
	uint32_t opcode, uid, gid; /* opcode 0: there is none */
	char name[MAX_NAME];
	struct {
		uint64_t node;
		uint32_t generation;
		long sent_at;
	} lacking[NODES];
} queries[QUERIES];
static unsigned next_query;

/* The one request whose reply may bring nodes. */
static struct {
	struct fuse_in_header in;
	char name[MAX_NAME];
	long sent_at;
	uint32_t generations[GENERATIONS];
} asked;

/* Return the attribute's name in a request, "" for LISTXATTR, or NULL if the request is malformed. */
static const char *name_of(const struct fuse_in_header *in, const unsigned char *body)
{
	size_t headers = sizeof *in + sizeof(struct fuse_getxattr_in);
	if (in->opcode == FUSE_LISTXATTR)
		return in->len == headers ? "" : NULL;
	if (in->opcode != FUSE_GETXATTR || in->len <= headers || in->len - headers > MAX_NAME || body[in->len - sizeof *in - 1])
		return NULL;
	return (const char *)body + sizeof(struct fuse_getxattr_in);
}

static struct query *find(const struct fuse_in_header *in, const char *name)
{
	for (struct query *q = queries; name && q < queries + QUERIES; q++)
		if (q->opcode == in->opcode && q->uid == in->uid && q->gid == in->gid && !strcmp(q->name, name))
			return q;
	return NULL;
}

int xattrs_answer(struct conn *c, const struct fuse_in_header *in, const unsigned char *body)
{
	struct fuse_getxattr_in get;
	const struct query *q = find(in, name_of(in, body));
	size_t at = in->nodeid % NODES;
	if (!q || q->lacking[at].node != in->nodeid || q->lacking[at].generation != cache_generation(c->cache, in->nodeid))
		return 0;
	if (now_ms() - q->lacking[at].sent_at >= MISSING_MS)
		return 0;
	if (in->opcode == FUSE_GETXATTR)
		return fuse_reply(c->plain, in->unique, ENODATA, NULL, 0);
	memcpy(&get, body, sizeof get);
	return fuse_reply(c->plain, in->unique, 0, &(struct fuse_getxattr_out){0}, get.size ? 0 : sizeof(struct fuse_getxattr_out));
}

int xattrs_await(struct conn *c, const struct fuse_in_header *in, const unsigned char *body)
{
	const char *name = name_of(in, body);
	if (!name)
		return 0;
	asked.in = *in, asked.sent_at = now_ms();
	strcpy(asked.name, name);
	cache_copy_generations(c->cache, asked.generations);
	return 1;
}

static void keep(const unsigned char *nodes, size_t count)
{
	struct query *q = find(&asked.in, asked.name);
	if (!q) {
		q = memset(&queries[next_query++ % QUERIES], 0, sizeof *q);
		q->opcode = asked.in.opcode, q->uid = asked.in.uid, q->gid = asked.in.gid;
		strcpy(q->name, asked.name);
	}
	for (uint64_t node; count--; nodes += sizeof node) {
		memcpy(&node, nodes, sizeof node);
		q->lacking[node % NODES] = (typeof(*q->lacking)){node, asked.generations[node % GENERATIONS], asked.sent_at};
	}
}

size_t xattrs_take(uint64_t unique, unsigned char *message, size_t n)
{
	uint64_t count;
	if (n < sizeof(struct fuse_out_header) + sizeof count)
		return n;
	memcpy(&count, message + n - sizeof count, sizeof count);
	if (count >= (n - sizeof(struct fuse_out_header)) / sizeof count)
		return n;
	n -= (count + 1) * sizeof count;
	memcpy(message, &(uint32_t){n}, sizeof(uint32_t));
	if (unique == asked.in.unique)
		keep(message + n, count);
	return n;
}
