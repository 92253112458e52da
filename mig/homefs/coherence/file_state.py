"""The known users of one file that the guest has open, and the cache mode that follows from them.  No I/O."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from enum import Enum, auto

from mig.homefs.guest import Key
from mig.homefs.node import Version

LATELY_S = 2.0
"""Seconds for which a file stays LATELY_SHARED: twice the attribute timeout."""
OPENS_S = 1.0
"""Seconds after which a permitted open(2) has either completed or failed."""
UNKNOWN = -1
"""Placeholder PID: some process at home may have the file open, but no scan has identified it."""

_numbers = itertools.count(1)


class CacheMode(Enum):
    """The cache mode of a file: what a host may cache of its contents."""

    ALONE = auto()
    """The host keeps all pages that it has read."""
    LATELY_SHARED = auto()
    """The host keeps only pages that it reads from now on."""
    SHARED = auto()
    """The host revalidates before each read."""
    UNKNOWN = auto()
    """Changes cannot be observed, as on network file systems.  The host caches for a second, as those do."""


@dataclass(slots=True, eq=False)
class FileState:
    """The coherence state of one file while the guest has it open."""

    key: Key
    users: int = 0  # our descriptors, and those about to be opened
    writers: int = 0  # those of them that write
    readers: set[int] = field(default_factory=set)  # descriptors that only read
    mappers: set[int] = field(default_factory=set)  # descriptors that read and write, as a writable shared mapping needs
    lease: int = -1  # the one of them that has the read lease: until it breaks nobody at home has the file open for writing
    watched: bool = False  # fanotify reports opens of the file
    writing: int = 0  # programs at home that have opened it for writing since, and not closed it
    who: int = 0  # the last of them; UNKNOWN where only that much is known
    opened_at: float = 0.0  # monotonic: when that was
    reading: int = 0  # programs at home that have opened it for reading while there were mappers, and not closed it
    read_at: float = 0.0  # monotonic: since when there are such
    found: int = 0  # a process at home that writes it, or shares its memory, since before it was watched; or UNKNOWN
    scanned_at: float = 0.0  # monotonic: time of the last scan for users
    written: bool = False  # the guest has had it open for writing, on any host
    program: Version | None = None  # of an executable file: mig.homefs.special.programs
    is_remote: bool = False
    knowable: bool = True
    was_shared: float = 0.0  # monotonic: when the file was last known to be shared
    generation: int = field(default_factory=_numbers.__next__)  # changes whenever another process may have written the file

    @property
    def exclusive(self) -> bool:
        """Whether the guest has the file exclusively: nobody at home can write it, or miss the guest's dirty pages, without us being
        notified first.
        """
        return (self.lease >= 0 and not self.writers) or (self.watched and not self.writing and not self.reading and not self.found)

    @property
    def undisturbed(self) -> bool:
        """Whether the guest only reads the file, under a lease, and it has never been shared."""
        return self.lease >= 0 and not self.writers and not self.was_shared

    @property
    def uncertain(self) -> bool:
        """Whether a scan is needed to tell if a process at home writes or maps the file."""
        return not self.writing and (not self.watched or self.found == UNKNOWN or bool(self.reading))

    @property
    def other(self) -> int:
        """The PID of a process at home that writes or maps the file; UNKNOWN if unidentified, 0 if there is none."""
        return self.who if self.writing else self.found

    def cache_mode(self, now: float) -> CacheMode:
        """Return the file's cache mode at the time ``now``."""
        if not self.knowable:
            return CacheMode.UNKNOWN
        if not self.exclusive:
            self.was_shared = now
            return CacheMode.SHARED
        return CacheMode.LATELY_SHARED if now - self.was_shared < LATELY_S else CacheMode.ALONE

    def opened_for_writing(self, pid: int, now: float) -> None:
        """Record that process ``pid`` at home opens the file for writing."""
        self.writing, self.who, self.opened_at, self.generation = self.writing + 1, pid, now, next(_numbers)

    def opened_for_reading(self, now: float) -> None:
        """Record that a process at home opens the file for reading, and would miss the guest's dirty pages."""
        self.reading, self.read_at, self.opened_at = self.reading + 1, self.read_at if self.reading else now, now

    def closed(self, *, wrote: bool) -> bool:
        """Record that a process at home has closed the file.  Returns whether a scan for other users is needed."""
        if self.found:
            self.found = UNKNOWN  # it may be the one that has closed it
        if wrote and self.writing:
            self.writing -= 1
            return False
        if not wrote and self.reading:
            self.reading -= 1
        return bool(self.found)

    def seen(self, pid: int, now: float) -> None:
        """Record the result of a scan: the PID found, or 0, in which case reported opens are taken to have failed."""
        if self.found:
            self.generation = next(_numbers)
        self.found, self.scanned_at = pid, now
        if not pid and now - self.opened_at > OPENS_S:
            self.writing = self.reading = 0
