"""Detect other processes that may write to files that the guest has changed.

After a power failure any part of the guest's last writes may be missing, so neither timestamps nor checksums tell them from another's.
It must be known beforehand that nobody else had the file: a process that opens it for writing is blocked until that is recorded on disk.
One that already had it open is recorded when it writes, or when a scan finds its mapping.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import os
import re
import select
import threading
from collections.abc import Callable

from mig.homefs.undo.checksum import BLOCK
from mig.homefs.undo.records import OPEN_AT, SHARED_AT, Key
from mig.homefs.undo.writer.generation import Generation
from mig.homefs.undo.writer.sole_writer import SoleWriter
from mig.homefs.undo.writer.touched import File
from mig.kernel import libc, openers, procfs, syscalls

log = logging.getLogger(__name__)

_FAN_MODIFY, _FAN_MARK_FLUSH = 0x2, 0x80
_TOUCH = os.O_WRONLY | os.O_CREAT | os.O_NOCTTY | os.O_NONBLOCK
"""The flags with which touch(1) opens a file.  They allow no mapping."""
_BETWEEN_S = 0.1
"""Minimum seconds between scans of /proc."""
_MAPPING = re.compile(rb"^0*([0-9a-f]+)-0*([0-9a-f]+) .w.s \S+ \S+ (\d+) ", re.M)  # map_files has no leading zeros
_libc = ctypes.CDLL(None, use_errno=True)
_libc.fanotify_mark.argtypes = [ctypes.c_int, ctypes.c_uint, ctypes.c_uint64, ctypes.c_int, ctypes.c_char_p]


class SharedFlags:
    """The flags in an undo log's slots that tell of other writers.

    ``files`` returns the files of the current generation, and ``active`` that generation, or None if it was abandoned.
    """

    def __init__(self, files: Callable[[], dict[Key, File]], active: Callable[[], Generation | None]) -> None:
        self._files, self._active = files, active
        self._watch: WriterWatch | None = None
        self.sole_writer = SoleWriter()

    def begin_generation(self) -> None:
        """Start watching, or forget the files of the previous generation."""
        if self._watch is not None:
            self._watch.forget()
            self.sole_writer.forget()
            return
        try:
            self._watch = WriterWatch(self._set, self._flag, self._set_all)
        except (OSError, RuntimeError) as e:
            log.warning("other writers of the guest's files cannot be watched, so recovery after a power failure may fail: %s", e)

    def close(self) -> None:
        """Stop watching.  Idempotent."""
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()
        self.sole_writer.close()

    def watch(self, file: File, fd: int, *, shared: bool) -> None:
        """Watch a file, or else flag it at once.  ``shared``: another process may already have it open."""
        if self._watch is not None and not file.contents.remote:
            with contextlib.suppress(OSError):  # this file system has no such events
                return self._watch.watch(fd, shared=shared)
        file.seen[SHARED_AT] = 1

    def before_write(self, key: Key, file: File, fd: int, *, shared: bool) -> None:
        """Update the watch before the guest writes.  ``shared``: another process may have the file open."""
        was, file.shared = file.shared, shared
        if self._watch is not None and not file.seen[SHARED_AT] and (shared or was or not file.new):
            try:
                self._watch.shared(key, fd, shared=shared)
                if not shared and file.found is not None and file.size > BLOCK:
                    self.sole_writer.watch(key, fd)
                was_open, file.seen[OPEN_AT] = file.seen[OPEN_AT], shared
                if shared and not was_open and (generation := self._active()) is not None:
                    generation.sync_seen()  # that process's write may reach the disk before the record of it
            except OSError:
                self._set(key)

    def _set_all(self) -> None:
        for key in self._files().copy():
            self._set(key)

    def _set(self, key: Key) -> None:
        self.sole_writer.exclude(key)
        self._flag(key)

    def _flag(self, key: Key) -> None:
        """Record on disk that another process may write to the file.  Must not take a lock that requests hold; see :class:`WriterWatch`."""
        if (file := self._files().get(key)) is not None and not file.seen[SHARED_AT] and (generation := self._active()) is not None:
            file.seen[SHARED_AT] = 1
            try:
                generation.sync_seen()
            except OSError as e:
                log.error("cannot record on disk that another process writes to a file of the guest: %s", e)


class WriterWatch:
    """A fanotify watcher for other writers.  Must be created with root's privileges; raises ``OSError`` and ``RuntimeError``.

    The callbacks run in a thread that every open of a watched file waits for, including the server's own.  They must take none
    of their locks.  ``lost`` is called for an event whose file is unknown, and ``touched`` instead of ``found`` for touch(1).
    """

    def __init__(self, found: Callable[[Key], None], touched: Callable[[Key], None], lost: Callable[[], None]) -> None:
        self._found, self._touched, self._lost, self._events = found, touched, lost, openers.Openers()
        self._end, self._over = os.eventfd(0, os.EFD_CLOEXEC), threading.Event()
        self._suspects: set[Key] = set()
        self._asked = threading.Event()
        try:
            threading.Thread(target=self._scan, name="mappers", daemon=True).start()
            self._thread = threading.Thread(target=self._listen, name="writers", daemon=True)
            self._thread.start()
        except RuntimeError:
            self._over.set()
            self._asked.set()
            self._events.close()
            os.close(self._end)
            raise

    def watch(self, fd: int, *, shared: bool) -> None:
        """Watch the file ``fd``.  ``shared``: another process may already have it open.  Raises ``OSError``."""
        self._mark(openers.FAN_MARK_ADD, openers.FAN_OPEN_PERM | (_FAN_MODIFY if shared else 0), fd)

    def shared(self, key: Key, fd: int, *, shared: bool) -> None:
        """Watch for writes and mappings only while the file is ``shared``, because each of the guest's own writes causes an event too."""
        self._mark(openers.FAN_MARK_ADD if shared else openers.FAN_MARK_REMOVE, _FAN_MODIFY, fd)
        if shared:
            self._suspects.add(key)
            self._asked.set()

    def forget(self) -> None:
        """Stop watching all files."""
        if _libc.fanotify_mark(self._events.fd, _FAN_MARK_FLUSH, 0, openers.AT_FDCWD, None) < 0:
            libc.oserror("fanotify_mark")

    def close(self) -> None:
        """Stop the threads and unblock all waiting opens."""
        self._over.set()
        self._asked.set()
        os.eventfd_write(self._end, 1)
        self._thread.join()
        os.close(self._end)

    def _mark(self, how: int, mask: int, fd: int) -> None:
        with syscalls.as_root():
            if _libc.fanotify_mark(self._events.fd, how, mask, openers.AT_FDCWD, b"/proc/self/fd/%d" % fd) < 0:
                libc.oserror("fanotify_mark")

    def _listen(self) -> None:
        poll, me = select.poll(), os.getpid()
        for fd in (self._end, self._events.fd):
            poll.register(fd, select.POLLIN)
        try:
            while self._end not in dict(poll.poll()):
                try:
                    events = self._events.read()
                except OSError as e:  # the kernel could not open the file for us, and has dropped the event
                    log.warning("an event about a file that the guest has changed is lost: %s", e)
                    self._lost()
                    continue
                for event in events:
                    if event.pid != me:
                        self._report(event)
                    self._events.allow(event.fd) if event.asks else os.close(event.fd)
        finally:
            self._events.close()

    def _report(self, event: openers.Event) -> None:
        flags = openers.open_flags(event.pid) if event.asks else set()
        if not flags or any(each & openers.WRITING for each in flags):
            st = os.fstat(event.fd)
            (self._touched if flags == {_TOUCH} else self._found)((st.st_dev, st.st_ino))

    def _scan(self) -> None:
        """Scan for mappings in a separate thread: reading a process's maps blocks during its page faults, which may wait for an open of
        ours.
        """
        while self._asked.wait() and not self._over.is_set():
            self._asked.clear()
            keys = {self._suspects.pop() for _ in range(len(self._suspects))}
            try:
                keys = _mapped(keys)
            except OSError as e:
                log.warning("the mappings of the guest's files are unknown, so all count as shared: %s", e)
            for key in keys:
                self._found(key)
            self._over.wait(_BETWEEN_S)


def _mapped(keys: set[Key]) -> set[Key]:
    """Return those of ``keys`` that some process has mapped shared and writable.  Raises ``OSError``."""
    found, inodes = set[Key](), {inode for _, inode in keys}
    for pid in (procfs.live_thread(int(name)) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(ProcessLookupError, FileNotFoundError, PermissionError), open(f"/proc/{pid}/maps", "rb") as maps:
            for start, end, inode in _MAPPING.findall(maps.read()):
                if int(inode) in inodes:
                    with contextlib.suppress(FileNotFoundError):  # unmapped meanwhile
                        found.add(libc.identity(f"/proc/{pid}/map_files/{start.decode()}-{end.decode()}"))
    return found & keys
