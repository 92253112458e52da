/* Part of shim.so: keeps descriptors in the queue of a unix stream (SCM_RIGHTS) with the bytes that they were sent with.
 *
 * CRIU saves what each peek returns as one message. A peek returns the descriptors together with all data before them, so after a restore
 * a plain read of that data would discard them. Such a peek is therefore cut short.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { PEEK = MSG_PEEK | MSG_DONTWAIT };

static int option(int fd, int name)
{
	int value;

	return getsockopt(fd, SOL_SOCKET, name, &value, &(socklen_t){sizeof value}) ? -1 : value;
}

static int seek(int fd, int offset)
{
	return setsockopt(fd, SOL_SOCKET, SO_PEEK_OFF, &offset, sizeof offset);
}

/* How many of the size bytes at start precede the buffer with the descriptors, which is their last; -1 with errno.
 *
 * They are read into data again, except that the last byte faults. The kernel then counts only the buffers that it has copied whole.
 */
static int plain_bytes(int fd, int start, void *data, int size)
{
	struct iovec parts[] = {{data, (size_t)size - 1}, {NULL, 1}};
	struct msghdr m = {.msg_iov = parts, .msg_iovlen = 2};

	if (seek(fd, start))
		return -1;
	int plain = (int)syscall(SYS_recvmsg, fd, &m, PEEK);
	return plain < 0 && errno == EFAULT ? 0 : plain;
}

ssize_t recvmsg(int fd, struct msghdr *m, int flags)
{
	ssize_t n = syscall(SYS_recvmsg, fd, m, flags);
	struct cmsghdr *c = n > 1 && flags == PEEK && m->msg_iovlen == 1 && getenv("MIG_FAKE") ? CMSG_FIRSTHDR(m) : NULL;

	if (!c || c->cmsg_level != SOL_SOCKET || c->cmsg_type != SCM_RIGHTS || option(fd, SO_TYPE) != SOCK_STREAM)
		return n;
	int start = option(fd, SO_PEEK_OFF) - (int)n;
	if (start < 0)
		return n;
	int plain = plain_bytes(fd, start, m->msg_iov->iov_base, (int)n);
	if (plain < 0 || seek(fd, start + (plain ? plain : (int)n)))
		return -1;
	if (!plain) /* a peek that has filled its buffer also returns the descriptors of later data */
		return (size_t)n < m->msg_iov->iov_len ? n : (errno = EMSGSIZE, -1);
	for (int *passed = (int *)CMSG_DATA(c); (char *)(passed + 1) <= (char *)c + c->cmsg_len; passed++)
		close(*passed);
	m->msg_controllen = 0;
	return plain;
}
