/* outstanding: the requests of the mount that writes behind (behind.c) which await home's reply, and what they rule out meanwhile. */
#include "relay.h"
#include "behind.h"

struct request *requests;

/* Return whether a request may occupy its connection's thread at home. A SETLKW waits in a thread of its own. */
static int occupies(const struct request *r)
{
	return r->opcode != FUSE_SETLKW && r->opcode != FUSE_RELEASE && r->opcode != FUSE_RELEASEDIR;
}

int home_is_busy(const struct conn *c)
{
	for (struct request *r = requests; r; r = r->next)
		if ((!c || r->conn == c) && occupies(r))
			return 1;
	return 0;
}

int home_holds_up_writes(const struct cache *mount)
{
	for (struct request *r = requests; r; r = r->next)
		if (occupies(r) && (r->opcode != FUSE_READ || !sequential_reads_are_leased(mount, r->wanted.node, r->wanted.handle)))
			return 1;
	return 0;
}

int behind_is_changing(void)
{
	for (struct request *r = requests; r; r = r->next)
		if (!r->only_reads)
			return 1;
	return 0;
}

int behind_may_change(uint64_t node)
{
	for (struct request *r = requests; r; r = r->next)
		if (!r->only_reads && r->wanted.node == node)
			return 1;
	return 0;
}
