"""The kernel may number home's file systems in another way after a restart; inodes keep their numbers."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterable, Iterator

from mig.homefs.undo import records as r
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback import rights


class Devices:
    """What the numbers in a log mean now."""

    def __init__(self) -> None:
        self._now: dict[int, int] = {}

    def learn(self, records: Iterable[r.Record]) -> None:
        """Find the files of a log that are still where they were: one tells for all of its file system."""
        for record in records:
            if isinstance(record, r.Found) and record.key[0] not in self._now:
                with contextlib.suppress(OSError):
                    st = rights.reading(functools.partial(os.lstat, record.path))
                    if st.st_ino == record.key[1]:
                        self._now[record.key[0]] = st.st_dev

    def translated(self, records: Iterable[r.Record]) -> Iterator[r.Record]:
        """The records, with the numbers of now."""
        changed = any(then != now for then, now in self._now.items())
        for record in records:
            yield r.translated(record, self._key) if changed else record

    def then(self, key: Key) -> Key:
        """The number in the log of what has this one now."""
        return next((then for then, now in self._now.items() if now == key[0]), key[0]), key[1]

    def _key(self, key: Key) -> Key:
        return self._now.get(key[0], key[0]), key[1]
