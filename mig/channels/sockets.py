"""A proxied unix socket connection between a guest and a service at home.

The home agent has a socket connected to the service, and the keeper has one connected to the guest. Each wraps its socket in a
:class:`SocketEnd`, and what one reads the other writes, symmetrically. Datagram and seqpacket message boundaries are preserved.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import logging
import os
import select
import socket
import struct
import termios
from collections import deque
from collections.abc import Callable, Iterable

from mig.channels.base import WINDOW, HangupWatch
from mig.channels.flow_control import Allowance
from mig.channels.frames import MAX_PAYLOAD, Frame, FrameError, Kind, number
from mig.channels.link import Barrier, Link
from mig.kernel import libc, procfs

log = logging.getLogger(__name__)

MESSAGE = 4 << 20
"""Bytes of the longest message.  A unix socket takes 208 KiB, and more only if its program asks for it."""
Sender = tuple[int, int, int]
"""The PID, user ID and group ID of a process."""
CREDENTIALS = struct.Struct("=3i")
"""The layout of struct ucred."""
SCM_CREDENTIALS = 2
_WHO_SENDS = (socket.SO_PASSCRED, socket.SO_PASSSEC, 76)
"""Options to clear on a socket taken from the guest (76 is SO_PASSPIDFD), because their ancillary data would look like a descriptor."""
_REFUSED = {
    b"descriptor": "an open file (a descriptor) was sent on it, which cannot go to another machine",
    b"long": f"a message of more than {MESSAGE >> 20} MiB was sent on it",
}
_READ = b"read "
"""The start of a BROKEN that says how many DATA frames of this link the departed peer has read; -1 if it has left any unread."""
_GONE = (errno.EPIPE, errno.ECONNRESET, errno.ECONNREFUSED, errno.ENOTCONN)
_SNDBUFFORCE = 32


def _is_at_end(s: socket.socket) -> bool:
    """Return whether a read that has just returned nothing meant EOF rather than an empty message."""
    if s.type != socket.SOCK_SEQPACKET:
        return s.type == socket.SOCK_STREAM
    poll = select.poll()
    poll.register(s, select.POLLRDHUP)
    return bool(poll.poll(0)) and not int.from_bytes(fcntl.ioctl(s, termios.FIONREAD, bytes(4)), "little")


def _is_hung_up(s: socket.socket) -> bool:
    poll = select.poll()
    poll.register(s, 0)
    return bool(poll.poll(0))


def _nothing(*_: object) -> None:
    """Do nothing; the default callback."""


class SocketEnd:
    """One end of a proxied connection. Must be created in the running loop.

    The object owns ``end``. The guest's original process may share its open file description, so its blocking mode is left unchanged.

    * ``sender``: the credentials that the service sees (SO_PASSCRED), if not ours.
    * ``on_closed()``: the connection has ended and is closed at this end.
    * ``on_lost(error)``: the link was lost before the connection had ended, or before its last data was confirmed.
    * ``on_refused(why, is_remote)``: the connection was closed because of what our peer, or the other end's, has sent.
    * ``on_reset()``: the stream is about to be closed, and the other end's peer has not read all that ours has sent.
    * ``on_dropped(errno)``: data is dropped, because our peer has shut down its reading or closed its datagram socket. Called once.
    * ``reconnect()``: connects the datagram socket to its closed peer's successor. If it returns False, the data is dropped without
      ``on_dropped``. May raise ``OSError``.
    * ``is_log``: the socket is never shut down, because others or a restarted guest may still write to it (:mod:`mig.channels.logs`).
    * ``change``: a filter for each chunk that is written to the socket.
    * ``barrier``: what each chunk that is read from the socket must pass.
    """

    def __init__(
        self,
        end: socket.socket,
        *,
        sender: Sender | None = None,
        on_closed: Callable[[], None] = _nothing,
        on_lost: Callable[[Exception], None] = _nothing,
        on_refused: Callable[[str, bool], None] = _nothing,
        on_reset: Callable[[], None] = _nothing,
        on_dropped: Callable[[int], None] = _nothing,
        reconnect: Callable[[], bool] | None = None,
        is_log: bool = False,
        change: Callable[[bytes], bytes] = bytes,
        barrier: Barrier | None = None,
    ) -> None:
        self.end, self.closed, self.is_log = end, False, is_log
        self.passed = 0
        """Bytes that have been forwarded, in both directions together."""
        self.on_read: Callable[[bytes], None] = _nothing
        self.on_write: Callable[[bytes], None] = _nothing
        """These see each chunk that is read from the socket or written to it, before it is forwarded."""
        self._stream, self._connected = end.type == socket.SOCK_STREAM, end.type != socket.SOCK_DGRAM
        self._ancillary = [] if sender is None else [(socket.SOL_SOCKET, SCM_CREDENTIALS, CREDENTIALS.pack(*sender))]
        self._on_closed, self._on_lost, self._on_refused, self._change = on_closed, on_lost, on_refused, change
        self._on_reset, self._on_dropped, self._reconnect = on_reset, on_dropped, reconnect
        self._loop = asyncio.get_running_loop()
        self._link: Link | None = None
        self._barrier = barrier
        self._allowance = Allowance(WINDOW, lambda n: self._send(Kind.CREDIT, number(n)))
        self._hangup: HangupWatch | None = None
        self._credit, self._held, self._reading = 0, True, False
        self._local_eof = self._hung_up = False  # our socket's peer writes no more; it is gone altogether
        self._remote_eof = self._over = False  # the same for the other end's peer
        self._sent = self._received = 0  # DATA frames on the present link
        self._has_left_unread = self.is_reset = False  # our socket's peer; the other end's peer
        self._has_sent_shutdown = False  # on the present link
        self._part = bytearray()  # of a message that is not complete yet
        self._out: deque[bytes] = deque()
        self._flushed: list[asyncio.Future[None]] = []

    # -- the link --------------------------------------------------------------------------------------------------------------

    def attach(self, sock: socket.socket) -> None:
        """Connect to the other end through ``sock``. Undoes :meth:`hold`."""
        self.detach()
        self._part.clear()
        self._credit = self._sent = self._received = 0
        self._has_sent_shutdown = False
        self._link = Link(sock, self._frame, self._lost)
        self._link.barrier = self._barrier
        self._link.start()
        self._allowance.open(self.pending)
        if self.closed:
            self._send(Kind.BROKEN)
            return
        for option in _WHO_SENDS if self._ancillary else ():  # not earlier: the guest might have stayed
            with contextlib.suppress(OSError):  # a kernel without it
                self.end.setsockopt(socket.SOL_SOCKET, option, 0)
        if self._connected and self._hangup is None and not self._hung_up:
            self._hangup = HangupWatch(self.end.fileno(), self._has_hung_up)
        if self._local_eof and not self._hung_up:
            self._send(Kind.EOF)
        self._probe_reader()
        self.resume()

    def detach(self) -> None:
        """Stop forwarding, and close the link to the other end."""
        self._held = True
        self._watch()
        if self._link is not None:
            self._link.close()
            self._link = None

    async def hold(self) -> None:
        """Stop forwarding, and wait until all forwarded data has arrived. Raises ``ConnectionError`` if the link is lost."""
        self._held = True
        self._watch()
        if self._link is not None and not self.closed:
            await self._link.request(Kind.STOP)

    def resume(self) -> None:
        """Resume forwarding after :meth:`hold` or :meth:`drain`."""
        self._held = False
        if self._hung_up:
            self._end_all()
        self._watch()

    def _lost(self, e: Exception) -> None:
        self._held = True
        self._watch()
        if not self._over and (self._sent or not self.closed):
            self._on_lost(e)

    def _send(self, kind: Kind, payload: bytes = b"") -> None:
        if self._link is not None:
            self._link.send(kind, payload)

    def _frame(self, frame: Frame) -> None:
        if frame.kind is Kind.BROKEN and frame.payload in _REFUSED:
            self._on_refused(_REFUSED[frame.payload], True)
        match frame.kind:
            case Kind.PART if not frame.payload:
                if self._connected and not self.closed:
                    self.end.shutdown(socket.SHUT_RD)
            case Kind.PART:
                self._part += frame.payload
                if len(self._part) > MESSAGE:
                    raise FrameError(f"a message of more than {MESSAGE >> 20} MiB")
            case Kind.DATA:
                self._received += 1
                self._put(self._change(bytes(self._part) + frame.payload))
                self._part.clear()
            case Kind.CREDIT:
                self._credit += frame.number
                self._watch()
            case Kind.BROKEN if self.closed:  # each side says it once: nothing more will come
                self._over = True
                self.detach()
            case Kind.EOF | Kind.BROKEN:
                self.is_reset |= frame.payload.startswith(_READ) and frame.payload != b"%s%d" % (_READ, self._sent)
                self._remote_eof, self._over = True, self._over or frame.kind is Kind.BROKEN
                self._flush()
            case Kind.STOP | Kind.FIN:
                self._over = self._over or frame.kind is Kind.FIN
                self._send(Kind.ACK, frame.payload)
            case _:
                raise FrameError(f"{frame.kind.name} on a connection by unix socket")

    # -- from our socket to the other end ---------------------------------------------------------------------------------------

    def _watch(self) -> None:
        want = not (self.closed or self._held or self._local_eof) and self._credit > 0
        if want and not self._reading:
            self._loop.add_reader(self.end, self._read)
        elif self._reading and not want:
            self._loop.remove_reader(self.end)
        self._reading = want

    def _read(self) -> bool:
        """Forward the result of one read; return False if no data is available or the stream has ended."""
        try:
            size = MAX_PAYLOAD if self._stream else MESSAGE
            data, _, flags, _ = self.end.recvmsg(size, 0, socket.MSG_DONTWAIT)
            ended = not data and _is_at_end(self.end)
        except BlockingIOError:
            return False
        except ConnectionResetError:  # reported once, and on a seqpacket socket before the peer's last messages
            self._has_left_unread = True
            return True
        except OSError as e:
            if e.errno not in _GONE:
                raise
            if not self._connected:
                return False
            data, flags, ended = b"", 0, True
        if flags & (socket.MSG_CTRUNC | socket.MSG_TRUNC):
            why = b"long" if flags & socket.MSG_TRUNC else b"descriptor"
            log.warning("a connection between the guest and a service at home is ended: %s", _REFUSED[why])
            self._on_refused(_REFUSED[why], False)
            self._hung_up = self._local_eof = True
            self._end_all(why)
            return False
        if ended:
            self._local_eof = True
            self._watch()
            if self._held or not _is_hung_up(self.end):
                self._send(Kind.EOF)
            else:  # an EOF would reach the reader before a reset
                self._end_all()
            return False
        self.passed += len(data)
        self.on_read(data)
        self._probe_reader()
        self.is_reset |= self._stream and self._over
        self._sent += 1
        self._credit -= len(data)  # below zero after take_all(): the next credit pays for it
        self._watch()
        for at in range(0, len(data) - MAX_PAYLOAD, MAX_PAYLOAD):
            self._send(Kind.PART, data[at : at + MAX_PAYLOAD])
        self._send(Kind.DATA, data[(len(data) - 1) // MAX_PAYLOAD * MAX_PAYLOAD :] if data else b"")
        return True

    def _probe_reader(self) -> None:
        """Find out whether our stream's peer has shut down its reading, which no poll shows."""
        if self._stream and not (self._remote_eof or self._has_sent_shutdown):
            try:
                self.end.send(b"", socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)  # atomic: no bytes
            except BrokenPipeError:
                self._send_shutdown()

    def _send_shutdown(self) -> bool:
        """After an EPIPE, make the writes of the other end's peer fail too. Return False if ours is gone, which BROKEN reports."""
        if _is_hung_up(self.end):
            return False
        if not self._has_sent_shutdown:
            self._has_sent_shutdown = True
            self._send(Kind.PART)  # an older version ignores it
        return True

    def _take_all(self) -> None:
        while not self.closed and not self._local_eof and self._read():
            pass

    def _has_hung_up(self) -> None:
        self._hung_up, self._hangup = True, None
        if not self._held:
            self._end_all()

    def _end_all(self, why: bytes = b"") -> None:
        """Forward the remaining data of our socket's departed peer, and close the connection at both ends."""
        self._take_all()
        if self.closed:
            return
        if self._stream and not why:
            why = b"%s%d" % (_READ, -1 if self._has_left_unread or self._out else self._received)
        self._send(Kind.BROKEN, why)
        self._close_end()
        self._on_closed()

    # -- from the other end to our socket ---------------------------------------------------------------------------------------

    @property
    def pending(self) -> int:
        """The number of buffered bytes."""
        return sum(map(len, self._out))

    def _put(self, data: bytes) -> None:
        self.passed += len(data)
        self.on_write(data)
        self._out.append(data)
        if len(self._out) == 1:
            self._flush()

    def _flush(self) -> None:
        written = 0
        while self._out and not self.closed:
            data = self._out[0]
            try:
                n = self.end.sendmsg([data], self._ancillary, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
            except BlockingIOError:
                self._loop.add_writer(self.end, self._flush)
                break
            except OSError as e:
                if e.errno == errno.EMSGSIZE and self.end.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) < 2 * MESSAGE:
                    self.end.setsockopt(socket.SOL_SOCKET, _SNDBUFFORCE, MESSAGE)  # its sender had a larger buffer than ours
                    continue
                if e.errno not in _GONE:
                    raise
                if e.errno in (errno.ECONNREFUSED, errno.ENOTCONN) and self._reconnect is not None:
                    if self._find_successor(self._reconnect):
                        continue
                    self._over = True
                elif e.errno == errno.ECONNREFUSED or (e.errno == errno.EPIPE and self._send_shutdown()):
                    self._on_dropped(e.errno)
                    self._on_dropped = _nothing
                n, self._has_left_unread = len(data), True  # nobody will ever read it: as good as written
                self._over = self._over or e.errno == errno.ECONNREFUSED  # a datagram socket that is bound no more
            written += n
            if n < len(data):
                self._out[0] = data[n:]
            else:
                self._out.popleft()
        if written:
            self._allowance.written(written)
        if not self._out or self.closed:
            self._all_written()

    def _find_successor(self, reconnect: Callable[[], bool]) -> bool:
        try:
            return reconnect()
        except OSError as e:
            log.warning("the successor of a datagram service cannot be reached: %s", e)
            self._on_dropped(errno.ECONNREFUSED)
            self._on_dropped = _nothing
            return False

    def _all_written(self) -> None:
        for f in self._flushed:
            if not f.done():
                f.set_result(None)
        self._flushed.clear()
        if self.closed:
            return
        self._loop.remove_writer(self.end)
        if self._over:
            self._send(Kind.BROKEN)
            if self.is_reset:
                self._on_reset()
            self._close_end()
            self._on_closed()
        elif self._remote_eof and not self.is_log:
            try:
                self.end.shutdown(socket.SHUT_WR)
            except OSError as e:
                if e.errno not in _GONE:
                    raise

    # -- moves, and the end -----------------------------------------------------------------------------------------------------

    async def drain(self) -> None:
        """Wait until the home agent has everything that the frozen guest has sent."""
        self._held = True
        self._watch()
        self._take_all()
        if self._link is not None and not self.closed:
            await self._link.request(Kind.STOP)

    def take_back(self, guests: int) -> list[bytes]:
        """Remove and return the frozen guest's unread messages, for the next cell or :meth:`put_back`.

        ``guests`` is a duplicate of the guest's socket, or -1 if it has none.
        """
        unread = []
        if guests >= 0:
            with socket.socket(fileno=guests) as s:
                try:
                    while (data := s.recv(MESSAGE, socket.MSG_DONTWAIT)) or not _is_at_end(s):
                        unread.append(data)
                except OSError as e:
                    if e.errno not in (errno.EAGAIN, *_GONE):
                        raise
        if not self.closed:
            self._loop.remove_writer(self.end)
        self._allowance.owe(sum(map(len, unread)))
        unread += self._out
        self._out.clear()
        return unread

    def put_back(self, unread: Iterable[bytes]) -> None:
        """Queue messages from :meth:`take_back` ahead of all others."""
        self._out.extendleft(reversed(list(unread)))
        self._flush()

    async def finish(self) -> None:
        """Wait until the home agent has everything that the guest has sent, after its exit or its close."""
        self._take_all()
        if self._link is not None and self._link.open:
            try:
                await self._link.request(Kind.FIN)
            except ConnectionError:
                if not self._over:  # else the other end's BROKEN has come first
                    raise

    @property
    def is_unconfirmed(self) -> bool:
        """Whether data that was sent may still be on its way."""
        return self._sent > 0 and not self._over and self._link is not None and self._link.open

    async def finished(self) -> None:
        """Wait until the service has everything that the exited guest has sent."""
        if self._out and not self.closed:
            f = self._loop.create_future()
            self._flushed.append(f)
            await f

    @property
    def is_over(self) -> bool:
        """Whether the connection is closed here and at the other end."""
        return self.closed and self._link is None

    def refuse_input(self) -> None:
        """Make the further writes of the other end's peer fail with EPIPE. Ours gets the earlier ones, and then EOF."""
        if not self.closed:
            self._send_shutdown()

    def hang_up(self) -> None:
        """End the connection here and at the other end."""
        self._end_all()

    def break_off(self) -> None:
        """Abort a connection whose two peers no longer agree on its state. The other end notices when it is next attached."""
        if not self.is_log:
            with contextlib.suppress(OSError):
                self.end.shutdown(socket.SHUT_RDWR)  # others may hold it, too
        self.close()
        self._on_closed()

    def close(self) -> None:
        """Close everything; idempotent."""
        self._close_end()
        self.detach()

    def _close_end(self) -> None:
        if not self.closed:
            if self._hangup is not None:
                self._hangup.close()
                self._hangup = None
            self._loop.remove_writer(self.end)
            self.closed = True
            self._watch()
            self.end.close()


def find(pids: Iterable[int], key: str) -> int:
    """Duplicate a descriptor of one of these processes whose link in /proc/PID/fd is ``key``; return -1 if there is none."""
    for pid, targets in procfs.targets(list(pids)).items():
        for fd in (fd for fd, target in targets.items() if target == key):
            try:
                copy = libc.pidfd_getfd(pid, fd)
            except OSError as e:
                if e.errno not in (errno.ESRCH, errno.EBADF):
                    raise
                continue
            if os.readlink(f"/proc/self/fd/{copy}") == key:  # a running process may have reused the number
                return copy
            os.close(copy)
    return -1
