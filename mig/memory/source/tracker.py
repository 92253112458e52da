"""Pre-copy with the kernel's dirty page tracking (Linux 6.7).

Each round's scan atomically write-protects the pages that it reports. A page that is still clean at the freeze has not changed since
that scan. It was read after the scan, so its copy in the destination's page store is current.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence

from mig.kernel import procfs
from mig.memory import inject
from mig.memory.frames import Range
from mig.memory.ranges import intersect, join, subtract
from mig.memory.source import dirty_pages
from mig.memory.source.fingerprints import Fingerprints
from mig.memory.source.precopy import Process, Sink
from mig.memory.source.precopy_rounds import CannotTrack, PrecopyLoop
from mig.memory.source.rounds import Policy
from mig.os_errors import shortage

O_DIRECT = 0o40000


class WriteTracker(PrecopyLoop[dirty_pages.DirtyPages]):
    """A pre-copy tracker based on write protection. Raises :class:`CannotTrack` if no process can be tracked; ``why`` explains skipped
    ones.
    """

    def __init__(
        self, processes: Sequence[Process], sink: Sink, policy: Policy, bytes_per_s: float = 0.0, known: Fingerprints | None = None
    ) -> None:
        super().__init__(sink, policy, bytes_per_s, known)
        if not dirty_pages.available():
            raise CannotTrack(errno.ENOSYS, "this kernel has no PAGEMAP_SCAN with asynchronous write protection (Linux 6.7)")
        wanted = {p.pid: p for p in processes if p.ranges and not self._direct(p.pid)}
        for pid, begun in inject.track({p.pid: p.ranges for p in wanted.values()}).items():
            if isinstance(begun, str):
                self.why = f"process {pid}: {begun}"
                continue
            try:
                self._add(wanted[pid], dirty_pages.DirtyPages(pid, *begun))
            except OSError as e:
                self.why = f"process {pid}: {e}"
        if not self._watches:
            raise CannotTrack(errno.ENOTSUP, self.why or "there is no memory to track")

    def _direct(self, pid: int) -> bool:
        """Return whether the process has a file open for direct I/O, whose writes bypass the page tables and so escape tracking."""
        for fd, target in procfs.targets([pid]).get(pid, {}).items():
            try:
                if target.startswith("/") and procfs.descriptor(pid, fd).flags & O_DIRECT:
                    self.why = f"process {pid} has descriptor {fd} open for direct I/O"
                    return True
            except OSError as e:  # it ends, or that descriptor was closed
                if shortage(e):
                    self.why = f"process {pid}: {e}"
                    return True
        return False

    def _scan(self) -> list[Range]:
        """Stop tracking a process that has begun direct I/O: a request in flight writes to pages that this scan has just protected."""
        found = super()._scan()
        for index in [i for i in self._watches if self._direct(self._pids[i])]:
            self._ended(index)
        found[:] = [r for r in found if r.process in self._watches]
        return found

    def behind(self) -> list[Process]:
        """Scan the frozen processes once more, and return each with the pages that the page store lacks. Raises ``OSError``."""
        self._scan()
        return [Process(i, self._pids[i], subtract(w.unwritten(), self.stored(i))) for i, w in self._watches.items()]

    def unwritten(self, p: Process) -> list[tuple[int, int]]:
        """Return the pages of ``p`` that are clean since the last scan. Never raises: pages that cannot be checked count as dirty."""
        w = self._watches.get(p.index)
        if w is None or self._pids[p.index] != p.pid or self._direct(p.pid):
            return []
        try:
            return intersect(w.unwritten(), join(p.ranges))
        except OSError:
            return []
