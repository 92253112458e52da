"""Recognizes a keeper's report about a stop that has crossed a SIGCONT or SIGSTOP on its way. No I/O.

A deputy must not follow such a report: the SIGCONT with which we would correct that discards any stop signal that has come meanwhile.
So these signals have serial numbers, as has the rescan after a reverse deputy's SIGCONT, and each report names the last one before it.
"""

from __future__ import annotations


class StopReports:
    """The serial numbers of one keeper. An older keeper names none, and its reports always count."""

    def __init__(self) -> None:
        self._last = self._root = 0
        self._unscanned: dict[int, int] = {}  # by PID

    def next_for_root(self) -> int:
        """Return the serial number for a message about the root."""
        self._root = self._last = self._last + 1
        return self._last

    def next_for_child(self, pid: int) -> int:
        """Return the serial number for a message about another process, which the keeper then reports again."""
        self._unscanned[pid] = self._last = self._last + 1
        return self._last

    def is_current(self, serial: int | None) -> bool:
        """Return whether a report of the root's stop or continuation still holds."""
        return serial is None or serial >= self._root

    def note_scan(self, serial: int | None) -> None:
        """Note the serial number of a process scan."""
        self._unscanned = {pid: n for pid, n in self._unscanned.items() if serial is not None and n > serial}

    def is_scanned(self, pid: int) -> bool:
        """Return whether the latest scan began after the last message about the process."""
        return pid not in self._unscanned
