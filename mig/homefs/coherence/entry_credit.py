"""Decides which regular files get an entry in the reply to READDIRPLUS.  No I/O.

An entry costs home a descriptor and a watch, and the host an inode: many times as much as a name, but less than the LOOKUP that it may
save.  ``du`` and ``ls -l`` use each one, ``find -name``, globs and ``os.walk`` none, and their requests look alike.  So each listed file
costs credit, which the guest earns by asking for files whose entries were withheld.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field

MAX_CREDIT = 512
"""Number of entries that a guest gets after it has stopped using them, and at its start."""
_REFUND = 4
"""What a request for a withheld entry earns.  So credit grows while the guest uses more than one in this many."""
_SAMPLE = 64
"""Once half of the credit is spent, one in so many entries is withheld, and stands for all of them."""
_MAX_DIRECTORIES = 64


@dataclass(slots=True)
class _Withheld:
    samples: set[bytes] = field(default_factory=set)
    others: int = 0


class EntryCredit:
    """The credit of one guest.  Thread-safe."""

    def __init__(self) -> None:
        self._amount = MAX_CREDIT
        self.is_spent = False
        """Whether listings have only names: from the end of the credit until a quarter of it is back."""
        self._withheld: dict[int, _Withheld] = {}  # by directory, oldest first
        self._lock = threading.Lock()

    def spend(self, directory: int, name: bytes) -> bool:
        """Return whether to send the entry of a file that is being listed."""
        with self._lock:
            self._add(-1)
            if self.is_spent:
                self._in(directory).others += 1
            elif self._amount <= MAX_CREDIT // 2 and self._amount % _SAMPLE == 0:
                self._in(directory).samples.add(name)
            else:
                return True
        return False

    def withhold(self, directory: int, names: int) -> None:
        """Record that so many ``names`` were listed in a reply that cannot have entries."""
        if self.is_spent:
            with self._lock:
                self._add(-names)
                self._in(directory).others += names

    def earn(self, directory: int, name: bytes) -> None:
        """Count the guest's LOOKUP or GETATTR of a file."""
        if (withheld := self._withheld.get(directory)) is None:
            return
        with self._lock:
            if name in withheld.samples:
                withheld.samples.remove(name)
                self._add(_REFUND * _SAMPLE)
            elif withheld.others:
                withheld.others -= 1
                self._add(_REFUND)

    def _add(self, amount: int) -> None:
        self._amount = max(0, min(MAX_CREDIT, self._amount + amount))
        self.is_spent = self._amount < (MAX_CREDIT // 4 if self.is_spent else 1)

    def _in(self, directory: int) -> _Withheld:
        if directory not in self._withheld:
            self._withheld[directory] = _Withheld()
            if len(self._withheld) > _MAX_DIRECTORIES:
                del self._withheld[next(iter(self._withheld))]
        return self._withheld[directory]
