"""Scan /proc for processes at home that opened one of the guest's files before it was watched, or that map it."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace

from mig.homefs.guest import Key
from mig.kernel import openers, pidfd, procfs
from mig.model import ProcessId

log = logging.getLogger(__name__)

_RETRY_S = 0.1

Found = Callable[[int], None]
"""A callback that receives the PID found, or 0 for none."""


@dataclass(frozen=True)
class _Question:
    due: float  # monotonic
    key: Key
    found: Found
    among: int  # 0: all processes
    readers: bool  # whether those count that only read
    only_writers: bool  # whether a shared mapping counts only if its file was opened for writing


class OpenerScanner:
    """A thread with root's privileges that scans /proc for the users of many files in one pass.

    ``guest`` is the deputy's PID, or 0.  The deputy, the home agent, the guest's originals and their descendants do not count as users.
    """

    def __init__(self, guest: int) -> None:
        self.set_guest(guest)
        self._open: list[_Question] = []
        self._wakeup = threading.Condition()
        self._over = False
        threading.Thread(target=self._run, name="looker", daemon=True).start()

    def set_guest(self, guest: int) -> None:
        """Ignore the deputy with this PID from now on."""
        self._guest = pidfd.identity(guest) if guest and procfs.state(guest) else None
        self._originals: list[ProcessId] = []

    def set_originals(self, pids: Collection[int]) -> None:
        """Ignore these processes, which are leaving a cell at home.  They keep their files until their copies have all memory."""
        members, roots = set(pids), []
        for pid in members:
            with contextlib.suppress(ProcessLookupError):
                if procfs.stat(pid).ppid not in members:
                    roots.append(pidfd.identity(pid))
        self._originals = roots

    def schedule(
        self, key: Key, found: Found, *, after_s: float = 0.0, among: int = 0, readers: bool = False, only_writers: bool = False
    ) -> None:
        """Queue a scan for a process that writes the file or maps it shared; ``found`` is called in the scanning thread.

        ``among`` limits the scan to one PID.  With ``readers``, processes that only read count too.  With ``only_writers``, those do
        not that map a file which they have opened read-only.
        """
        with self._wakeup:
            self._open.append(_Question(time.monotonic() + after_s, key, found, among, readers, only_writers))
            self._wakeup.notify()

    def scan_now(self, keys: Collection[Key], readers: Collection[Key], among: int = 0, *, only_writers: bool = False) -> dict[Key, int]:
        """Scan at once and return a user's PID for each of ``keys`` that has one.  Readers count for the files in ``readers``.  Needs
        root.
        """
        ours, roots = {os.getpid()}, self._roots()
        for root in roots:
            with contextlib.suppress(ProcessLookupError):  # the guest has ended
                ours.update(procfs.tree(root))
        return openers.others(keys, ours, [among] if among else (), readers, only_writers=only_writers, roots=roots)

    def forget(self, key: Key) -> None:
        """Cancel the queued scans for the file ``key``."""
        if self._open:
            with self._wakeup:
                self._open = [q for q in self._open if q.key != key]

    def close(self) -> None:
        """End the thread; nothing more is found."""
        with self._wakeup:
            self._over = True
            self._wakeup.notify()

    def _run(self) -> None:
        while due := self._due():
            for among, only_writers in {(q.among, q.only_writers) for q in due}:
                questions = [q for q in due if (q.among, q.only_writers) == (among, only_writers)]
                readers = {q.key for q in questions if q.readers}
                try:
                    others = self.scan_now({q.key for q in questions}, readers, among, only_writers=only_writers)
                except OSError as e:
                    log.debug("a scan for a file's users is repeated: %s", e)
                    with self._wakeup:
                        self._open += (replace(q, due=time.monotonic() + _RETRY_S) for q in questions)
                    continue
                for q in questions:
                    q.found(others.get(q.key, 0))

    def _due(self) -> list[_Question]:
        with self._wakeup:
            while not self._over:
                now = time.monotonic()
                due, self._open = [q for q in self._open if q.due <= now], [q for q in self._open if q.due > now]
                if due:
                    return due
                self._wakeup.wait(min((q.due for q in self._open), default=now + 3600) - now)
        return []

    def _roots(self) -> list[int]:
        """Return the processes whose trees are ignored: the agent, the originals, and the deputy, whose child holds old memory."""
        if (deputy := self._guest) is None:
            return []
        # the deputy exits with the guest's root, and its PID may be another's while the guest lives on
        return [os.getppid(), *(p.pid for p in (deputy, *self._originals) if pidfd.still(p))]
