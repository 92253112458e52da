/* Part of shim.so: lets a guest come home with a regular file in an epoll set.
 *
 * epoll refuses regular files with EPERM, but not those of FUSE. Go's runtime adds every file that it opens, so on a host it gets entries
 * that cannot be restored at home. An edge-triggered one has no event after its first, and is left out.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <unistd.h>

int epoll_ctl(int epoll, int op, int fd, struct epoll_event *event)
{
	if (!syscall(SYS_epoll_ctl, epoll, op, fd, event))
		return 0;
	return errno == EPERM && op == EPOLL_CTL_ADD && event->events & EPOLLET ? 0 : -1;
}
