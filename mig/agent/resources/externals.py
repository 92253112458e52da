"""Home's ends of everything that the guest shares with the world at home: opened once, re-pointed at every move."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import logging
import os
import socket
from collections.abc import Callable, Collection
from functools import partial

from mig.agent.listener import KeeperListener
from mig.channels.desktop import RemoteClientFilter
from mig.channels.home_pipe import HomePipe, home_pipe
from mig.channels.home_terminal import HomeTerminal
from mig.channels.sockets import SocketEnd
from mig.errors import MoveFailed
from mig.inspect.outer_terminals import CONTROLLING
from mig.kernel import libc, procfs
from mig.model import FIRST_REMOTE_ID, External, ProcessFacts

log = logging.getLogger(__name__)


class DescriptorClosed(MoveFailed):
    """What was to be copied has been closed since it was seen: looking again helps."""


class Externals:
    """All proxied pipes, the terminals and connections to services of the process ``pid``.

    ``on_closed(holders)``: the guest has closed its last descriptor of an external; ``holders`` are the [pid, fd] pairs at home.
    ``on_foreground(bool)``: the process group of the deputy has got, or lost, the terminal.
    ``on_differs(external, at, text)``: after a :meth:`rewind` the guest's output is not what was delivered before, from ``at`` bytes after
    the mark on; called at most once for each external and rewind.
    """

    def __init__(
        self,
        pid: int,
        on_closed: Callable[[list[list[int]]], None],
        on_foreground: Callable[[bool], None],
        on_differs: Callable[[int, int, str], None] = lambda external, at, text: None,
    ) -> None:
        self.pid, self._on_closed, self._on_foreground, self._on_differs = pid, on_closed, on_foreground, on_differs
        self._ends: dict[int, HomePipe | HomeTerminal | SocketEnd] = {}
        self.on_refused: Callable[[str], object] = log.warning
        """Called with what its user is told when a connection to a service is ended for what was sent on it."""
        self._made = itertools.count(FIRST_REMOTE_ID)
        self.terminal: HomeTerminal | None = None
        """The controlling terminal among them."""
        self._files: dict[int, int] = {}  # index of a shared file -> our copy of its descriptor
        self._left_at: dict[int, int] = {}
        self._passed: dict[int, dict[int, int]] = {}  # by mark and connection to a service: how much had passed

    def open(self, facts: ProcessFacts) -> None:
        """Duplicate the descriptors, and close those of an earlier attempt.  Raises :class:`DescriptorClosed`, :class:`MoveFailed`."""
        self.close()
        try:
            for e in facts.externals:
                self._ends[e.id] = self._open(e)
            for i, f in enumerate(facts.shared_files):
                self._files[i] = libc.pidfd_getfd(f.pid, f.fd)
        except OSError as e:
            self.close()
            kind = DescriptorClosed if e.errno in _CLOSED else MoveFailed
            hint = "it may have closed it just now: try again"
            raise kind(f"a descriptor that it shares could not be copied: {e}", hint=hint) from e

    def _open(self, e: External) -> HomePipe | HomeTerminal | SocketEnd:
        if e.kind == "socket":
            return self._socket(e.id, socket.socket(fileno=_copy(e.holders, e.key)), e.holders)
        differs = partial(self._on_differs, e.id)
        if e.kind == "tty":
            # a process may hold no descriptor of its controlling terminal
            fd = _copy(e.holders) if e.holders else os.open(f"/dev/pts/{e.index}", os.O_RDWR | os.O_NOCTTY)
            try:
                if e.key != CONTROLLING:  # it has no foreground of the guest's
                    return HomeTerminal(fd, self.pid, on_lost=_lost, on_differs=differs)
                self.terminal = HomeTerminal(fd, self.pid, on_foreground=self._on_foreground, on_lost=_lost, on_differs=differs)
                return self.terminal
            finally:
                os.close(fd)
        return home_pipe(
            _copy(e.holders, e.key),
            e.dir,
            shared=e.shared,
            on_closed=lambda: self._on_closed(e.holders),
            on_lost=_lost,
            on_differs=differs,
        )

    def _socket(self, number: int, service: socket.socket, holders: list[list[int]]) -> SocketEnd:
        def closed() -> None:
            self._ends.pop(number, None)
            self._on_closed(holders)

        def refused(why: str) -> None:
            self.on_refused(f"its connection to {name} was ended: {why}; a program that needs this must not leave home (mosrun -h)")

        s, name = procfs.status(self.pid), _name(service)
        # Only a new connection can be parsed from its start.
        change = RemoteClientFilter(name) if not holders and service.type == socket.SOCK_STREAM else bytes
        sender = self.pid, s.uids[1], s.gids[1]
        return SocketEnd(service, sender=sender, change=change, on_closed=closed, on_lost=_lost, on_refused=refused)

    def adopt(self, service: socket.socket) -> tuple[int, SocketEnd]:
        """The guest has connected to a service, elsewhere: the number of this external, and its end to be attached."""
        number = next(self._made)
        end = self._ends[number] = self._socket(number, service, [])
        return number, end

    def numbers(self) -> dict[int, int]:
        """Our descriptors of pipes, which a cell at home takes copies of."""
        return {i: p.fd for i, p in self._ends.items() if isinstance(p, HomePipe) and p.fd >= 0}

    def files(self) -> dict[int, int]:
        """Our descriptors of the open files whose position the guest shares with processes at home, by index in its facts."""
        return dict(self._files)

    def attach(self, epoch: int, listener: KeeperListener, proxied: Collection[int]) -> None:
        """The guest runs in another cell: talk to its keeper, or stand back where the guest has the real descriptor."""
        for i, end in list(self._ends.items()):
            sock = listener.take(epoch, i)
            if i in proxied and sock is not None:
                end.attach(sock)
                continue
            end.detach()
            if sock is not None:
                sock.close()

    async def hold(self) -> None:
        """Pass no more input on; returns when all that was is with the keeper."""
        await asyncio.gather(*(end.hold() for end in list(self._ends.values())))

    def resume(self) -> None:
        """Input flows again to the same cell."""
        for end in list(self._ends.values()):
            end.resume()

    # -- from a checkpoint -----------------------------------------------------------------------------------------------------

    def mark(self, number: int) -> None:
        """The guest stands still, input is held, and all that it wrote has reached us: from now on it can be put back to this moment.

        ``number`` is larger than that of each mark before.
        """
        for end in self._marked():
            end.mark(number)
        self._passed[number] = {i: end.passed for i, end in self._ends.items() if isinstance(end, SocketEnd)}

    def forget(self, before: int) -> None:
        """Marks with smaller numbers are not needed any more; -1: none is, and nothing is remembered from now on."""
        for end in self._marked():
            end.forget(before)
        self._passed = {n: passed for n, passed in self._passed.items() if n >= before >= 0}

    def check(self, to: int) -> None:
        """Raises :class:`MoveFailed` when :meth:`rewind` could not go to this mark."""
        if to not in self._passed:
            raise MoveFailed(f"nothing is known of the guest's pipes and terminals since checkpoint {to}")
        if not all(end.has(to) for end in self._marked()):
            raise MoveFailed(f"the guest has read more since checkpoint {to} than could be kept")

    def rewind(self, to: int) -> None:
        """The guest's cell is gone for good, and the guest goes on elsewhere from this mark, which stays; later ones are void.

        The next :meth:`attach` brings its new cell.  There it gets the same input again, and what it repeats of its output goes nowhere.
        Raises :class:`MoveFailed` as :meth:`check` does, and then nothing has changed.
        """
        self.check(to)
        for end in self._marked():
            end.rewind(to)
        self._break_off(self._passed[to])
        self._passed = {n: passed for n, passed in self._passed.items() if n <= to}

    def _break_off(self, then: dict[int, int]) -> None:
        """The guest knows only the connections to services that it had ``then``, and nothing of what has passed since."""
        for i, end in list(self._ends.items()):
            if isinstance(end, SocketEnd):
                if end.passed == then.get(i):
                    end.detach()
                else:
                    end.break_off()
        for i in then.keys() - self._ends.keys():
            nobody, other = socket.socketpair()
            other.close()
            self._ends[i] = over = SocketEnd(nobody)
            over.close()

    def _marked(self) -> list[HomePipe | HomeTerminal]:
        return [end for end in self._ends.values() if not isinstance(end, SocketEnd)]

    def busy(self) -> list[int]:
        """Externals with bytes in our memory: the guest must not be given the real descriptor beside them."""
        return [i for i, end in self._ends.items() if isinstance(end, HomePipe) and not end.idle]

    async def finished(self) -> None:
        """The guest has ended: returns when its output has reached the descriptors at home."""
        await asyncio.gather(*(end.finished() for end in list(self._ends.values())))

    def record_offsets(self) -> None:
        """The guest stands still at home: where it is in files whose description it shares with processes that stay."""
        self._left_at = {i: os.lseek(fd, 0, os.SEEK_CUR) for i, fd in self._files.items()}

    def set_positions(self, positions: dict[int, int]) -> None:
        """Where the guest left off in those files, if an older version has given it a position of its own: home goes on from there, unless
        it is the only one that has gone on."""
        for i, at in positions.items():
            if i in self._files and at != (left_at := self._left_at.get(i)):
                with contextlib.suppress(OSError):
                    now = os.lseek(self._files[i], 0, os.SEEK_CUR)
                    os.lseek(self._files[i], at if now == left_at else max(at, now), os.SEEK_SET)

    def close(self) -> None:
        """Close everything; idempotent."""
        for end in list(self._ends.values()):
            end.close()
        for fd in self._files.values():
            os.close(fd)
        self._ends.clear()
        self.terminal = None
        self._files.clear()
        self._passed.clear()


_CLOSED = (errno.ESRCH, errno.EBADF)


def _copy(holders: list[list[int]], key: str = "") -> int:
    """A duplicate of what the first of the [pid, fd] pairs has that is still there: a short-lived child may have ended meanwhile.

    ``key``: what it must be, as in /proc/PID/fd.  Raises ``OSError``.
    """
    for pid, fd in holders:
        try:
            copy = libc.pidfd_getfd(pid, fd)
        except OSError as e:
            if e.errno not in _CLOSED:
                raise
            continue
        if not key or os.readlink(f"/proc/self/fd/{copy}") == key:
            return copy
        os.close(copy)  # the number has been used again
    raise OSError(errno.EBADF, f"{key or 'its terminal'} has been closed")


def _name(service: socket.socket) -> str:
    with contextlib.suppress(OSError):  # it has ended
        return os.fsdecode(service.getpeername()).replace("\0", "@") or "another program"
    return "another program"


def _lost(e: Exception) -> None:
    log.warning("a channel to the keeper is gone: %s", e)
