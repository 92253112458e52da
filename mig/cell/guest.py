"""The running guest as its host sees it: signals, usage."""

from __future__ import annotations

import contextlib
import os

from mig.cell.namespaces.cell import Cell
from mig.kernel import procfs
from mig.kernel.page_out import page_out

TICK = os.sysconf("SC_CLK_TCK")


class Guest:
    """All processes of the tree in one cell; ``pid`` is the root's number here."""

    def __init__(self, cell: Cell) -> None:
        self.cell = cell
        self.pid = cell.guest_pid

    def pids(self) -> list[int]:
        """Every process of the tree, as this node numbers them."""
        return self.cell.guest_cgroup.procs()

    def numbers(self) -> dict[int, int]:
        """The same, with the numbers by which they know themselves."""
        out = {}
        for p in self.pids():
            with contextlib.suppress(ProcessLookupError):
                out[p] = procfs.inner(p)
        return out

    def ends(self) -> bool:
        """Whether it ends, or everything in its cell: that its descriptors are closed is no word of its own then."""
        try:
            return any(procfs.stat(p).is_exiting for p in (self.pid, self.cell.init_pid))
        except ProcessLookupError:
            return True

    def signal(self, sig: int, *, group: bool) -> None:
        """Pass a signal on: to the root alone, or to every process of its process group (what a terminal does)."""
        with contextlib.suppress(ProcessLookupError):
            if not group:
                self.cell.signal(sig)
                return
            own = procfs.stat(self.pid).pgid
            for p in self.pids():
                with contextlib.suppress(ProcessLookupError):
                    if procfs.stat(p).pgid == own:
                        os.kill(p, sig)

    def page_out(self) -> None:
        """Its memory is its host's again, as far as there is swap space; it comes back page by page when the guest goes on.  Blocking."""
        for pid in self.pids():
            with contextlib.suppress(ProcessLookupError):
                page_out(pid)

    def usage(self) -> tuple[float, int]:
        """CPU seconds and resident bytes of the tree as it is now."""
        cpu, rss = 0.0, 0
        for p in self.pids():
            with contextlib.suppress(ProcessLookupError):
                s = procfs.stat(p)
                cpu += (s.utime + s.stime) / TICK
                rss += procfs.status(p).rss
        return cpu, rss
