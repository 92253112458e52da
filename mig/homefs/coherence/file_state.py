"""Who has one of the guest's open files, as far as is known; and what its host may therefore keep of it.  No I/O."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from enum import Enum, auto

from mig.homefs.guest import Key

LATELY_S = 2.0
"""After it was shared, a file is treated with care for as long: twice as long as hosts trust attributes."""
OPENS_S = 1.0
"""A program that was allowed to open it has it after so long, or not at all."""
UNKNOWN = -1
"""Not a process: somebody at home may have the file, and it has not been looked who."""

_numbers = itertools.count(1)


class Standing(Enum):
    """What a host may do with a file."""

    ALONE = auto()
    """Keep what it read."""
    LATELY_SHARED = auto()
    """Keep what it reads from now on."""
    SHARED = auto()
    """Ask before each read."""
    UNKNOWN = auto()
    """Nobody can tell, as on network file systems: keep it for a second, as they do."""


@dataclass(eq=False)
class Use:
    """One file, as long as the guest has it open."""

    key: Key
    users: int = 0  # our descriptors, and those about to be opened
    writers: int = 0  # those of them that write
    readers: set[int] = field(default_factory=set)  # descriptors that only read
    mappers: set[int] = field(default_factory=set)  # descriptors that read and write, as a writable shared mapping needs
    lease: int = -1  # the one of them that has the read lease: until it breaks nobody at home has the file open for writing
    watched: bool = False  # or events tell of whoever opens it
    writing: int = 0  # programs at home that have opened it for writing since, and not closed it
    who: int = 0  # the last of them; UNKNOWN where only that much is known
    opened_at: float = 0.0  # monotonic: when that was
    reading: int = 0  # programs at home that have opened it for reading while there were mappers, and not closed it
    read_at: float = 0.0  # monotonic: since when there are such
    found: int = 0  # a process at home that writes it, or shares its memory, since before it was watched; or UNKNOWN
    looked: float = 0.0  # monotonic: when it was last looked who has it
    written: bool = False  # the guest has had it open for writing, on any host
    knowable: bool = True
    was_shared: float = 0.0  # monotonic: when it was known to be last
    peace: int = field(default_factory=_numbers.__next__)  # another number each time that somebody else may have changed the file

    @property
    def sole(self) -> bool:
        """Nobody at home can change it, or miss what the guest writes into a mapping, without our hearing of it first."""
        return (self.lease >= 0 and not self.writers) or (self.watched and not self.writing and not self.reading and not self.found)

    @property
    def undisturbed(self) -> bool:
        """It is the guest's alone, and was all the time."""
        return self.lease >= 0 and not self.writers and not self.was_shared

    @property
    def uncertain(self) -> bool:
        """Only a look tells whether somebody at home writes it or shares its memory."""
        return not self.writing and (not self.watched or self.found == UNKNOWN or bool(self.reading))

    @property
    def other(self) -> int:
        """Who does; UNKNOWN for somebody, 0 for nobody."""
        return self.who if self.writing else self.found

    def standing(self, now: float) -> Standing:
        """What hosts may do."""
        if not self.knowable:
            return Standing.UNKNOWN
        if not self.sole:
            self.was_shared = now
            return Standing.SHARED
        return Standing.LATELY_SHARED if now - self.was_shared < LATELY_S else Standing.ALONE

    def opened_for_writing(self, pid: int, now: float) -> None:
        """A program at home opens it."""
        self.writing, self.who, self.opened_at, self.peace = self.writing + 1, pid, now, next(_numbers)

    def opened_for_reading(self, now: float) -> None:
        """A program at home opens it, and would not see the guest's dirty pages."""
        self.reading, self.read_at, self.opened_at = self.reading + 1, self.read_at if self.reading else now, now

    def closed(self, *, wrote: bool) -> bool:
        """It has closed it; True when it has to be looked who else has it."""
        if wrote and self.writing:
            self.writing -= 1
            return False
        if not wrote and self.reading:
            self.reading -= 1
        return bool(self.found)

    def seen(self, pid: int, now: float) -> None:
        """Who it is, as was just looked; 0 for nobody: then a program that was about to open it has not done so."""
        if self.found:
            self.peace = next(_numbers)
        self.found, self.looked = pid, now
        if not pid and now - self.opened_at > OPENS_S:
            self.writing = self.reading = 0
