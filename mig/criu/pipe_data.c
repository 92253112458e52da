/* Part of shim.so: refills a restored pipe with write(2).
 *
 * The kernel appends nothing to a page from vmsplice(2). A pipe would hold less, and a writer that is its own reader could block for ever.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

ssize_t vmsplice(int fd, const struct iovec *iov, size_t count, unsigned flags)
{
	if (flags != (SPLICE_F_GIFT | SPLICE_F_NONBLOCK) || !getenv("MIG_LEADERS"))
		return syscall(SYS_vmsplice, (long)fd, iov, count, (long)flags);
	int status = fcntl(fd, F_GETFL);
	if (status < 0 || fcntl(fd, F_SETFL, status | O_NONBLOCK))
		return -1;
	ssize_t n = writev(fd, iov, (int)count);
	return n < 0 || fcntl(fd, F_SETFL, status) ? -1 : n;
}
