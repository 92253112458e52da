"""Keeps the end of a pipe behind earlier signals while the guest runs at home, where it reads the real pipe.

Its signals still pass the deputy, so the reader of an interrupted pipeline would always see the end of file first. The agent therefore
holds a write end of its own. A pipe's writers share one open file description, whose last close inotify reports. The agent then has the
signals delivered, and closes its end.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from mig import losses
from mig.channels.base import reopen
from mig.kernel import inotify, process_scan, procfs
from mig.kernel.tracepoints import close_later
from mig.tasks import Tasks

_CHECK_S = 5.0
"""Seconds between two checks that a writer exists, in case its close was not reported."""

_Writer = tuple[int, int]
"""A PID and its descriptor."""


class EofGates:
    """The gates of one guest's input pipes."""

    def __init__(self) -> None:
        self.deliver_signals: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        """Returns when the signals that were sent so far have reached the guest."""
        self._tasks = Tasks()
        self._gates: dict[int, asyncio.Future[None]] = {}

    def guard(self, pipes: Mapping[int, int]) -> None:
        """Guard exactly these pipes. ``pipes`` has a descriptor of each, by external ID."""
        for number in self._gates.keys() - pipes.keys():
            self._gates.pop(number).cancel()
        for number in pipes.keys() - self._gates.keys():
            place = os.open(f"/proc/self/fd/{pipes[number]}", os.O_PATH | os.O_CLOEXEC)  # it is no reader, and so delays no SIGPIPE
            self._gates[number] = self._tasks.spawn(self._guard(place))
            self._gates[number].add_done_callback(partial(_close, place))

    async def _guard(self, place: int) -> None:
        loop, target, is_closed = asyncio.get_running_loop(), os.readlink(f"/proc/self/fd/{place}"), asyncio.Event()
        with contextlib.ExitStack() as stack:
            try:
                watcher = inotify.Watcher()
                stack.callback(close_later, [watcher.fd])
                watcher.add(f"/proc/self/fd/{place}", inotify.IN_CLOSE_WRITE)  # first: a writer that is found later has not closed yet
                if (writer := await asyncio.to_thread(_find_writer, target)) is None:
                    return
                stack.callback(os.close, reopen(place, os.O_WRONLY))
            except OSError as e:
                losses.warn_of_shortage("the end of its input may have overtaken a signal", e)
                return
            loop.add_reader(watcher.fd, is_closed.set)
            try:
                while writer is not None and not is_closed.is_set():
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(_CHECK_S):
                            await is_closed.wait()
                    if not is_closed.is_set() and not _writes(writer, target):
                        writer = await asyncio.to_thread(_find_writer, target)
            finally:
                loop.remove_reader(watcher.fd)
            await self.deliver_signals()


def _close(fd: int, _: object) -> None:
    os.close(fd)


def _find_writer(target: str) -> _Writer | None:
    """Return one writer of a pipe. Return None if that is another guest, whose agent would take our end for an unexpected writer."""
    targets = procfs.targets(process_scan.pids({os.getpid()}))
    writers = [(pid, fd) for pid, its in targets.items() for fd, found in its.items() if found == target and _writes((pid, fd), target)]
    with contextlib.suppress(ProcessLookupError):
        if any(procfs.comm(pid) == "mig-agent" for pid, _ in writers):
            return None
    return min(writers, default=None)


def _writes(writer: _Writer, target: str) -> bool:
    with contextlib.suppress(OSError):
        link = f"/proc/{procfs.live_thread(writer[0])}/fd/{writer[1]}"
        return os.readlink(link) == target and bool(os.lstat(link).st_mode & stat.S_IWUSR)
    return False
