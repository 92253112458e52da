/* Part of shim.so: the epoll entries that CRIU cannot add as they were.
 *
 * 1. epoll refuses regular files with EPERM, but not those of FUSE. Go's runtime adds every file that it opens, so on a host it gets
 *    entries that cannot be restored at home. An edge-triggered one has no event after its first, and is left out.
 *
 * 2. A one-shot entry that has fired reports nothing, but every entry that is added reports errors and hangups. So it is made to fire
 *    again. The images mark such entries and list them first (mig.criu.fired_watches), so no other entry's event is consumed.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <unistd.h>

#define FIRED (EPOLLMSG | EPOLLONESHOT)

static int add_fired(int epoll, int fd, struct epoll_event event)
{
	struct epoll_event any = {event.events | EPOLLIN | EPOLLOUT, event.data}, got;

	if (syscall(SYS_epoll_ctl, epoll, EPOLL_CTL_ADD, fd, &any))
		return -1;
	int has_fired = 0;
	while (epoll_wait(epoll, &got, 1, 0) > 0) /* an earlier entry may have been hung up since */
		has_fired |= got.data.u64 == event.data.u64;
	return has_fired ? 0 : (int)syscall(SYS_epoll_ctl, epoll, EPOLL_CTL_MOD, fd, &event);
}

int epoll_ctl(int epoll, int op, int fd, struct epoll_event *event)
{
	int is_fired = op == EPOLL_CTL_ADD && (event->events & (FIRED | EPOLLERR)) == FIRED;

	if (!(is_fired ? add_fired(epoll, fd, *event) : syscall(SYS_epoll_ctl, epoll, op, fd, event)))
		return 0;
	return errno == EPERM && op == EPOLL_CTL_ADD && event->events & EPOLLET ? 0 : -1;
}
