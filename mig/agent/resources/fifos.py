"""Home's ends of the named pipes (FIFOs) that the guest has open while it is away.

Unread data travels with the guest. Home's FIFO would keep the same bytes, and the guest would read them twice when it comes home, so
they are removed. If a program at home opens such a pipe, the guest is brought home. That program may be writing throughout, so the bytes
that the guest brings back are put ahead of its data here; CRIU would append them.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from mig import losses
from mig.criu import pipe_data
from mig.kernel import as_owner, fifo, inotify, openers
from mig.kernel.ready import readable
from mig.tasks import Tasks


@dataclass
class _Pipe:
    fd: int
    awaits_writer: bool
    """``fd`` is only a reader, because the guest would take our close for the end of its input."""
    was_opened: bool = False
    """A program at home has opened it."""
    travels: int = 0
    """How many bytes at the head of the FIFO travel with the guest in the move in progress."""
    overflow: bytes = b""
    """Data that has not fitted behind those bytes."""


class NamedPipes:
    """The FIFOs held open for one guest; none while it is at home."""

    def __init__(self, on_open: Callable[[str], None] = lambda path: None, owner: Callable[[], as_owner.Owner] = lambda: None) -> None:
        """``on_open`` is called with the path of a pipe that a program at home has opened while the guest is away."""
        self._on_open, self._owner = on_open, owner
        self._watcher: inotify.Watcher | None = None
        self._watched: dict[int, _Pipe] = {}  # by inotify watch
        self._held: dict[fifo.Key, _Pipe] = {}
        self._leaves = self._comes_home = False
        self._originals: set[int] = set()
        self._tasks = Tasks()

    async def leave(self, pids: Iterable[int]) -> None:
        """Open the FIFOs of these frozen processes, which are about to leave home. A coroutine, so that it overlaps with other waits."""
        self.close()
        self._leaves, self._originals = True, set(pids)
        for key, (link, awaits) in fifo.survey(self._originals).items():
            self._held[key] = _Pipe(self._open(link, os.O_RDONLY if awaits else os.O_RDWR), awaits)

    def _open(self, link: str, mode: int) -> int:
        return as_owner.if_denied(self._owner(), os.open, link, mode | os.O_NONBLOCK | os.O_CLOEXEC)

    def _reopen(self, p: _Pipe, mode: int) -> None:
        old, p.fd = p.fd, self._open(_link(p.fd), mode)
        os.close(old)
        p.awaits_writer = mode == os.O_RDONLY

    def take(self, unread: Mapping[int, int]) -> None:
        """Record how many unread bytes of each FIFO are in the guest's images (:func:`mig.criu.pipe_data.unread`)."""
        for key, p in self._held.items():
            p.travels = unread.get(pipe_data.pipe_id(key), 0)

    def come_home(self, img: str, others: Mapping[fifo.Key, str]) -> None:
        """Before a restore at home, move the guest's unread data from the images ``img`` to the head of its FIFOs.

        ``others`` has links to those that the guest has made or first opened on a host. Raises ``OSError``.
        """
        self._comes_home, brought, filled = True, pipe_data.read(img), set[int]()
        if self._watcher is not None:
            self._report_opens(self._watcher)
            self._unwatch()
        for key in others.keys() - self._held.keys():
            if (saved := brought.get(pipe_data.pipe_id(key))) is not None:
                self._held[key] = _Pipe(self._open(others[key], os.O_RDONLY if saved.awaits_writer else os.O_RDWR), saved.awaits_writer)
        for key, p in self._held.items():
            if not os.fstat(p.fd).st_nlink:
                continue  # CRIU makes a new pipe for a deleted one, and fills that
            if (saved := brought.get(pipe_data.pipe_id(key))) is not None and not (saved.awaits_writer and self._await_writer(p)):
                self._fill(p, saved)
                filled.add(pipe_data.pipe_id(key))
        pipe_data.forget(img, filled)

    def _await_writer(self, p: _Pipe) -> bool:
        """Stop being a writer of the FIFO, unless a program at home has used it. Return whether none has."""
        if not (p.was_opened or p.awaits_writer):
            self._reopen(p, os.O_RDONLY)
            self._reopen(p, os.O_RDONLY)  # the first has seen us as a writer
        return not (p.was_opened or readable(p.fd, seconds=0))

    def _fill(self, p: _Pipe, saved: pipe_data.Pipe) -> None:
        if p.awaits_writer:
            self._reopen(p, os.O_RDWR)
        p.overflow, is_ordered = fifo.prepend(p.fd, saved.data, saved.size)
        p.travels = len(saved.data)
        if not is_ordered:
            losses.report(f"the data in its named pipe {_path(p.fd)} may be out of order, because a program at home wrote while it moved")

    def settle(self, *, arrived: bool) -> None:
        """After a move, remove the bytes that the guest now has elsewhere, and release the FIFOs if it is at home."""
        for p in self._held.values():
            if arrived != self._comes_home:  # the guest has it elsewhere
                if len(fifo.take(p.fd, p.travels)) < p.travels:
                    losses.report(f"another program has also read the data that it took along in its named pipe {_path(p.fd)}")
            elif arrived and p.awaits_writer and readable(p.fd, seconds=0):
                self._reopen(p, os.O_RDWR)  # a writer may have left before the restore, and our close then stands for its own
            if p.overflow:
                self._tasks.spawn(_put(os.dup(p.fd), p.overflow))
            p.travels, p.overflow = 0, b""
        if self._comes_home if arrived else self._leaves:
            self.close()
        elif self._held:
            self._watch()
            for p in self._held.values():
                if readable(p.fd, seconds=0):  # a program has used it during the move
                    self._on_open(_path(p.fd))
            if self._leaves:
                self._tasks.spawn(self._report_holders())
        self._leaves = self._comes_home = False

    async def _report_holders(self) -> None:
        """Report the opens between the move's last search for holders and the start of the watch."""
        watcher, keys, ours = self._watcher, list(self._held), {os.getpid(), *self._originals}
        found = None
        while found is None and watcher is self._watcher:
            try:
                found = await asyncio.to_thread(openers.others, keys, ours, readers=keys, roots=ours)
            except OSError:  # a shortage
                await asyncio.sleep(0.1)
        if found and watcher is self._watcher and not self._comes_home:
            self._on_open(_path(self._held[next(iter(found))].fd))

    def is_held(self, key: fifo.Key) -> bool:
        """Return whether the FIFO with this device and inode is held open."""
        return key in self._held

    def unread(self) -> list[str]:
        """Return the paths of the pipes in which data from programs at home waits for a guest that is away."""
        return [_path(p.fd) for p in self._held.values() if not self._comes_home and fifo.has_data(p.fd)]

    def _watch(self) -> None:
        """Start watching for opens. That must wait until the move is over, because CRIU opens the pipes too."""
        if self._watcher is not None:
            return
        self._watcher = inotify.Watcher()
        mask = inotify.IN_OPEN | inotify.IN_MODIFY  # a writer may have opened it during the move
        owner, add = self._owner(), self._watcher.add
        self._watched = {as_owner.if_denied(owner, add, _link(p.fd), mask): p for p in self._held.values()}
        asyncio.get_running_loop().add_reader(self._watcher.fd, self._report_opens, self._watcher)

    def _report_opens(self, watcher: inotify.Watcher) -> None:
        for watch in {event.watch for event in watcher.read()} & self._watched.keys():
            self._watched[watch].was_opened = True
            if not self._comes_home:
                self._on_open(_path(self._watched[watch].fd))

    def _unwatch(self) -> None:
        if self._watcher is not None:
            asyncio.get_running_loop().remove_reader(self._watcher.fd)
            self._watcher.close()
            self._watcher = None

    def close(self) -> None:
        """Close all FIFOs; idempotent."""
        self._unwatch()
        for p in self._held.values():
            os.close(p.fd)
        self._held.clear()


def _link(fd: int) -> str:
    return f"/proc/self/fd/{fd}"


def _path(fd: int) -> str:
    return os.readlink(_link(fd))


async def _put(fd: int, data: bytes) -> None:
    """Write all of ``data`` as buffer space allows, then close ``fd``."""
    loop = asyncio.get_running_loop()
    try:
        while data:
            try:
                data = data[os.write(fd, data) :]
            except BlockingIOError:
                room = asyncio.Event()
                loop.add_writer(fd, room.set)
                await room.wait()
                loop.remove_writer(fd)
    finally:
        loop.remove_writer(fd)
        os.close(fd)
