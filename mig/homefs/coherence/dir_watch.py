"""Watch directories with inotify, and invalidate the entries and attributes that hosts have cached when home changes them.

Invalidations are sent at once, and *no reply goes out before the invalidations for earlier changes have arrived*.  A guest that gets a
lock, finds a flag file or opens a file therefore sees everything that home had done by then.

A request that has made or removed a name tells the guest only of that name, and of its directory's permissions.  Home's changes to either
cause events too.  So if there are none but the request's own, its reply need not wait for any (:meth:`DirectoryWatcher.postpone`).
"""

from __future__ import annotations

import logging
import os
import select
import threading
import time
from collections.abc import Callable, Collection, Iterable
from typing import Protocol

from mig.homefs import bind_mounts
from mig.homefs.coherence.file_watches import FileWatches, add_watch
from mig.homefs.guest import Key
from mig.kernel import inotify, openers

log = logging.getLogger(__name__)

MOUNT_TABLE = "/proc/self/mountinfo"
"""The mount table, which reports POLLPRI once to each open file after a mount or unmount."""
_ADDED = inotify.IN_CREATE | inotify.IN_MOVED_TO
_UNIQUE = inotify.NAMES | inotify.IN_MOVE_SELF | inotify.IN_OPEN | inotify.IN_IGNORED | inotify.IN_Q_OVERFLOW
"""The events that say more than that something has changed."""
_WRITES = inotify.IN_MODIFY | inotify.IN_CLOSE_WRITE
_OF_FILES = _WRITES | inotify.IN_ATTRIB
_MAX_POSTPONED = 64

NameChange = tuple[Key, int, bytes]
"""The directory, the mask and the name of the event that a request causes."""


class WatchedMount(Protocol):
    """A mount as the watcher sees it: it computes the invalidations for a change and sends them to its host."""

    def is_own_write(self, key: Key, name: bytes) -> bool: ...
    def stale(self, directory: Key, name: bytes, *, renamed: bool, added: bool) -> list[bytes]: ...
    def used(self, file: Key, *, is_watched: bool) -> list[bytes]: ...
    def moved(self, directory: Key) -> None: ...
    def all_stale(self) -> list[bytes]: ...
    def lost_events(self) -> list[bytes]: ...
    def send_invalidations(self, messages: Iterable[bytes]) -> None: ...


class DirectoryWatcher:
    """The inotify watcher of the directories of all mounts."""

    def __init__(self, mounts: Callable[[], Iterable[WatchedMount]]) -> None:
        self._mounts = mounts
        self._watches: dict[int, Key] = {}
        self._directories: dict[Key, int] = {}
        self._reliable: set[Key] = set()
        self._lock = threading.Lock()
        self._watcher: inotify.Watcher | None = None
        self.dirty = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        """An eventfd that is readable from before events are read until :meth:`mark_clean`."""
        self.uninstalled = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        """An eventfd to which a mount adds when a file of installed software has lost its name."""
        self._is_dirty = False
        self._postponed: list[inotify.Event] = []  # read, but not processed
        self.checked_at = 0.0
        """When events were last checked for (monotonic)."""
        self.was_irrelevant = False
        """Whether the last batch of events needed no invalidation."""
        self.batches = 0
        """The number of batches of events whose invalidations have been sent."""
        self._notifications = 0  # how often invalidations have been sent
        self._mount_table, self._ready = os.open(MOUNT_TABLE, os.O_RDONLY | os.O_CLOEXEC), select.poll()
        self._ready.register(self._mount_table, select.POLLPRI)
        self.mount_point_names = bind_mounts.mount_point_names(self._mount_table)
        """The last components of the paths of all mount points."""
        try:
            self._watcher = inotify.Watcher()
            self._ready.register(self._watcher.fd, select.POLLIN)
        except OSError as e:
            log.warning("without inotify, the guest's host caches no names and attributes, which is slow: %s", e)
        self.files = FileWatches(self._watcher)

    @property
    def fd(self) -> int:
        """A descriptor that is readable when :meth:`catch_up` has events to process; -1 without inotify."""
        return self._watcher.fd if self._watcher else -1

    def is_watched(self, directory: Key) -> bool:
        """Return whether the changes that this machine makes in ``directory`` are reported."""
        return self._directories.get(directory, -1) >= 0

    def reports_all(self, directory: Key) -> bool:
        """Return whether every change in ``directory`` is reported, which is true only on local file systems."""
        return directory in self._reliable

    def watch(self, directory: Key, fd: int, *, may_be_new: bool = False) -> bool:
        """Watch the directory open as ``fd``, before its attributes or an entry are sent to a host.  Returns whether the watch may be new.

        ``may_be_new``: no descriptor has kept its inode number, so a known watch may be that of a deleted directory.
        """
        if (directory in self._directories and not may_be_new) or self._watcher is None:
            return False
        with self._lock:
            try:
                watch = add_watch(self._watcher, f"/proc/self/fd/{fd}")
                if openers.filesystem(fd) in openers.OWN:
                    self._reliable.add(directory)
            except OSError as e:
                log.debug("%s is not watched: %s", directory, e)
                watch = -1
                self._reliable.discard(directory)
            self._directories[directory] = watch
            self._watches[watch] = directory
        return True

    def remove_all(self, but: Collection[Key]) -> None:
        """Stop watching all directories and files ``but`` these.  No host may have their entries, attributes or opens cached."""
        with self._lock:
            self.files.end_others(but)
            for watch in [watch for watch, directory in self._watches.items() if directory not in but]:
                del self._watches[watch]
                if watch >= 0 and self._watcher is not None:
                    inotify.remove_watch(self.fd, watch)
            self._directories = {directory: watch for directory, watch in self._directories.items() if directory in but}
            self._reliable &= self._directories.keys()

    def _ended(self, watch: int) -> None:
        """Forget the watch of a deleted directory, whose inode number may be reused."""
        directory = self._watches.pop(watch, None)
        if directory is not None and self._directories.get(directory) == watch:
            del self._directories[directory]
            self._reliable.discard(directory)

    def postpone(self, own: Collection[NameChange] = ()) -> bool:
        """Read the pending events, and return whether they are exactly ``own``, apart from changes to files that keep their names.

        The caller must call :meth:`catch_up` soon, because :attr:`fd` no longer shows them.
        """
        with self._lock:
            before = self._notifications
            if self._watcher is None or len(self._read(self._watcher)) > _MAX_POSTPONED or self._notifications != before:
                return False
            found = []
            for watch, mask, name in self._postponed:
                directory = self._watches.get(watch)
                if mask & ~_OF_FILES or (directory is not None and not name):
                    if directory not in self._reliable:
                        return False
                    found.append((directory, mask, name))
            return found == list(own)

    def catch_up(self) -> bool:
        """Process the events that are pending now, and return whether they needed no invalidation.  Waits for no acknowledgement.

        The queue need not be empty afterwards: a program at home may write faster than its events are processed.
        """
        before = self._notifications
        with self._lock:  # also waits for a thread that has read events and not sent their invalidations yet
            if self._watcher is not None and self._read(self._watcher):
                removed = self.files.removed
                self._process()
                if self.files.removed != removed and self._read(self._watcher):  # the end of a watch is an event too
                    self._process()
            return self._notifications == before

    def _read(self, watcher: inotify.Watcher) -> list[inotify.Event]:
        """Return all unprocessed events.  A mount or unmount, which inotify does not report, invalidates everything.  Needs the lock."""
        self.checked_at = time.monotonic()
        for fd, _ in self._ready.poll(0):
            if fd == self._mount_table:
                self.mount_point_names = bind_mounts.mount_point_names(self._mount_table)
                for mount in self._mounts():
                    mount.send_invalidations(mount.all_stale())
                self._notifications += 1
                continue
            if not self._is_dirty:
                self._is_dirty = True
                os.eventfd_write(self.dirty, 1)
            self._postponed += watcher.read()
        return self._postponed

    def _process(self) -> None:
        events, self._postponed, mounts = self._postponed, [], list(self._mounts())
        for mount, stale in zip(mounts, self._invalidations(mounts, events), strict=True):
            if stale:
                mount.send_invalidations(dict.fromkeys(stale))
                self._notifications += 1
        self.batches += 1

    def _invalidations(self, mounts: list[WatchedMount], events: list[inotify.Event]) -> list[list[bytes]]:
        """Return each mount's invalidations for ``events``.  They follow from the present state, so a repeated change adds none."""
        out: list[list[bytes]] = [[] for _ in mounts]
        seen = set()
        for event in events:
            watch, mask, name = event
            directory = self._watches.get(watch) if watch >= 0 else None
            if not mask & ~_WRITES and len(mounts) == 1:
                key = directory or self.files.without_opens(watch)
                if key is not None and mounts[0].is_own_write(key, name):
                    continue
            if not mask & _UNIQUE or mask == inotify.IN_OPEN:
                if (change := (watch, name, mask & _UNIQUE)) in seen:
                    continue
                seen.add(change)
            if directory is not None:
                if mask & inotify.IN_IGNORED:
                    self._ended(watch)
                    continue
                if mask & inotify.IN_MOVE_SELF:
                    for mount in mounts:
                        mount.moved(directory)
                    continue
                for mount, stale in zip(mounts, out, strict=True):
                    stale += mount.stale(directory, name, renamed=bool(mask & inotify.NAMES), added=bool(mask & _ADDED))
            elif mask & inotify.IN_Q_OVERFLOW:
                self.files.end_all()
                for mount, stale in zip(mounts, out, strict=True):
                    stale += mount.lost_events()
            elif (file := self.files.heard(event)) is not None:
                for mount, stale in zip(mounts, out, strict=True):
                    stale += mount.used(file, is_watched=not mask & (inotify.IN_OPEN | inotify.IN_IGNORED))
        self.was_irrelevant = not any(out)
        return out

    def mark_clean(self, batches: int) -> None:
        """Record that hosts have applied the invalidations of the first ``batches`` batches, and reset ``dirty`` if those are all."""
        with self._lock:
            if self._is_dirty and batches == self.batches and not self._postponed and self._watcher is not None:
                self._is_dirty = False
                os.eventfd_read(self.dirty)

    def close(self) -> None:
        """Stop watching all directories."""
        self.files.close()
        with self._lock:
            if self._watcher is not None:
                self._watcher.close()
                self._watcher = None
            if self._mount_table >= 0:
                os.close(self._mount_table)
                os.close(self.dirty)
                os.close(self.uninstalled)
                self._mount_table = -1
