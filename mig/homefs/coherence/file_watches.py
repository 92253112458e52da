"""inotify watches on the regular files whose attributes or opens a host has cached.

A directory's watch reports only changes through its own names.  A file's watch also reports a new hard link, a change through any other
link, and the last close of a writer, which ends its mappings.  The end of a watch is an event too, and invalidates what it has covered.

Cached opens must also be revoked when a program at home opens the file, because a store into a mapping causes no event.  While the guest
has the file open, its lease reports writers instead, so that readers at home revoke nothing.  Many jobs read root's files and
installed software at once, so those keep a *probe*: a descriptor on which a momentary lease shows that the opener only reads.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass

from mig.homefs.guest import Key
from mig.kernel import inotify, syscalls

log = logging.getLogger(__name__)

MAX_PLAIN = 4096
"""Maximum number of watches that cover only attributes.  Beyond it the least recently used end, because all of root's share one limit."""
MAX_OPENS = 16384
"""Maximum number of watches that cover opens too."""
MAX_PROBES, MAX_READERS = 4096, 256
"""Maximum number of probes, and of the opens at home that one of them checks for a guest.  A revocation costs about as much."""
UNUSED_S = 10.0
"""Seconds after which a watch that covers only attributes ends, unless they were sent again."""
_ONE_LINK = inotify.IN_ATTRIB | inotify.IN_CLOSE_WRITE
_ANY_CHANGE = _ONE_LINK | inotify.IN_MODIFY | inotify.IN_MOVE_SELF  # a rename sets the ctime


@dataclass(slots=True)
class _Watch:
    number: int
    mask: int
    used: float  # monotonic
    wants_probe: bool = False


@dataclass(slots=True)
class _Probe:
    fd: int
    has_no_writer: Callable[[int], bool]
    readers: int = 0  # the opens that it has checked


class FileWatches:
    """The watches on single files in one inotify instance.  Thread-safe."""

    def __init__(self, watcher: inotify.Watcher | None) -> None:
        self._watcher = watcher
        self._files: dict[int, Key] = {}  # until the end of the watch has been read
        self._plain: dict[Key, _Watch] = {}  # least recently used first
        self._opens: dict[Key, _Watch] = {}
        self._probes: dict[Key, _Probe] = {}
        self._max_probes = min(MAX_PROBES, os.sysconf("SC_OPEN_MAX") // 8)
        self.removed = 0
        """The number of watches that were removed so far."""
        self._timer: threading.Timer | None = None
        self._lock = threading.Lock()

    def is_watched(self, file: Key) -> bool:
        """Return whether changes of ``file`` are reported."""
        return file in self._plain or file in self._opens

    def without_opens(self, watch: int) -> Key | None:
        """Return the file of ``watch`` if that covers only its attributes."""
        return file if (file := self._files.get(watch)) in self._plain else None

    def watch(self, file: Key, fd: int, links: int) -> None:
        """Try to watch the file ``fd``, which has ``links`` names, before its attributes are sent."""
        mask = _ANY_CHANGE if links > 1 else _ONE_LINK
        with self._lock:
            if file in self._opens:
                return
            watch = self._plain.get(file)
            if (watch is None or mask & ~watch.mask) and (watch := self._add(file, f"/proc/self/fd/{fd}", mask)) is None:
                return self._end(file)
            self._plain.pop(file, None)
            self._plain[file], watch.used = watch, max(watch.used, time.monotonic())
            if len(self._plain) > MAX_PLAIN:
                for old in list(itertools.islice(self._plain, MAX_PLAIN // 4)):
                    self._end(old)
            if self._timer is None:
                self._expire_later()

    def keep(self, file: Key, until: float) -> None:
        """Count the watch of ``file`` as used up to the monotonic time ``until``."""
        if (watch := self._plain.get(file)) is not None:
            watch.used = until

    def watch_opens(self, file: Key, fd: int, *, wants_probe: bool) -> bool:
        """Report the opens of a file that the guest has open under a lease, from its last close on.  Returns False if that fails."""
        with self._lock:
            if file not in self._opens and len(self._opens) < MAX_OPENS and (watch := self._add(file, f"/proc/self/fd/{fd}", _ANY_CHANGE)):
                self._opens[file], watch.wants_probe = watch, wants_probe
                self._plain.pop(file, None)
            return file in self._opens

    def keep_probe(self, file: Key, fd: int, has_no_writer: Callable[[int], bool]) -> bool:
        """Keep a duplicate of the read-only ``fd``, which is being closed, if its file needs a probe.  The caller must drop its lease."""
        watch = self._opens.get(file)
        if watch is None or not watch.wants_probe or file in self._probes or len(self._probes) >= self._max_probes:
            return False
        with self._lock, contextlib.suppress(OSError):  # no descriptor is left
            if file in self._opens and file not in self._probes:
                self._probes[file] = _Probe(os.dup(fd), has_no_writer)
        return True

    def renew_probes(self) -> None:
        """Let each probe check :data:`MAX_READERS` further opens, for a new guest."""
        with self._lock:
            for probe in self._probes.values():
                probe.readers = 0

    def close_probes(self, but: Collection[Key] = ()) -> None:
        """Close the probes of all files ``but`` these, because they keep their file systems busy."""
        with self._lock:
            for file in [file for file in self._probes if file not in but]:
                self._close_probe(file)

    def _close_probe(self, file: Key) -> None:
        if file in self._probes:
            os.close(self._probes.pop(file).fd)

    def _has_only_readers(self, file: Key) -> bool:
        """Return whether nobody has ``file`` open for writing.  A writer that has closed it again has caused another event."""
        with contextlib.suppress(OSError):
            if (probe := self._probes.get(file)) is not None and probe.readers < MAX_READERS and probe.has_no_writer(probe.fd):
                probe.readers += 1
                return True
        return False

    def report_opens(self, file: Key, path: str, *, on: bool) -> None:
        """Stop reporting opens before the guest's first open of ``file``, or start again before its last close."""
        if file in self._opens:
            with self._lock:
                if file in self._opens and (watch := self._add(file, path, _ANY_CHANGE | inotify.IN_OPEN * on)):
                    self._opens[file], watch.wants_probe = watch, self._opens[file].wants_probe
                else:
                    self._end(file)

    def has_no_lease(self, file: Key) -> None:
        """End the watch of ``file`` if it relies on a lease."""
        if (watch := self._opens.get(file)) is not None and not watch.mask & inotify.IN_OPEN:
            with self._lock:
                self._end(file)

    def heard(self, event: inotify.Event) -> Key | None:
        """Return the file of ``event``, or None if its watch is unknown or it is a reader's open.  Other opens end the watch."""
        with self._lock:
            if (file := self._files.get(event.watch)) is None or (event.mask == inotify.IN_OPEN and self._has_only_readers(file)):
                return None
            self._close_probe(file)
            if event.mask & (inotify.IN_OPEN | inotify.IN_IGNORED):
                if (watch := self._plain.get(file) or self._opens.get(file)) is not None and watch.number == event.watch:
                    self._end(file, is_gone=bool(event.mask & inotify.IN_IGNORED))
                if event.mask & inotify.IN_IGNORED:
                    del self._files[event.watch]
            return file

    def end_all(self) -> None:
        """End all watches, because the events that tell of their ends may have been lost."""
        with self._lock:
            for file in [*self._plain, *self._opens]:
                self._end(file)
            self._files.clear()

    def end_others(self, kept: Collection[Key]) -> None:
        """End the watches of all files that are not ``kept``."""
        with self._lock:
            for file in [file for file in (*self._plain, *self._opens) if file not in kept]:
                self._end(file)

    def close(self) -> None:
        """Stop using the inotify instance."""
        with self._lock:
            self._watcher = None
            if self._timer is not None:
                self._timer.cancel()

    def _add(self, file: Key, path: str, mask: int) -> _Watch | None:
        if self._watcher is None:
            return None
        try:
            number = add_watch(self._watcher, path, mask)
        except OSError as e:
            log.debug("%s is not watched: %s", file, e)
            return None
        self._files[number] = file
        return _Watch(number, mask, 0.0)

    def _end(self, file: Key, *, is_gone: bool = False) -> None:
        self._close_probe(file)
        watch = self._plain.pop(file, None) or self._opens.pop(file, None)
        if watch is not None and self._watcher is not None and not is_gone:
            inotify.remove_watch(self._watcher.fd, watch.number)
            self.removed += 1

    def _expire_later(self) -> None:
        timer = threading.Timer(UNUSED_S, self._expire)
        timer.daemon = True
        try:
            timer.start()
        except RuntimeError as e:  # no thread: the next watch tries again
            log.debug("unused watches are kept: %s", e)
        else:
            self._timer = timer

    def _expire(self) -> None:
        with self._lock:
            before, self._timer = time.monotonic() - UNUSED_S, None
            for file in [file for file, watch in self._plain.items() if watch.used <= before]:
                self._end(file)
            if self._plain and self._watcher is not None:
                self._expire_later()


def add_watch(watcher: inotify.Watcher, path: str, *mask: int) -> int:
    """Add a watch.  That needs read permission, which the guest may lack; root may lack it on NFS.  The guest never sees the events."""
    try:
        return watcher.add(path, *mask)
    except PermissionError:
        with syscalls.as_root():
            return watcher.add(path, *mask)
