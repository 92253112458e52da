"""Translate the device numbers in an undo log, which may change when home reboots.  Inode numbers stay the same."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterable, Iterator

from mig.homefs.undo import records as r
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback import rights


class Devices:
    """The mapping from the device numbers in a log to the current ones."""

    def __init__(self) -> None:
        self._now: dict[int, int] = {}

    def learn(self, records: Iterable[r.Record]) -> None:
        """Learn each device's current number from a logged file that still has its path and inode number."""
        for record in records:
            if isinstance(record, r.Found) and record.key[0] not in self._now:
                with contextlib.suppress(OSError):
                    st = rights.reading(functools.partial(os.lstat, record.path))
                    if st.st_ino == record.key[1]:
                        self._now[record.key[0]] = st.st_dev

    def translated(self, records: Iterable[r.Record]) -> Iterator[r.Record]:
        """Yield ``records`` with the current device numbers."""
        changed = any(then != now for then, now in self._now.items())
        for record in records:
            yield r.translated(record, self._key) if changed else record

    def then(self, key: Key) -> Key:
        """Translate a current ``key`` back to the device number in the log."""
        return next((then for then, now in self._now.items() if now == key[0]), key[0]), key[1]

    def _key(self, key: Key) -> Key:
        return self._now.get(key[0], key[0]), key[1]
