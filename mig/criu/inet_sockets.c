/* Part of CRIU's shim: settings of a TCP or UDP socket that CRIU restores only if they are on, although a new socket may have them on. */
#define _GNU_SOURCE
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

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
