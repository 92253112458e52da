"""Cache coherence for file contents: track which processes at home use the files that the guest has open.

The host may cache a file as long as nobody at home can change it.  Home's kernel guarantees that: a conflicting open(2) blocks until the
host has invalidated its cache (:data:`Revoke`).  The file is then shared, and the host revalidates before each read until the guest is
its only user again.

While the guest only reads a file, a read lease reports writers.  While it writes, readers at home matter too, because they would miss
its dirty mapped pages; fanotify permission events report both.  A lease makes a writer's open(O_NONBLOCK) fail, so data files also get
permission events, which come first.  System programs and libraries, which are often opened and rarely rewritten, get only the lease.

A writer is counted in its inode before its permission event, and no lease is granted from then on.  So it never meets a lease that begins
after the mark and ends before it, provided that its event waits for the lock under which leases are taken.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
import time
from collections.abc import Callable, Collection
from functools import partial

from mig.homefs import threads
from mig.homefs.coherence import installed
from mig.homefs.coherence.blocked_opens import BlockedOpen, BlockedOpens
from mig.homefs.coherence.dir_watch import DirectoryWatcher
from mig.homefs.coherence.event_thread import EventThread
from mig.homefs.coherence.file_state import UNKNOWN, CacheMode, FileState
from mig.homefs.coherence.find_openers import Found, OpenerScanner
from mig.homefs.guest import Key
from mig.homefs.node import Node, Version
from mig.homefs.special.programs import RunningPrograms, is_binary
from mig.homefs.threads import Once
from mig.kernel import openers, procfs

log = logging.getLogger(__name__)

SETTLE_S = 0.05
"""Seconds between a close at home and the scan for remaining users, or between an open and the scan for mappings."""
GATHER_S = 0.2
"""Seconds to delay the scan for earlier users of a file, so that one scan serves many files."""
BRIEF_S = 1.0
"""Seconds for which a page fault waits for a reader at home to close the file.  A reader that stays longer counts as sharing memory."""
FEW = 64
"""Up to this many open files, a broken lease is found by checking each.  Beyond it, leases are set up so that the signal names the
descriptor.
"""
DOUBT_S = 10.0
"""Seconds after which a shared file is scanned for again, because a reported open may have failed."""

Revoke = Callable[[Key, Callable[[], None]], None]
"""A function that invalidates a file's cache on every host and then calls its second argument, in any thread."""


class SharingTracker:
    """The tracker of the cache mode of each file that the guest has open.  Thread-safe, and shared by all mounts.

    ``openers.block_signals`` must have been called in the main thread.
    """

    def __init__(
        self, revoke: Revoke, changes: DirectoryWatcher, guest: int, copies: Callable[[int], bool], opened: Callable[[Key, str, int], None],
        programs: RunningPrograms, blocked: BlockedOpens, warn: Callable[[str], None],
    ) -> None:  # fmt: skip
        """Start the event thread, which also polls ``changes``.

        ``guest``: see :class:`OpenerScanner`.  ``copies`` tells whether a PID only reads data as of a checkpoint, which needs no
        invalidation. ``opened``: see :meth:`mig.homefs.coherence.mappings.Listener.opened`.
        ``warn`` tells the user of an event that could not be handled.
        """
        self._revoke, self._changes, self._opened, self._programs = revoke, changes, opened, programs
        self.blocked = blocked
        self._uses: dict[Key, FileState] = {}
        self._fds: dict[int, tuple[FileState, bool]] = {}
        self._lock = threading.RLock()
        self._probing = threading.Lock()  # no other lock is taken under it
        self._pid, self._copies = os.getpid(), copies
        self._scanner = OpenerScanner(guest)
        self._events: openers.Openers | None = None
        try:
            self._events = openers.Openers(denies=True)
        except OSError as e:
            log.warning("files that the guest writes are not cached, because opens by other processes cannot be watched: %s", e)
        self._thread = EventThread(self._events, changes, self._on_event, self._on_lease_break, warn)

    # -- for the guest ---------------------------------------------------------------------------------------------------------------

    def open(self, node: Node, path: str, flags: int) -> int:
        """Open an existing regular file like ``os.open``, and start tracking it."""
        writes = bool(flags & (os.O_ACCMODE | os.O_TRUNC))
        use = self._begin(node, writes=writes)
        try:
            if use.users == 1:
                self._changes.files.report_opens(node.key, path, on=False)
            if writes and use.writers == 1:
                self._about_to_write(use, path)
            fd = os.open(path, flags)  # without the lock: our own thread has to allow it
        except BaseException:
            self._release(use, writes=writes)
            raise
        self._register(use, fd, writes=writes)
        if not writes:
            self._programs.opened(use, fd)
        if flags & os.O_ACCMODE == os.O_RDWR:
            self._may_be_mapped(use, fd)
        return fd

    def created(self, node: Node, fd: int, flags: int) -> None:
        """Start tracking ``fd``, which was opened with O_CREAT."""
        writes = bool(flags & os.O_ACCMODE)
        use = self._begin(node, writes=writes)
        if writes and use.writers == 1:
            self._watch(use, fd, maybe_others=lambda: not openers.is_only_one(fd))
        self._register(use, fd, writes=writes)
        if flags & os.O_ACCMODE == os.O_RDWR:
            self._may_be_mapped(use, fd)

    def close(self, fd: int, duplicated: bool) -> None:
        """Close a descriptor from :meth:`open` or :meth:`created`.  ``duplicated``: other descriptors may share its open file
        description.
        """
        with self._lock:
            use, writes = self._fds.pop(fd)
            use.readers.discard(fd)
            use.mappers.discard(fd)
            if use.users == 1 and use.undisturbed:
                self._changes.files.report_opens(use.key, f"/proc/self/fd/{fd}", on=True)
                has_no_writer = partial(self._probe, use.key) if use.watched else openers.has_no_writer
                duplicated = duplicated or self._changes.files.keep_probe(use.key, fd, has_no_writer)
            if use.lease == fd:
                use.lease = -1
                if use.users > 1:
                    self._settle(use)  # move the lease to another descriptor first
                if duplicated or use.watched:  # it would outlast this descriptor, or the mark
                    try:
                        openers.drop_lease(fd)
                    except BlockingIOError:
                        pass  # the kernel has ended it after lease-break-time
            if use.users == 1:
                self._forget(use, fd)
        os.close(fd)
        self._release(use, writes=writes)

    def cache_mode(self, key: Key) -> CacheMode | None:
        """Return the cache mode of a file, or None if the guest does not have it open."""
        use = self._uses.get(key)
        if use is None:
            return None
        if use.undisturbed:
            return CacheMode.ALONE
        now = time.monotonic()
        if not use.exclusive and use.knowable and now - use.scanned_at > DOUBT_S:
            use.scanned_at = now
            self._scan(use)
        return use.cache_mode(now)

    def shared(self, key: Key) -> bool:
        """Return whether the file is shared with home, so that hosts revalidate before each read."""
        use = self._uses.get(key)
        return use is not None and not use.undisturbed and self.cache_mode(key) is CacheMode.SHARED

    def check_program(self, key: Key, fd: int) -> None:
        """See :meth:`RunningPrograms.check`."""
        if (use := self._uses.get(key)) is not None:
            self._programs.check(use, fd)

    def was_opened_at(self, key: Key, version: Version) -> None:
        """Record that a host had opened the file by itself when it had this ``version``, and may be executing that."""
        if (use := self._uses.get(key)) is not None and use.program is not None:
            use.program, use.was_shared = version, time.monotonic()

    def is_program(self, key: Key) -> bool:
        """Return whether :meth:`check_program` may block for the file."""
        return (use := self._uses.get(key)) is not None and use.program is not None

    def may_have_writer(self, key: Key) -> bool:
        """Return whether a file that the guest only reads still has no lease, which would show that nobody has it open for writing."""
        with self._lock:
            if (use := self._uses.get(key)) is not None:
                self._settle(use)
            return use is not None and use.lease < 0 and not use.writers

    def is_remote(self, key: Key) -> bool:
        """Return whether a file that the guest has open lies on a network file system."""
        return (use := self._uses.get(key)) is not None and use.is_remote

    def is_watched(self, key: Key) -> bool:
        """Return whether opens of the file at home wait for the server's permission."""
        return (use := self._uses.get(key)) is not None and use.watched

    def was_shared(self, key: Key) -> bool:
        """Return whether a process at home may have written the file since the guest opened it."""
        use = self._uses.get(key)
        return use is not None and bool(use.who or use.was_shared)

    def untouched(self, key: Key) -> bool:
        """Return whether nobody, including the guest, can have written the file since the guest opened it."""
        use = self._uses.get(key)
        return use is not None and use.undisturbed and not use.written

    def exclusive_generation(self, key: Key) -> int:
        """Return a counter that changes whenever another process may have written the file; 0 if it is shared now or not open."""
        use = self._uses.get(key)
        return use.generation if use is not None and use.exclusive else 0

    def who_shares(self, key: Key, found: Found) -> None:
        """Call ``found``, in any thread, with the PID of a process at home that writes the file or maps it shared.

        The value is UNKNOWN for an unidentified process and 0 for none.  If the guest may have a writable mapping, a persistent reader
        counts too.
        """
        use = self._uses.get(key)
        if use is not None and use.reading and not use.writing and time.monotonic() < use.read_at + BRIEF_S:
            threads.start("sharers", self.who_shares, key, found, after_s=SETTLE_S)
        elif use is not None and use.uncertain:
            self._scan(use, then=found)
        else:
            found(0 if use is None else use.other)

    def others(self, keys: Collection[Key], readers: Collection[Key]) -> dict[Key, int]:
        """See :meth:`OpenerScanner.scan_now`."""
        return self._scanner.scan_now(keys, readers)

    def find_writer(self, key: Key, found: Found, after_s: float) -> None:
        """See :meth:`OpenerScanner.schedule`."""
        self._scanner.schedule(key, found, after_s=after_s, only_writers=True)

    def set_guest(self, guest: int) -> None:
        """Serve another guest, whose deputy has this PID.  No file may be open."""
        self._scanner.set_guest(guest)

    def set_originals(self, pids: Collection[int]) -> None:
        """See :meth:`OpenerScanner.set_originals`."""
        self._scanner.set_originals(pids)

    def end(self) -> None:
        """Stop the event thread and unblock all processes at home that wait in open(2)."""
        self._thread.stop()
        self._scanner.close()

    # -- our own descriptors ---------------------------------------------------------------------------------------------------------

    def _begin(self, node: Node, *, writes: bool) -> FileState:
        with self._lock, self._probing:
            use = self._uses.get(node.key)
            if use is None:
                use = self._uses[node.key] = FileState(node.key, is_remote=node.is_remote, knowable=not node.is_remote)
            use.users += 1
            use.writers += writes
            use.written |= writes
            return use

    def _probe(self, key: Key, fd: int) -> bool:
        """Like ``openers.has_no_writer``, but a writer's open waits for its permission event instead of meeting the lease."""
        assert self._events is not None
        with self._probing:
            if (use := self._uses.get(key)) is not None:
                return use.undisturbed
            self._events.watch_open(fd, openers.FAN_OPEN_PERM)
            try:
                return openers.has_no_writer(fd)
            finally:
                self._events.forget(fd)

    def _about_to_write(self, use: FileState, path: str) -> None:
        """Switch from the lease, which an open for writing breaks, to fanotify events, and check for earlier writers."""
        try:
            probe = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        except OSError:
            return  # the guest may write but not read: there is nothing to keep
        try:
            self._watch(use, probe, maybe_others=lambda: not openers.has_no_writer(probe))
            with self._lock:
                self._drop_lease(use)  # or we would wait for ourselves
        finally:
            os.close(probe)

    @staticmethod
    def _drop_lease(use: FileState) -> None:
        """Drop the lease, unless it is already being broken; :meth:`_on_lease_break` drops it then."""
        if use.lease >= 0 and openers.has_lease(use.lease):
            openers.drop_lease(use.lease)
            use.lease = -1

    def _watch(self, use: FileState, fd: int, maybe_others: Callable[[], bool]) -> None:
        """Watch opens of the file ``fd`` with fanotify.  ``maybe_others`` then tells whether another process may already have it open."""
        with self._lock:
            # The kernel opens the file as root for each event, and denies the open that it is about if a server squashes root.
            if use.watched or self._events is None or use.is_remote:
                return
            try:
                self._events.watch_open(fd)
                use.watched, use.writing, use.found = True, 0, UNKNOWN if maybe_others() else 0
            except OSError as e:
                log.debug("cannot watch for other users of this file: %s", e)
                self._events.forget(fd)
        if use.found:
            use.scanned_at = time.monotonic()  # avoids an immediate scan of all of /proc while a restore has the guest frozen
            self._scan(use, after_s=GATHER_S)

    def _may_be_mapped(self, use: FileState, fd: int) -> None:
        """Record that ``fd`` allows a writable mapping, and scan for readers at home, which matter from now on."""
        with self._lock:
            unknown = not use.mappers and use.watched and not use.found and not openers.is_only_one(fd)
            use.mappers.add(fd)
            if unknown:
                use.found, use.scanned_at = UNKNOWN, time.monotonic()
        if unknown:
            self._scan(use, after_s=GATHER_S)

    def _forget(self, use: FileState, fd: int) -> None:
        if use.watched and self._events is not None:
            self._events.forget(fd)
            use.watched = False

    def _register(self, use: FileState, fd: int, *, writes: bool) -> None:
        with self._lock:
            self._fds[fd] = use, writes
            if not writes:
                use.readers.add(fd)
            self._settle(use)
            if not use.undisturbed:
                self._changes.files.has_no_lease(use.key)

    def _release(self, use: FileState, *, writes: bool) -> None:
        with self._lock:
            was_sole = use.exclusive
            use.users -= 1
            use.writers -= writes
            if use.users:
                self._settle(use)
            else:
                self._uses.pop(use.key, None)
                self._scanner.forget(use.key)
            if not use.undisturbed:
                self._changes.files.has_no_lease(use.key)
        if was_sole and use.users and not use.exclusive:
            self._revoke(use.key, lambda: None)

    def _settle(self, use: FileState) -> None:
        """Protect a file that the guest only reads: with a lease if possible, else with fanotify events."""
        if use.lease >= 0 or use.writers or not use.readers or not use.knowable:
            return
        fd = next(iter(use.readers))

        def is_leased() -> bool:
            if use.lease < 0 and openers.take_lease(fd, named=len(self._fds) > FEW):
                use.lease = fd
            return use.lease >= 0

        try:
            if installed.is_widely_read(fd) and is_leased():
                self._forget(use, fd)
            else:
                self._watch(use, fd, maybe_others=lambda: not is_leased())
                if is_leased():
                    use.writing = use.found = 0
        except OSError as e:
            log.debug("no leases here: %s", e)
            use.knowable = False

    # -- what home does --------------------------------------------------------------------------------------------------------------

    def _scan(self, use: FileState, then: Found = lambda pid: None, after_s: float = 0.0) -> None:
        """Schedule a scan for processes that opened the file before it was watched."""

        def found(pid: int) -> None:
            was_sole = use.exclusive
            with self._lock:
                use.seen(pid, time.monotonic())
            if was_sole and not use.exclusive:
                self._revoke(use.key, lambda: None)
            then(pid)

        self._scanner.schedule(use.key, found, after_s=after_s, readers=bool(use.mappers))

    def _may_map(self, use: FileState, reader: int) -> None:
        """Check shortly whether ``reader``, which has opened a file that the guest writes, also maps it."""

        def found(pid: int) -> None:
            if pid:
                with self._lock:
                    use.found = pid
                self._revoke(use.key, lambda: None)

        self._scanner.schedule(use.key, found, after_s=SETTLE_S, among=reader)

    def _drop(self, blocked: BlockedOpen, go_on: Callable[[], None]) -> None:
        """Invalidate the file on all hosts, then call ``go_on`` to unblock the open(2) at home."""

        def revoked() -> None:
            self.blocked.remove(blocked)
            once()

        self.blocked.add(blocked)
        self._thread.limit(once := Once(go_on), partial(self.blocked.time_out, blocked))
        self._revoke(blocked.file.key, revoked)

    def _on_lease_break(self, fds: list[int], lost: bool) -> None:
        """Handle broken leases: processes at home are waiting to open these files for writing."""
        waited_for: list[tuple[BlockedOpen, Callable[[], None]]] = []
        with self._lock:
            leased = {use.lease: use for use in self._uses.values() if use.lease >= 0}
            for fd in [fd for fd in leased if not openers.has_lease(fd)] if lost else fds:
                if (use := leased.get(fd)) is not None:
                    use.lease = -1
                    self._watch(use, fd, maybe_others=lambda: False)
                    use.opened_for_writing(UNKNOWN, time.monotonic())
                    path = procfs.readlink(f"/proc/self/fd/{fd}")
                    try:
                        release = partial(_release_lease, os.dup(fd))  # a duplicate: the guest may close its own meanwhile
                    except OSError:  # EMFILE
                        release = partial(self._release_own_lease, use, fd)
                    waited_for.append((BlockedOpen(use, path, writes=True), release))
        for entry in waited_for:
            self._drop(*entry)

    def _release_own_lease(self, use: FileState, fd: int) -> None:
        with self._lock:
            if fd in use.readers and use.lease != fd:
                openers.drop_lease(fd)

    def _on_event(self, events: openers.Openers, e: openers.Event, done: Once) -> None:
        """Handle a fanotify event: a process opens or has closed a watched file.  ``done`` ends the event."""
        if e.pid == self._pid or self._copies(e.pid):
            done(instead=partial(events.dismiss, e))
            return
        s = os.fstat(e.fd)
        with self._lock, self._probing:  # a new mark causes events before it is recorded
            use = self._uses.get((s.st_dev, s.st_ino))
        if use is None or not use.watched:
            done(instead=partial(events.dismiss, e))
            return
        if not e.asks:
            done()
            with self._lock:
                look = use.closed(wrote=e.wrote)
            if look:
                self._scan(use, after_s=SETTLE_S)
            return
        writes = openers.opens_to_write(e.pid)
        if writes and s.st_mode & 0o111 and use.lease >= 0 and is_binary(e.fd) and openers.open_modes(e.pid) == {True}:
            self._on_program_write(events, e, use, done)
            return
        if writes:
            self._note_writer(use, e.pid)
        if not writes and not use.writers:
            done()  # two readers
            return
        if not writes and use.mappers:
            with self._lock:
                use.opened_for_reading(now := time.monotonic())
                use.scanned_at = now
        path = procfs.readlink(f"/proc/self/fd/{e.fd}")

        def allow() -> None:
            done()
            if writes and use.mappers:
                self._opened(use.key, path, e.pid)

        self._drop(BlockedOpen(use, path, writes), allow)
        if not writes and e.pid:  # 0: it is outside our PID namespace, where no scan finds it
            self._may_map(use, e.pid)

    def _on_program_write(self, events: openers.Openers, e: openers.Event, use: FileState, allow: Once) -> None:
        """Deny a writer's open of a program if the guest executes it."""
        self._thread.limit(allow)

        def answered(is_running: bool) -> None:
            if is_running:
                allow(instead=partial(events.deny, e.fd, errno.ETXTBSY))
            elif not allow.made:  # after the timeout, the open has broken the lease
                self._note_writer(use, e.pid)
                self._revoke(use.key, allow)

        self._programs.is_running(use, answered)

    def _note_writer(self, use: FileState, pid: int) -> None:
        with self._lock:
            use.opened_for_writing(pid, time.monotonic())
            self._drop_lease(use)


def _release_lease(fd: int) -> None:
    openers.drop_lease(fd)
    os.close(fd)
