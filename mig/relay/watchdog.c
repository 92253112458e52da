/* watchdog: abort the owner's FUSE mount when the owner has died.
 *
 * The owner holds /dev/fuse open, so that a running guest never sees an I/O error. If it is killed while one of its threads waits for an
 * unresponsive home, that thread keeps all its descriptors open until the mount is aborted. Only the state of the main thread shows the death.
 */
#include "relay.h"
#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

enum { GRACE_MS = 1000 };

static int owner = -1, owner_stat = -1, abort_file = -1; /* a pidfd, /proc/PID/stat, and the mount's file "abort" in fusectl */

static void disarm(void)
{
	if (owner >= 0)
		close(owner), close(owner_stat), close(abort_file);
	owner = -1;
}

void watchdog_arm(const int fds[3])
{
	disarm();
	owner = fds[0], owner_stat = fds[1], abort_file = fds[2];
}

int watchdog_is_armed(void)
{
	return owner >= 0;
}

void watchdog_fire(void)
{
	if (owner < 0)
		return;
	poll(&(struct pollfd){.fd = owner, .events = POLLIN}, 1, GRACE_MS); /* the guest gets its SIGKILL when the owner has exited */
	if (write(abort_file, "1", 1) < 0)
		perror("relay: cannot abort the mount");
	disarm();
}

void watchdog_check(void)
{
	char text[128] = "";
	if (owner < 0)
		return;
	int is_gone = pread(owner_stat, text, sizeof text - 1, 0) < 0 && errno == ESRCH;
	const char *name_end = strrchr(text, ')');
	if (is_gone || (name_end && (name_end[2] == 'Z' || name_end[2] == 'X')))
		watchdog_fire();
}
