"""Detects IPC objects that two guests of one home have created under the same key or name.

At home both would have opened one object. On their hosts each has its own, so a semaphore excludes nobody. For each key of its guest an
agent locks one byte of a shared empty file, at an offset derived from the key. The kernel releases these locks when the agent exits.
"""

from __future__ import annotations

import hashlib
import os

from mig import escaping, paths
from mig.kernel import syscalls as sc
from mig.messages.home import IpcObjects, Notice


def describe_destroyed(objects: list[str]) -> Notice:
    """Return the notice for the objects that are destroyed with the cell of a guest that has exited."""
    text = f"{', '.join(objects[:3])} ended with it on its host; run it at home (mosrun -h) if later programs need that"
    return Notice(kind="ipc", text=text, prints=True)


class IpcClaims:
    """The keys and names under which one guest has created IPC objects on its host."""

    def __init__(self) -> None:
        self._fd = -1
        self._held: set[str] = set()
        self._reported: set[str] = set()

    def update(self, report: IpcObjects) -> list[Notice]:
        """Claim exactly the reported objects. Return a notice for each new conflict, and one if objects are destroyed with the cell."""
        wanted = set(report.objects)
        for name in self._held - wanted:
            self._lock(sc.F_UNLCK, name)
        self._held = {name for name in wanted if name in self._held or self._lock(sc.F_WRLCK, name)}
        conflicts = sorted(wanted - self._held - self._reported)
        self._reported.update(conflicts)
        both = "and so has another guest: the two are not shared; run both at home (mosrun -h)"
        notices = [Notice(kind="error", text=f"it has made {what}, {both}", unreliable=True) for what in conflicts]
        if report.final:
            notices.append(describe_destroyed(report.objects))
        return notices

    def _lock(self, kind: int, name: str) -> bool:
        if self._fd < 0:
            self._fd = os.open(paths.IPC_CLAIMS, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        offset = int.from_bytes(hashlib.sha256(escaping.raw(name)).digest()[:7])
        try:
            sc.ofd_lock(self._fd, sc.F_OFD_SETLK, kind, offset, 1)
        except BlockingIOError:
            return False
        return True
