"""Detect by fanotify that a guest lists its cell's /proc, or opens certain files in it.

A tracepoint's filter sees only the path that the guest passes. It misses a relative one or a symbolic link, and up to Linux 6.18 a path
on a page that is not mapped yet, such as a C program's first string constant. The tracepoints remain for the other mounts of /proc that a
sandbox has: a queued event would keep those from being unmounted.
"""

from __future__ import annotations

import errno
import fnmatch
import os
import re
from collections.abc import Collection, Iterable

from mig.cell.resources.local_calls import OnFailure
from mig.kernel.fanotify import Access, AccessRecorder

_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)


class Search:
    """Collects the accesses whose path matches one of ``globs``, or that have one of ``errors``."""

    def __init__(self, globs: Iterable[str], errors: Collection[int]) -> None:
        self._paths, self._errors = re.compile("|".join(map(fnmatch.translate, globs))), errors
        self._found: list[Access] = []
        self._is_closed = False

    def offer(self, accesses: list[Access]) -> None:
        """Keep those that match."""
        if not self._is_closed:
            self._found += (a for a in accesses if (a.error in self._errors if a.error else self._paths.match(a.path)))

    def read(self) -> bool:
        """Return whether there is one that :meth:`take` has not returned."""
        return bool(self._found)

    def take(self) -> list[Access]:
        """Return and forget them."""
        found, self._found = self._found, []
        return found

    def close(self) -> None:
        """Stop collecting, and forget them. Idempotent."""
        self._found, self._is_closed = [], True


class ProcOpens:
    """The searches for one guest. They share a fanotify group, of which root has only 128 by default."""

    def __init__(self, on_failure: OnFailure) -> None:
        self._on_failure = on_failure
        self._recorder: AccessRecorder | None = None
        self._searches: list[Search] = []

    def start(self, proc: str) -> Search:
        """Record the listings of the directory ``proc``, and return the search for them. Raises ``OSError``."""
        self._recorder = AccessRecorder(proc)
        return self.search([""])

    def record_opens(self, on: bool) -> None:
        """Start or stop recording the opens of its files."""
        try:
            if self._recorder is not None:
                self._recorder.record_opens(on)
        except OSError as e:
            self._on_failure(e)

    def search(self, globs: Iterable[str], errors: Collection[int] = ()) -> Search:
        """Return a new :class:`Search`, which each :meth:`update` feeds."""
        self._searches.append(search := Search(globs, errors))
        return search

    def update(self) -> None:
        """Give the queued events to the searches."""
        accesses = self._recorder.take() if self._recorder is not None else []
        if error := next((a.error for a in accesses if a.error in _SHORTAGES), 0):
            self._on_failure(OSError(error, os.strerror(error)))
        for search in self._searches:
            search.offer(accesses)

    def close(self) -> None:
        """Stop recording. Idempotent."""
        recorder, self._recorder = self._recorder, None
        if recorder is not None:
            recorder.close()
