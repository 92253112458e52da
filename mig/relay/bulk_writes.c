/* bulk_writes: a wider window of write-behind (behind.c) for a guest that writes much.
 *
 * The usual window holds less than two of the kernel's largest writes, so guest, link and home would take turns. A write that does not fit
 * asks for the wide one, for which home reserves more space. While that is full, the device is not read, so the link never runs empty.
 *
 * A program at home that opens the file waits for the window, and should not wait long. So the window is wide only for WIDE_MS after a
 * write has shown that the link and home's disk can take it within DRAIN_MS.
 */
#include "relay.h"
#include "behind.h"
#include <fcntl.h>

enum { WIDE_MS = 1000, DRAIN_MS = 1000 };

/* The write that has asked last. Its reply confirms all that was promised before. */
static struct {
	uint64_t unique, bytes;
	long sent_at;
} probe;

static int fits(size_t size, uint64_t window)
{
	return queue_unconfirmed() + size + PARTIAL_BLOCKS <= window;
}

static int fits_usually(const struct fuse_write_in *w)
{
	return w->size <= USUAL_WRITE && fits(w->size, WINDOW);
}

int bulk_may_promise(const struct delegation *d, const struct fuse_write_in *w)
{
	return fits_usually(w) || (now_ms() < d->wide_until && w->size <= MAX_WRITE && fits(w->size, WIDE_WINDOW));
}

int bulk_is_full(const struct conn *c)
{
	return behind_has(c) && !fits(MAX_WRITE, WIDE_WINDOW);
}

int bulk_request(uint64_t unique, const struct fuse_write_in *w)
{
	if (w->flags & (O_DSYNC | O_DIRECT) || fits_usually(w))
		return 0;
	probe = (typeof(probe)){unique, queue_unconfirmed() + w->size, now_ms()};
	return 1;
}

long bulk_reply(uint64_t unique, int is_granted)
{
	long now = now_ms();
	int is_fast = (uint64_t)(now - probe.sent_at) * WIDE_WINDOW <= probe.bytes * DRAIN_MS;
	return is_granted && unique == probe.unique && is_fast ? now + WIDE_MS : 0;
}
