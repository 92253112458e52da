"""Inspect a socket: its family and addresses through a duplicate of the descriptor, and a Unix socket's peer through sock_diag."""

from __future__ import annotations

import fcntl
import os
import select
import socket
import struct
import termios
from collections.abc import Iterator

from mig.inspect import inet
from mig.inspect.snapshot import Socket
from mig.kernel import libc, netlink
from mig.network.sockets import protocol_of

SOCK_DIAG_BY_FAMILY = 20
NLM_F_REQUEST, NLM_F_DUMP = 1, 0x300
NLMSG_ERROR, NLMSG_DONE = 2, 3
UDIAG_SHOW_VFS, UDIAG_SHOW_PEER, UDIAG_SHOW_ICONS, UDIAG_SHOW_RQLEN = 2, 4, 8, 16
UNIX_DIAG_VFS, UNIX_DIAG_PEER, UNIX_DIAG_ICONS, UNIX_DIAG_RQLEN = 1, 2, 3, 4
ANY = 0xFFFFFFFF
TCP_LISTEN = 10
"""The state of a listening socket of any family."""
SO_PROTOCOL, SO_PROTOCOL_FAMILY = 38, 39  # the second: SO_DOMAIN
SO_PEEK_OFF = 42


class UnixDiag:
    """A sock_diag client for the Unix sockets in the network namespace of process ``pid``. Close it after use."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._sock: socket.socket | None = None

    def close(self) -> None:
        """Close the netlink socket, if one was needed."""
        if self._sock is not None:
            self._sock.close()

    def ask(self, ino: int) -> tuple[int, int]:
        """Return the state and peer inode (or 0) of the Unix socket with this inode, or (0, 0) if there is no such socket.

        An unaccepted connection, and one that the other end has closed, have no peer.
        """
        _, state, attributes = self._one(ino, UDIAG_SHOW_PEER)
        return state, int.from_bytes(attributes.get(UNIX_DIAG_PEER, b""), "little")

    def unread(self, ino: int) -> int | None:
        """Return roughly how many bytes this Unix socket has sent that its peer has not read, or None if there is no such socket."""
        found, _, attributes = self._one(ino, UDIAG_SHOW_RQLEN)
        return struct.unpack("=II", attributes[UNIX_DIAG_RQLEN])[1] if found else None

    def unaccepted(self) -> dict[int, list[int]]:
        """Return the inodes of the clients in each listener's accept queue, by the listener's inode. A closed client is 0."""
        out: dict[int, list[int]] = {}
        for message in self._all(1 << TCP_LISTEN, UDIAG_SHOW_ICONS):
            ino, _, attributes = _socket(message)
            if icons := attributes.get(UNIX_DIAG_ICONS):
                out[ino] = list(struct.unpack(f"={len(icons) // 4}I", icons))
        return out

    def listening(self, ino: int) -> int:
        """Return the type (SOCK_STREAM or SOCK_SEQPACKET) of the socket that listens at the file with this inode, or 0 if none does."""
        for message in self._all(1 << TCP_LISTEN, UDIAG_SHOW_VFS):
            if int.from_bytes(_socket(message)[2].get(UNIX_DIAG_VFS, b"")[:4], "little") == ino & 0xFFFFFFFF:
                return message[17]
        return 0

    def _all(self, states: int, show: int) -> Iterator[bytes]:
        """Yield the sock_diag messages for all sockets in these states."""
        self._send(NLM_F_DUMP, states, 0, show, ANY)
        assert self._sock is not None
        while True:
            reply, at = self._sock.recv(1 << 16), 0
            while at + 16 <= len(reply):
                length, kind = struct.unpack_from("=IH", reply, at)
                if kind in (NLMSG_DONE, NLMSG_ERROR):
                    return
                yield reply[at : at + length]
                at += (length + 3) & ~3

    def _one(self, ino: int, show: int) -> tuple[int, int, dict[int, bytes]]:
        self._send(0, ANY, ino, show, ANY)
        assert self._sock is not None
        return _socket(self._sock.recv(8192))

    def _send(self, flags: int, states: int, ino: int, show: int, cookie: int) -> None:
        request = struct.pack("=BBHIIIII", socket.AF_UNIX, 0, 0, states, ino, show, cookie, cookie)
        head = struct.pack("=IHHII", 16 + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST | flags, 1, 0)
        self._sock = self._sock or netlink.connection(netlink.SOCK_DIAG, self._pid)
        self._sock.sendto(head + request, (0, 0))


def _socket(message: bytes) -> tuple[int, int, dict[int, bytes]]:
    """Parse a sock_diag message into (inode, state, attributes). An error message gives (0, 0, {})."""
    if int.from_bytes(message[4:6], "little") == NLMSG_ERROR:
        return 0, 0, {}
    attributes, at = {}, 32  # nlmsghdr 16 + unix_diag_msg 16
    while at + 4 <= len(message):
        length, attribute = struct.unpack_from("=HH", message, at)
        attributes[attribute] = message[at + 4 : at + length]
        at += max(4, (length + 3) & ~3)
    return int.from_bytes(message[20:24], "little"), message[18], attributes


def _address(name: object) -> str:
    if isinstance(name, tuple):
        host, port = name[:2]
        return f"{host}:{port}" if name[:2] not in (("0.0.0.0", 0), ("::", 0)) else ""
    if isinstance(name, bytes):
        return "@" + os.fsdecode(name[1:]) if name[:1] == b"\0" else os.fsdecode(name)
    return str(name) if name else ""


def _is_spent(s: socket.socket) -> bool:
    """Return whether both directions of a stream have ended, without unread data or a pending error."""
    poll = select.poll()
    poll.register(s, select.POLLRDHUP)
    has_ended = [events for _, events in poll.poll(0)] == [select.POLLRDHUP | select.POLLHUP]
    return has_ended and not int.from_bytes(fcntl.ioctl(s, termios.FIONREAD, bytes(4)), "little")


def look(pid: int, fd: int, target: str, diag: UnixDiag) -> Socket:
    """Inspect the socket behind descriptor ``fd`` of ``pid``. Raises ``OSError`` if it is closed or access is denied."""
    ino = int(target[len("socket:[") : -1])
    duplicate = libc.pidfd_getfd(pid, fd)
    try:
        s = socket.socket(fileno=duplicate)
    except OSError:
        os.close(duplicate)
        raise
    with s:
        family, kind = s.getsockopt(socket.SOL_SOCKET, SO_PROTOCOL_FAMILY), s.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE)
        names = []
        for ask in (s.getsockname, s.getpeername):
            try:
                names.append(_address(ask()))
            except OSError:
                names.append("")  # not connected, or a family without names
        mine, theirs = names
        if family == socket.AF_UNIX:
            state, peer = diag.ask(ino)
            extra = "a peek offset (SO_PEEK_OFF)" if s.getsockopt(socket.SOL_SOCKET, SO_PEEK_OFF) >= 0 else ""
            if theirs and mine.startswith("@") and kind != socket.SOCK_DGRAM:
                return Socket(family, kind, ino, theirs, peer=peer, alias=mine, extra=extra)
            is_spent = kind == socket.SOCK_STREAM and not peer and not mine and _is_spent(s)
            return Socket(family, kind, ino, mine or theirs, state == TCP_LISTEN, bool(mine), peer, extra=extra, is_spent=is_spent)
        try:
            listening = bool(s.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
        except OSError:
            listening = False  # a family that cannot listen
        where = f"listening on {mine}" if listening else f"{mine} to {theirs}" if theirs else mine
        if family not in (socket.AF_INET, socket.AF_INET6):
            return Socket(family, kind, ino, where, listening, protocol=s.getsockopt(socket.SOL_SOCKET, SO_PROTOCOL))
        protocol = protocol_of(s)
        interface = s.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16).rstrip(b"\0").decode(errors="replace")
        extra = inet.extra_state(s, protocol) if kind != socket.SOCK_RAW else ""
        stalled = listening and protocol == socket.IPPROTO_TCP and inet.is_stalled(s, pid)
        return Socket(family, kind, ino, where, listening, protocol=protocol, device=interface, extra=extra, stalled=stalled)
