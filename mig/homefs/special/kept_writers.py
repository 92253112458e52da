"""Keep a moved guest's old open file descriptions until it closes the file itself.

The copy opens its files anew. Closing the old description would report ``IN_CLOSE_WRITE``, which tells the watchers of a directory that
a file is complete. So duplicates are kept, and closed with the next writer of that file, whose close causes this event anyway.

A description with a lock is left to :mod:`mig.homefs.locks.handover`, because a duplicate would prolong the lock.
"""

from __future__ import annotations

import contextlib
import os
import stat
import threading
from collections.abc import Callable, Container, Iterable
from functools import partial

from mig.homefs.guest import Key
from mig.homefs.handles import OpenFile
from mig.kernel import filelocks, inotify, libc, procfs
from mig.kernel.ready import readable

MAX_KEPT = 1024
"""The most descriptions of one guest, over all its moves."""


class KeptWriters:
    """The writable descriptions that one guest has had before its moves. Any thread may call the methods."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._kept: dict[Key, list[int]] = {}
        self._pending: dict[Key, list[int]] = {}  # of the move in progress, whose source still has them
        self._leaving: list[OpenFile] = []
        self._count = 0
        self._watcher: inotify.Watcher | None = None
        self._watches: dict[Key, int] = {}

    def from_home(self, pids: Iterable[int], but: Container[Key]) -> None:
        """Begin a move of these frozen processes. The files ``but`` stay open in other processes."""
        with self._lock:
            self.abort_move()
            for pid, targets in procfs.targets(pids).items():
                for fd in (fd for fd, target in targets.items() if target.startswith("/")):
                    with contextlib.suppress(OSError):  # it was killed, or we are out of descriptors
                        link = f"/proc/{procfs.live_thread(pid)}/fd/{fd}"
                        if os.lstat(link).st_mode & stat.S_IWUSR and libc.identity(link) not in but and _is_wanted(pid, fd):
                            self._add(libc.identity(link), partial(libc.pidfd_getfd, pid, fd))

    def from_mount(self, files: Iterable[OpenFile]) -> None:
        """Begin a move of the frozen guest that has these ``files``. It may go home, where only inotify tells of its closes."""
        with self._lock:
            self.abort_move()
            for f in files:
                with contextlib.suppress(OSError):
                    is_new = f.flags & os.O_ACCMODE and not (f.is_kept or f.is_lent or f.generated)
                    if is_new and _is_wanted(os.getpid(), f.fd) and self._add(f.key, f.duplicate):
                        f.is_kept = True
                        self._leaving.append(f)
            for key, fds in (self._kept | self._pending).items():
                try:
                    self._watches[key] = self._watch(fds[0])
                except (OSError, RuntimeError):  # nothing would tell when to close them
                    self.release(key)

    def _add(self, key: Key, duplicate: Callable[[], int]) -> bool:
        if self._count >= MAX_KEPT:
            return False
        fd = duplicate()
        self._pending.setdefault(key, []).append(fd)
        self._count += 1
        return True

    def _watch(self, fd: int) -> int:
        if self._watcher is None:
            with contextlib.ExitStack() as stack:
                watcher = stack.enter_context(contextlib.closing(inotify.Watcher()))
                threading.Thread(target=self._follow, args=(watcher,), name="kept writers", daemon=True).start()
                self._watcher = watcher
                stack.pop_all()
        return self._watcher.add(f"/proc/self/fd/{fd}", inotify.IN_CLOSE_WRITE)

    def _follow(self, watcher: inotify.Watcher) -> None:
        while True:
            readable(watcher.fd)
            closed = {event.watch for event in watcher.read()}
            with self._lock:
                for key in [key for key, watch in self._watches.items() if watch in closed]:
                    self.release(key)

    def commit_move(self) -> None:
        """Keep the descriptions of the move in progress."""
        with self._lock:
            for key, fds in self._pending.items():
                self._kept.setdefault(key, []).extend(fds)
            self._pending, self._leaving = {}, []

    def abort_move(self) -> None:
        """Leave the descriptions of the move in progress to its source, which goes on using them."""
        with self._lock:
            while self._leaving:
                self._leaving.pop().is_kept = False
            while self._pending:
                key, fds = self._pending.popitem()
                self._close(fds)
                if key not in self._kept:
                    self.release(key)

    def on_close(self, f: OpenFile) -> None:
        """Close the old descriptions of ``f`` before ``f`` itself, unless that is one of them."""
        if self._count and f.flags & os.O_ACCMODE and not f.is_kept:
            self.release(f.key)

    def release(self, key: Key) -> None:
        """Close the old descriptions of a file."""
        with self._lock:
            if (watch := self._watches.pop(key, None)) is not None and self._watcher is not None:
                inotify.remove_watch(self._watcher.fd, watch)
            self._close([*self._kept.pop(key, ()), *self._pending.pop(key, ())])

    def release_all(self) -> None:
        """Close all descriptions, because the guest has exited."""
        with self._lock:
            self.abort_move()
            for key in list(self._kept):
                self.release(key)

    def _close(self, fds: list[int]) -> None:
        self._count -= len(fds)
        for fd in fds:
            with contextlib.suppress(OSError):  # a network file system reports its write errors to the guest's own close
                os.close(fd)


def _is_wanted(pid: int, fd: int) -> bool:
    st = os.stat(f"/proc/{procfs.live_thread(pid)}/fd/{fd}")
    return stat.S_ISREG(st.st_mode) and st.st_nlink > 0 and not filelocks.held(pid, fd)
