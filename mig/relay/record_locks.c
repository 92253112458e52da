/* record_locks: the state of the one delegation of a file's record locks that write-behind (behind.c) may have at a time. */
#include "relay.h"
#include "behind.h"
#include <fcntl.h>

enum { HELD_MS = 500 };

static enum { NONE, REQUESTED, CONTESTED, HELD, TO_RETURN } state;
static struct delegation of;
static uint64_t obtained_by;
static long until;

int locks_request(const struct delegation *wanted, const struct fuse_lk_in *lock, uint64_t unique)
{
	if (state != NONE || lock->lk_flags & FUSE_LK_FLOCK || lock->lk.type == F_UNLCK)
		return 0;
	state = REQUESTED, of = *wanted, of.owner = lock->owner, obtained_by = unique;
	return 1;
}

int locks_reply(uint64_t unique, int is_delegated)
{
	if ((state != REQUESTED && state != CONTESTED) || unique != obtained_by)
		return 0;
	state = !is_delegated ? NONE : state == REQUESTED ? HELD : TO_RETURN;
	until = now_ms() + HELD_MS;
	return 1;
}

int locks_cover(uint64_t node, const struct fuse_lk_in *lock)
{
	return state == HELD && of.node == node && of.handle == lock->fh && of.owner == lock->owner && !(lock->lk_flags & FUSE_LK_FLOCK);
}

void locks_contest(uint64_t node)
{
	if (of.node == node && state == HELD)
		state = TO_RETURN;
	else if (of.node == node && state == REQUESTED)
		state = CONTESTED;
}

void locks_expire(void)
{
	if (state == HELD && (!behind_is_valid(&of) || now_ms() >= until))
		state = TO_RETURN;
}

long locks_held_until(void)
{
	return state == HELD ? until : 0;
}

int locks_must_return(void)
{
	return state == TO_RETURN;
}

uint64_t locks_return(void)
{
	state = NONE;
	return obtained_by;
}
