"""Home's ends of the named pipes (FIFOs) that the guest has open while it is away.

Unread data travels with the guest. Home's FIFO would keep the same bytes, and the guest would read them twice when it comes home, so
they are removed. If a program at home opens such a pipe, the guest is brought home; what that program writes until then is queued
behind the bytes that the guest brings back.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

from mig import losses
from mig.kernel import as_owner, inotify, openers
from mig.kernel.ready import readable
from mig.tasks import Tasks


@dataclass
class _Pipe:
    fd: int
    travels: int = 0
    """How many bytes at the head of the FIFO travel with the guest in the move in progress."""
    later: bytes = b""
    """Data written by others, set aside while the guest is restored at home."""


class NamedPipes:
    """The FIFOs held open for one guest; none while it is at home."""

    def __init__(self, on_open: Callable[[str], None] = lambda path: None, owner: Callable[[], as_owner.Owner] = lambda: None) -> None:
        """``on_open`` is called with the path of a pipe that a program at home has opened while the guest is away."""
        self._on_open, self._owner = on_open, owner
        self._watcher: inotify.Watcher | None = None
        self._watched: dict[int, int] = {}  # our descriptor, by inotify watch
        self._held: dict[tuple[int, int], _Pipe] = {}
        self._leaves = self._comes_home = False
        self._originals: set[int] = set()
        self._tasks = Tasks()

    async def leave(self, pids: Iterable[int]) -> None:
        """Open the FIFOs of these frozen processes, which are about to leave home. A coroutine, so that it overlaps with other waits."""
        self.close()
        self._leaves, self._originals = True, set(pids)
        for pid in self._originals:
            for fd, st in named(pid):
                if (st.st_dev, st.st_ino) not in self._held:
                    copy = as_owner.if_denied(self._owner(), os.open, f"/proc/{pid}/fd/{fd}", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
                    self._held[st.st_dev, st.st_ino] = _Pipe(copy)

    def take(self, unread: Mapping[int, int]) -> None:
        """Record how many unread bytes of each FIFO are in the guest's images (:func:`mig.criu.pipe_data.unread`)."""
        for (_, inode), p in self._held.items():
            p.travels = unread.get(inode & 0xFFFFFFFF, 0)

    def make_room(self, unread: Mapping[int, int]) -> None:
        """Empty the FIFOs before a restore at home, because the ``unread`` data that the guest brings must come first."""
        self._comes_home = True
        self.take(unread)
        for p in self._held.values():
            p.later = _take(p.fd)

    def settle(self, *, arrived: bool) -> None:
        """After a move, remove the bytes that the guest now has elsewhere, and write back the data that was set aside."""
        requeued = []
        for p in self._held.values():
            if arrived != self._comes_home:  # the guest has it elsewhere
                left = _take(p.fd, p.travels)
                if self._comes_home and len(left) < p.travels:
                    p.later += left  # the move was aborted before the copy had written its data
                elif len(left) < p.travels:
                    losses.report(f"another program has also read the data that it took along in its named pipe {_path(p.fd)}")
            p.travels = 0
            if p.later:
                self._tasks.spawn(_put(os.dup(p.fd), p.later))
                p.later = b""
                requeued.append(_path(p.fd))
        if self._comes_home if arrived else self._leaves:
            self.close()
        elif self._held:
            self._watch()
            for path in {*requeued, *self.unread()}:  # written during the move
                self._on_open(path)
            if self._leaves:
                self._tasks.spawn(self._report_holders())
        self._leaves = self._comes_home = False

    async def _report_holders(self) -> None:
        """Report the opens between the move's last search for holders and the start of the watch."""
        watcher, keys, ours = self._watcher, list(self._held), {os.getpid(), *self._originals}
        found = await asyncio.to_thread(openers.others, keys, ours, readers=keys, roots=ours)
        if found and watcher is self._watcher and not self._comes_home:
            self._on_open(_path(self._held[next(iter(found))].fd))

    def is_held(self, key: tuple[int, int]) -> bool:
        """Return whether the FIFO with this device and inode is held open."""
        return key in self._held

    def unread(self) -> list[str]:
        """Return the paths of the pipes in which data from programs at home waits for the guest."""
        return [_path(p.fd) for p in self._held.values() if readable(p.fd, seconds=0)]

    def _watch(self) -> None:
        """Start watching for opens. That must wait until the move is over, because CRIU opens the pipes too."""
        if self._watcher is not None:
            return
        self._watcher = inotify.Watcher()
        mask = inotify.IN_OPEN | inotify.IN_MODIFY  # a writer may have opened it during the move
        owner, add = self._owner(), self._watcher.add
        self._watched = {as_owner.if_denied(owner, add, f"/proc/self/fd/{p.fd}", mask): p.fd for p in self._held.values()}
        asyncio.get_running_loop().add_reader(self._watcher.fd, self._report_opens, self._watcher)

    def _report_opens(self, watcher: inotify.Watcher) -> None:
        for watch in {event.watch for event in watcher.read()} & self._watched.keys():
            if not self._comes_home:
                self._on_open(_path(self._watched[watch]))

    def close(self) -> None:
        """Close all FIFOs; idempotent."""
        if self._watcher is not None:
            asyncio.get_running_loop().remove_reader(self._watcher.fd)
            self._watcher.close()
            self._watcher = None
        for p in self._held.values():
            os.close(p.fd)
        self._held.clear()


def named(pid: int) -> Iterator[tuple[int, os.stat_result]]:
    """Yield each descriptor of ``pid`` that is a FIFO with a name, and its status."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for fd in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(FileNotFoundError):
                link = f"/proc/{pid}/fd/{fd}"
                if os.readlink(link).startswith("/") and stat.S_ISFIFO((st := os.stat(link)).st_mode) and st.st_nlink:
                    yield int(fd), st


def _path(fd: int) -> str:
    return os.readlink(f"/proc/self/fd/{fd}")


def _take(fd: int, n: int = 1 << 31) -> bytes:
    """Read up to ``n`` bytes without blocking."""
    out = bytearray()
    with contextlib.suppress(BlockingIOError):
        while len(out) < n:
            out += os.read(fd, min(n - len(out), 1 << 16))
    return bytes(out)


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
