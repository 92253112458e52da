"""The agent's end of the socket to the deputy: it receives the deputy's signals, sends it orders, and notices its death."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import itertools
import logging
import os
import signal
import socket
from collections import deque
from collections.abc import Callable

from mig import losses, timeouts
from mig.agent.exit_latch import ExitLatch
from mig.deputy import link, orphan, pending_signals
from mig.deputy.convert import Deputy
from mig.kernel import pidfd, portable, procfs, syscalls
from mig.kernel.ptrace import STOP_SIGNALS
from mig.kernel.ready import readable
from mig.kernel.seqpacket import skip_reset
from mig.messages.children import Origin
from mig.model import ProcessId

log = logging.getLogger(__name__)

PACKET = 8192


def signal_deputy(deputy: int, sig: int, origin: Origin | None) -> None:
    """Signal the deputy with this pidfd in the name of a process of its job. Raises ``ProcessLookupError``."""
    if origin is not None:
        s = link.Signal(sig, link.SI_QUEUE, origin.pid, origin.uid, origin.value or 0, link.RELAYED_KILL if origin.value is None else 0)
        with contextlib.suppress(BlockingIOError):  # its user has too many queued signals, which does not stop kill(2)
            portable.pidfd_send_signal(deputy, sig, pending_signals.pack(s))
            return
    portable.pidfd_send_signal(deputy, sig)


def as_sent(s: link.Signal, receiver: int) -> link.Signal:
    """Return a signal with its sender's user ID outside the user namespace of ``receiver``, and a relayed kill(2) with its own code."""
    try:
        s = dataclasses.replace(s, uid=procfs.outer_uid(receiver, s.uid))
        # Users can set the mark too, but only to name themselves.
        if (s.code, s.error) == (link.SI_QUEUE, link.RELAYED_KILL) and procfs.status(receiver).uids[0] == s.uid:
            s = dataclasses.replace(s, code=link.SI_USER)
    except ProcessLookupError:
        pass
    except OSError as e:  # the signal is still forwarded
        losses.warn_unhandled(e)
    return s


def checked(origin: Origin | None, uid: int) -> Origin | None:
    """Return the origin that a host has reported for a process of user ``uid``, who cannot name another user. None if it is malformed."""
    if origin is None or not (0 <= origin.pid < 1 << 31 and 0 <= origin.uid < 1 << 32 and 0 <= (origin.value or 0) < 1 << 64):
        return None
    return dataclasses.replace(origin, uid=uid or origin.uid)


class DeputyLink:
    """The link to one deputy. Calls ``on_signal`` for each signal to forward, and ``on_death`` once the deputy is gone."""

    def __init__(self, deputy: Deputy, on_signal: Callable[[link.Signal], None], on_death: Callable[[], None]) -> None:
        self.deputy = deputy
        self.on_signal, self.on_death = on_signal, on_death
        self.gone = asyncio.Event()
        self._forked: asyncio.Future[int] | None = None
        self._stop_signal = 0
        """The signal of the stop that the deputy shares with its process, until the deputy is continued."""
        self._has_sigstop = False
        """Whether that stop is a SIGSTOP for the deputy, which :meth:`poll_sigstop` has found."""
        self._has_resumed = False
        self._is_stop_ordered = False
        """Whether a stop of the deputy may be our doing. Each reported SIGCONT has ended or cancelled all earlier stop orders."""
        self._title = b"", b""
        self._numbers = itertools.count(1)
        self._reached: dict[int, asyncio.Future[socket.socket]] = {}
        self._signalfd = -1
        self._on_killed: Callable[[], None] | None = None
        self._unsent: deque[tuple[bytes, list[int]]] = deque()
        """Packets that wait for buffer space: the socket holds a few hundred, and a server has thousands of descriptors to close."""
        self._all_sent = asyncio.Event()
        self._all_sent.set()
        self._sock: socket.socket = deputy.sock
        self._sock.setblocking(False)
        self._loop = asyncio.get_running_loop()
        # EOF on the link does not signal the deputy's death, because its children may hold a copy; a pidfd does.
        self._pidfd = portable.pidfd_open(deputy.pid)
        self._leads = os.getsid(deputy.pid) == deputy.pid
        self._loop.add_reader(self._sock, self._readable)
        self._loop.add_reader(self._pidfd, self._ended)

    async def hold_exit(self, latch: ExitLatch) -> None:
        """Set ``latch``, and report the deputy's death in place of the pidfd. Raises ``OSError``."""
        if await latch.hold(lambda end: self._send(link.latch_packet(), end)):
            self._ended()
        else:
            latch.release()

    def watch_signals(self, epoll: int, signalfd: int, key: int, on_killed: Callable[[], None]) -> None:
        """Have the deputy add ``signalfd`` to ``epoll``, and take ownership of the former. Raises ``OSError``.

        ``on_killed`` is called if the deputy dies without our order, because :meth:`close` then removes that event from ``epoll``.
        """
        self._on_killed = on_killed
        if self.is_watched:
            os.close(self._signalfd)
        self._signalfd = signalfd
        self._send(link.watch_packet(key), epoll, signalfd)

    @property
    def is_watched(self) -> bool:
        return self._signalfd >= 0

    @property
    def is_closed(self) -> bool:
        return self._sock.fileno() < 0

    def _readable(self) -> None:
        while True:
            try:
                b, fds, _, _ = skip_reset(lambda: socket.recv_fds(self._sock, PACKET, 1))
            except BlockingIOError:
                return
            except OSError:
                b = b""
            if not b:
                self._loop.remove_reader(self._sock)
                return
            packet = link.unpack(b)
            if isinstance(packet, link.Signal):
                self._signalled(packet)
            elif isinstance(packet, link.Reached):
                self._answer(packet, fds)
            elif isinstance(packet, link.Forked) and self._forked is not None and not self._forked.done():
                self._forked.set_result(packet.pid)

    def _signalled(self, s: link.Signal) -> None:
        if s.sig == signal.SIGCONT:
            self._is_stop_ordered = False
            self._send(link.continued_packet())
            if self._has_resumed and s.code == link.SI_TKILL and s.pid in (os.getpid(), 0):  # 0: the deputy is in another PID namespace
                if self._stop_signal:  # the guest has stopped again, and the deputy has ignored that order
                    self.stop(self._stop_signal)
                return
            self._stop_signal, self._has_sigstop = 0, False
        elif s.sig in STOP_SIGNALS and self._has_sigstop:  # the deputy runs, so this signal has discarded a pending SIGCONT
            self._stop_signal, self._has_sigstop = 0, False
            self.on_signal(as_sent(dataclasses.replace(s, sig=int(signal.SIGCONT)), self.deputy.pid))
        elif s.sig in STOP_SIGNALS and self._stop_signal:  # it may have discarded one that has ended or cancelled our order
            self.stop(self._stop_signal)
        if link.should_forward(s, leads=self._leads):
            self.on_signal(as_sent(s, self.deputy.pid))

    def _answer(self, m: link.Reached, fds: list[int]) -> None:
        made = [socket.socket(fileno=fd) for fd in fds]
        asked = self._reached.get(m.which)
        if asked is None or asked.done():  # the request has timed out
            for s in made:
                s.close()
        elif made:
            asked.set_result(made[0])
        else:
            asked.set_exception(OSError(m.error, os.strerror(m.error)))

    def _ended(self) -> None:
        if self._forked is not None:
            self._readable()
            self._loop.remove_reader(self._pidfd)
            if not self._forked.done():
                self._forked.set_result(-errno.ESRCH)
            return
        if not self.gone.is_set():
            self.gone.set()
            self._loop.remove_reader(self._pidfd)
            self._loop.remove_reader(self._sock)
            if self._on_killed is not None:
                self._on_killed()
            self.on_death()

    def _send(self, packet: bytes, *fds: int) -> None:
        """Queue a packet, and after it one with a duplicate of each descriptor."""
        with contextlib.ExitStack() as stack:
            copies = []
            for fd in fds:
                copies.append(os.dup(fd))
                stack.callback(os.close, copies[-1])
            stack.pop_all()
        self._unsent.extend([(packet, []), *((b"-", [fd]) for fd in copies)])
        if self._all_sent.is_set():
            self._flush()

    def _flush(self) -> None:
        try:
            while self._unsent:
                packet, fds = self._unsent[0]
                socket.send_fds(self._sock, [packet], fds)  # atomic: a packet
                self._drop_unsent(1)
        except BlockingIOError:
            self._all_sent.clear()
            self._loop.add_writer(self._sock, self._flush)
            return
        except OSError as e:
            log.info("the deputy %d does not answer: %s", self.deputy.pid, e)
            self._drop_unsent(len(self._unsent))
        if not self._all_sent.is_set():
            self._loop.remove_writer(self._sock)
            self._all_sent.set()

    def _drop_unsent(self, count: int) -> None:
        for _ in range(count):
            for fd in self._unsent.popleft()[1]:
                os.close(fd)

    def end(self, status: int) -> None:
        """Make the deputy exit with this wait status."""
        self._on_killed = None
        self._send(link.exit_packet(status))

    async def hand_over(self, status: int) -> ProcessId:
        """Make the deputy exit with this wait status, and continue with the successor that it forks.  Raises ``OSError``."""
        owner, since = procfs.status(self.deputy.pid), procfs.stat(self.deputy.pid).start
        self._forked = self._loop.create_future()
        self._send(link.hand_over_packet(status))
        try:
            if (pid := await self._forked) < 0:
                raise OSError(-pid, f"its deputy cannot fork: {os.strerror(-pid)}")
            fd = portable.pidfd_open(pid)
            try:  # the deputy's user can make it name any process
                who, now = pidfd.identity(pid), procfs.status(pid)
                if (now.uids, now.gids) != (owner.uids, owner.gids) or who.start < since or not orphan.is_deputy(pid):
                    raise PermissionError(f"process {pid} is not its deputy's successor")
            except OSError:
                os.close(fd)
                raise
            self._loop.remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd, self.deputy = fd, dataclasses.replace(self.deputy, pid=pid)
            return who
        finally:
            self._forked = None
            if self._pidfd >= 0 and self._sock.fileno() >= 0:
                self._loop.add_reader(self._pidfd, self._ended)

    def stop(self, sig: int) -> None:
        """Make the deputy stop itself with ``sig``, as the guest has, unless a SIGCONT for the guest is already under way."""
        if not self._has_sigstop:
            self._stop_signal, self._is_stop_ordered = sig, True
            self._send(link.stop_packet(sig, unless_continued=True))

    def resume(self) -> None:
        """End a stop that the deputy shares with its guest, because that has continued without a SIGCONT through the deputy."""
        self.drain()
        if self._stop_signal:
            self.wake()

    def poll_sigstop(self) -> bool:
        """Return whether the deputy is stopped and its running process must follow. An outdated stop of ours is undone instead."""
        if procfs.state(self.deputy.pid) != "T":
            return False
        self.drain()
        if self._is_stop_ordered and not self._stop_signal:  # that stop has discarded our SIGCONT
            self.wake()
            return False
        if procfs.state(self.deputy.pid) != "T":  # after the drain, so that the SIGCONT which ends this stop is forwarded later
            return False
        self._stop_signal, self._has_sigstop = signal.SIGSTOP, True
        return True

    def may_be_stopped(self) -> bool:
        """Return whether the deputy is stopped, or may stop before it reads another order."""
        return self._is_stop_ordered or procfs.state(self.deputy.pid) == "T"

    def wake(self) -> None:
        """Send SIGCONT to the deputy's thread. Pending for the process, it would absorb one that the guest needs."""
        self._stop_signal, self._has_sigstop, self._has_resumed = 0, False, True
        if not readable(self._pidfd, seconds=0):  # else its PID may be another's
            syscalls.signal_thread(self.deputy.pid, signal.SIGCONT, self.deputy.pid)

    def close_descriptor(self, fd: int) -> None:
        """Make the deputy close a descriptor that the guest no longer holds."""
        self._send(link.close_packet(fd))

    def rename(self, name: bytes) -> None:
        """Give a child deputy the name and arguments in this :func:`mig.deputy.link.name_packet`."""
        self._send(link.rename_packet())
        self._send(name)

    def set_title(self, comm: bytes, args: bytes) -> None:
        """Give the deputy this name and these arguments, without an exec. It keeps its arguments if a seccomp filter might kill it."""
        if (comm, args) != self._title:
            self._title = comm, args
            with contextlib.suppress(ProcessLookupError):
                has_more = len(args) >= link.MAX_ARGS and b"\0".join(procfs.cmdline(self.deputy.pid)).startswith(args)
                self._send(link.title_packet(comm, b"" if has_more or procfs.has_own_filter(self.deputy.pid) else args))

    def join_group(self, pgid: int) -> None:
        """Move the deputy to a process group, or to a session of its own if ``pgid`` is negative."""
        self._send(link.group_packet(pgid))

    def cancel_death_signal(self) -> None:
        """Cancel the deputy's parent-death signal. Its seccomp filters must allow that call."""
        self._send(link.no_death_signal_packet())

    def kill(self, sig: int) -> None:
        """Send a signal to the deputy, if it still exists."""
        if not self.gone.is_set():
            with contextlib.suppress(ProcessLookupError):
                portable.pidfd_send_signal(self._pidfd, sig)

    def drain(self) -> None:
        """Handle the packets that have arrived, without waiting for the event loop."""
        self._readable()

    async def run_spawner(self, program: int, new_link: int) -> None:
        """Have the deputy fork and execute ``program`` with ``new_link`` as its standard input. Raises ``OSError`` and ``TimeoutError``."""
        while not self._all_sent.is_set():
            await asyncio.wait_for(self._all_sent.wait(), timeouts.DEPUTY())
        self._sock.send(link.spawn_packet())
        for fd in (program, new_link):
            socket.send_fds(self._sock, [b"-"], [fd])

    async def reach(self, to: int | bytes, kind: int) -> socket.socket:
        """Have the deputy connect a unix socket of type ``kind`` to an ``O_PATH`` descriptor or an abstract name, and return that
        socket.

        The service thus sees the guest's PID and credentials at home. Raises ``TimeoutError`` and ``OSError``: ``BlockingIOError`` if
        the service's backlog is full.
        """
        number = next(self._numbers)
        answer: asyncio.Future[socket.socket] = self._loop.create_future()
        self._reached[number] = answer
        try:
            while not self._all_sent.is_set():
                await asyncio.wait_for(self._all_sent.wait(), timeouts.DEPUTY_REACHES())
            if isinstance(to, bytes):
                self._sock.send(link.abstract_packet(kind, number, to))
            else:
                self._sock.send(link.connect_packet(kind, number))
                socket.send_fds(self._sock, [b"U"], [to])
            return await asyncio.wait_for(answer, timeouts.DEPUTY_REACHES())
        finally:
            del self._reached[number]

    def reap(self) -> None:
        """Make the deputy reap the memory holder, a child that exits without raising SIGCHLD."""
        self._send(link.reap_packet())

    def close(self) -> None:
        """Close the link without ending the deputy."""
        for f in (self._sock.fileno(), self._pidfd):
            if f >= 0:
                self._loop.remove_reader(f)
                self._loop.remove_writer(f)
        self._all_sent.set()
        self._drop_unsent(len(self._unsent))
        self._sock.close()
        os.close(self._pidfd)
        if self.is_watched:
            os.close(self._signalfd)
            self._signalfd = -1
