/*
 * Part of CRIU's shim: TCP and UDP sockets.
 *
 * 1. CRIU restores some settings only if they are on, although a new socket may have them on.
 *
 * 2. A Multipath TCP listener is dumped as a TCP listener (mig.network.sockets.protocol_of).
 */
#define _GNU_SOURCE
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

#define MULTIPATH_TCP 262

/* net.ipv6.bindv6only sets IPV6_V6ONLY for a new socket */
int new_socket(int family, int type, int protocol)
{
	int fd = (int)syscall(SYS_socket, family, type, protocol), off = 0;

	if (fd >= 0 && family == AF_INET6)
		setsockopt(fd, IPPROTO_IPV6, IPV6_V6ONLY, &off, sizeof off); /* fails for raw sockets, which ignore it */
	return fd;
}

/* connect(2) in repair mode chooses a window scale, which a peer that has not agreed to any would not apply */
int setsockopt(int fd, int level, int name, const void *value, socklen_t size)
{
	static const struct tcp_repair_opt unscaled = {.opt_code = TCPOPT_WINDOW, .opt_val = 0};

	if (level == IPPROTO_TCP && name == TCP_REPAIR_OPTIONS && syscall(SYS_setsockopt, fd, level, name, &unscaled, sizeof unscaled))
		return -1;
	return (int)syscall(SYS_setsockopt, fd, level, name, value, size);
}

static int socket_option(int fd, int name)
{
	int value = 0;
	socklen_t size = sizeof value;

	return syscall(SYS_getsockopt, fd, SOL_SOCKET, name, &value, &size) ? 0 : value;
}

/* sock_diag lists a Multipath TCP listener as TCP, with the same inode. An option that it lacks has TCP's default. */
int getsockopt(int fd, int level, int name, void *value, socklen_t *size)
{
	int ret = (int)syscall(SYS_getsockopt, fd, level, name, value, size), error = errno;
	int is_lacking = ret && (error == EOPNOTSUPP || error == ENOPROTOOPT);

	if ((is_lacking || (level == SOL_SOCKET && name == SO_PROTOCOL)) && socket_option(fd, SO_PROTOCOL) == MULTIPATH_TCP &&
	    socket_option(fd, SO_ACCEPTCONN)) {
		int tcp = (int)syscall(SYS_socket, socket_option(fd, SO_DOMAIN), SOCK_STREAM | SOCK_CLOEXEC, IPPROTO_TCP);
		if (tcp < 0)
			return -1;
		ret = (int)syscall(SYS_getsockopt, tcp, level, name, value, size);
		error = errno;
		close(tcp);
	}
	errno = error;
	return ret;
}
