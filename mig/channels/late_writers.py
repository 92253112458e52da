"""Detect that a process at home opens a guest's output pipe for writing through /proc, after the guest has left as its only writer.

Keeping the writes of every pipe atomic and ordered for that case would cost the relays 30 to 50% more CPU time.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import stat
from collections.abc import Callable, Collection, Iterable, Iterator

from mig.channels.records import interleaved
from mig.kernel import inotify, procfs
from mig.kernel.fanotify import OpenWatcher
from mig.kernel.tracepoints import close_later
from mig.os_errors import suppress_unless_shortage


class _AnyOpen:
    """Like :class:`OpenWatcher`, with inotify, which tells neither who opens nor for what. Each PID is 0."""

    def __init__(self, paths: Iterable[str]) -> None:
        self._watcher = inotify.Watcher()
        self.fd = self._watcher.fd
        try:
            for path in paths:
                self._watcher.add(path, inotify.IN_OPEN)
        except OSError:
            self.close()
            raise

    def read(self) -> Iterator[tuple[int, int]]:
        return ((0, event.mask) for event in self._watcher.read())

    def close(self) -> None:
        close_later([self.fd])


def _watcher(paths: list[str]) -> OpenWatcher | _AnyOpen:
    try:
        return OpenWatcher(paths)
    except OSError:  # before Linux 6.8, or at fs.fanotify.max_user_groups
        return _AnyOpen(paths)


def _is_in_cell(pid: int) -> bool:
    with contextlib.suppress(OSError):  # it has exited, or is unknown
        return len(procfs.status(pid).nspid) > 1
    return False


class LateWriters:
    """Calls ``warn(text)`` for the first such process, or if none could be detected."""

    def __init__(self, warn: Callable[[str], object]) -> None:
        self._warn = warn
        self._watcher: OpenWatcher | _AnyOpen | None = None
        self._targets: set[str] = set()
        self._openers: set[int] = set()
        self._deferred: list[tuple[int, int]] = []

    def watch(self, fds: Collection[int]) -> None:
        """Watch exactly these pipes, and resume. A change of the set discards the events since :meth:`pause`."""
        if (targets := {os.readlink(f"/proc/self/fd/{fd}") for fd in fds}) != self._targets:
            self.close()
            self._targets = targets
            try:
                self._watcher = _watcher([f"/proc/self/fd/{fd}" for fd in fds]) if fds else None
            except OSError as e:
                self._warn(interleaved(f"home cannot watch who opens that pipe ({e})"))
        self.resume()

    def pause(self) -> None:
        """Put the events off, because the guest may be coming home, where it opens the pipes itself."""
        if self._watcher is not None:
            asyncio.get_running_loop().add_reader(self._watcher.fd, self._defer)

    def _defer(self) -> None:
        """Keep the events, except those of a restore in a cell. After a rollback nothing tells who those processes were."""
        assert self._watcher is not None
        self._deferred += [(pid, mask) for pid, mask in self._watcher.read() if not _is_in_cell(pid)]

    def resume(self) -> None:
        """Undo :meth:`pause`."""
        if self._watcher is not None:
            asyncio.get_running_loop().add_reader(self._watcher.fd, self.check)
            if self._deferred:
                self.check()

    def check(self) -> None:
        """Handle the queued events. Only that of a close tells whether the pipe was open for writing."""
        events, self._deferred = self._deferred, []
        for pid, mask in (*events, *self._watcher.read()) if self._watcher is not None else ():
            if mask & inotify.IN_OPEN and pid != os.getpid():
                self._openers.add(pid)
            if pid in self._openers and (not pid or mask & inotify.IN_CLOSE_WRITE or self._writes(pid)):
                self.close()
                self._warn(interleaved(f"{f'process {pid}' if pid else 'a process'} has opened that pipe after the move"))
                return

    def _writes(self, pid: int) -> bool:
        try:
            with suppress_unless_shortage(), os.scandir(f"/proc/{procfs.live_thread(pid)}/fd") as links:  # after an exit, a close follows
                for link in links:
                    with suppress_unless_shortage():
                        if os.readlink(link) in self._targets and os.lstat(link).st_mode & stat.S_IWUSR:
                            return True
        except OSError:
            return True  # it may
        return False

    def close(self) -> None:
        """Stop watching; idempotent."""
        if self._watcher is not None:
            asyncio.get_running_loop().remove_reader(self._watcher.fd)
            self._watcher.close()
        self._watcher, self._targets, self._openers, self._deferred = None, set(), set(), []
