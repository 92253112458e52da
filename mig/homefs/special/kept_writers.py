"""Keep a moved guest's old open file descriptions until it closes the file itself.

The copy opens its files anew. Closing the old description would report ``IN_CLOSE_WRITE``, which tells the watchers of a directory that
a file is complete. So duplicates are kept, and closed with the next writer of that file, whose close causes this event anyway.

A description with a lock is left to :mod:`mig.homefs.locks.handover`, because a duplicate would prolong the lock. Where a close cannot be
hidden, :mod:`.early_closes` warns.
"""

from __future__ import annotations

import contextlib
import os
import stat
import threading
from collections.abc import Callable, Container, Iterable
from functools import partial

from mig.homefs import latency
from mig.homefs.guest import Key
from mig.homefs.handles import OpenFile
from mig.homefs.special import early_closes
from mig.kernel import filelocks, inotify, libc, procfs
from mig.kernel.ready import readable

MAX_KEPT = 1024
"""The most descriptions of one guest, over all its moves."""


class KeptWriters:
    """The writable descriptions that one guest has had before its moves. Any thread may call the methods."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._lock = threading.RLock()
        self._kept: dict[Key, list[int]] = {}
        self._pending: dict[Key, list[int]] = {}  # of the move in progress, whose source still has them
        self._leaving: list[OpenFile] = []
        self._written: dict[Key, str] = {}  # the paths of the files that the source writes
        self._exposed: set[Key] = set()  # those with a description that is not kept
        self._is_restart = False
        self._count = 0
        self._watcher: inotify.Watcher | None = None
        self._watches: dict[Key, int] = {}

    def from_home(self, pids: Iterable[int], but: Container[Key]) -> None:
        """Begin a move of these frozen processes. The files ``but`` stay open in other processes."""
        with self._lock:
            self._drop_pending()
            for pid, targets in procfs.targets(pids).items():
                for fd in (fd for fd, target in targets.items() if target.startswith("/")):
                    with contextlib.suppress(OSError):  # it was killed
                        link = f"/proc/{procfs.live_thread(pid)}/fd/{fd}"
                        if os.lstat(link).st_mode & stat.S_IWUSR and (key := libc.identity(link)) not in but:
                            self._add(key, pid, fd, _named_file(pid, fd), partial(libc.pidfd_getfd, pid, fd))

    def from_mount(self, files: Iterable[OpenFile]) -> None:
        """Begin a move of the frozen guest that has these ``files``. It may go home, where only inotify tells of its closes."""
        with self._lock:
            self._drop_pending()
            new = (f for f in files if f.flags & os.O_ACCMODE and not (f.is_kept or f.is_lent or f.generated))
            for f, path in latency.apply(lambda f: _named_file(os.getpid(), f.fd), new):
                if self._add(f.key, os.getpid(), f.fd, path, f.duplicate):
                    f.is_kept = True
                    self._leaving.append(f)
            if kept := self._kept | self._pending:
                self._start_watcher()
            for key, watch in latency.apply(lambda key: self._watch(kept[key][0]), kept):
                if watch is None:  # nothing would tell when to close them
                    self._exposed.add(key)
                    self.release(key)
                else:
                    self._watches[key] = watch

    def _add(self, key: Key, pid: int, fd: int, path: str | None, duplicate: Callable[[], int]) -> bool:
        if path is None:
            return False
        self._written[key] = path
        with contextlib.suppress(OSError):  # we are out of descriptors
            if self._count < MAX_KEPT and filelocks.held(pid, fd).keys() <= {"POSIX"}:  # which belong to the process
                kept = duplicate()
                self._pending.setdefault(key, []).append(kept)
                self._count += 1
                return True
        self._exposed.add(key)
        return False

    def _start_watcher(self) -> None:
        if self._watcher is None:
            with contextlib.suppress(OSError, RuntimeError), contextlib.ExitStack() as stack:
                watcher = stack.enter_context(contextlib.closing(inotify.Watcher()))
                threading.Thread(target=self._follow, args=(watcher,), name="kept writers", daemon=True).start()
                self._watcher = watcher
                stack.pop_all()

    def _watch(self, fd: int) -> int | None:
        try:
            return None if self._watcher is None else self._watcher.add(f"/proc/self/fd/{fd}", inotify.IN_CLOSE_WRITE)
        except OSError:
            return None

    def _follow(self, watcher: inotify.Watcher) -> None:
        while True:
            readable(watcher.fd)
            closed = {event.watch for event in watcher.read()}
            with self._lock:
                keys = [key for key, watch in self._watches.items() if watch in closed or -1 in closed]
                unsure = [(self._kept | self._pending)[key][0] for key in keys if self._watches[key] not in closed]
                paths = [path for fd in unsure if (path := _named_file(os.getpid(), fd)) is not None]
                for key in keys:  # after an overflow all of them, or a finished program would stay busy until the guest's exit
                    self.release(key)
            early_closes.report(paths, "after a move", self._warn)

    def on_restart(self) -> None:
        """Note that the next arrival is a restart. Its undo has closed the files that the guest writes."""
        self._is_restart = True

    def commit_move(self, files: Iterable[OpenFile]) -> None:
        """Keep the descriptions of the move in progress, whose copy has opened these ``files``."""
        with self._lock:
            paths = {key: path for key, path in self._written.items() if key in self._exposed}
            for f in files:
                is_uncovered = f.key not in self._written and f.inherited < 0  # it was only mapped, or its old node has died
                is_exposed = f.is_restored and f.flags & os.O_ACCMODE and not f.generated and (self._is_restart or is_uncovered)
                if is_exposed and (path := _named_file(os.getpid(), f.fd)) is not None:
                    paths[f.key] = path
            occasion = "at its restart" if self._is_restart else "at a move"
            for key, fds in self._pending.items():
                self._kept.setdefault(key, []).extend(fds)
            self._pending, self._leaving, self._written, self._exposed, self._is_restart = {}, [], {}, set(), False
        early_closes.report(paths.values(), occasion, self._warn)

    def abort_move(self) -> None:
        """End a failed move. Its copy may have opened the files, and closes them when it is killed."""
        with self._lock:
            paths = list(self._written.values())
            self._drop_pending()
        early_closes.report(paths, "after a failed move", self._warn)

    def _drop_pending(self) -> None:
        """Leave the descriptions of the move in progress to its source, which goes on using them."""
        self._written, self._exposed = {}, set()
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
            self._drop_pending()
            for key in list(self._kept):
                self.release(key)

    def _close(self, fds: list[int]) -> None:
        self._count -= len(fds)
        for fd in fds:
            with contextlib.suppress(OSError):  # a network file system reports its write errors to the guest's own close
                os.close(fd)


def _named_file(pid: int, fd: int) -> str | None:
    """Return the path of a descriptor's regular file, unless that is unlinked."""
    with contextlib.suppress(OSError):
        st = os.stat(link := f"/proc/{procfs.live_thread(pid)}/fd/{fd}")
        if stat.S_ISREG(st.st_mode) and st.st_nlink > 0:
            return procfs.readlink(link)
    return None
