"""Operations on a running guest from its host: listing processes, sending signals and measuring usage."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import signal
import time

from mig import timeouts
from mig.cell.children.held_pipes import HeldPipes
from mig.cell.children.signals import parents_first
from mig.cell.namespaces.cell import Cell
from mig.cell.overdue_waits import OverdueWaits
from mig.criu import images
from mig.kernel import procfs, syscalls
from mig.kernel.cgroup import Cgroup
from mig.kernel.page_out import page_out
from mig.messages.children import Origin

_RESUME_S, _RESUME_TICKS = 2.0, 2
"""A restored thread counts as back in its system call after this many seconds, or this many clock ticks of CPU time."""


class Guest:
    """The guest's process tree in one cell. ``pid`` is the host PID of its root."""

    def __init__(self, cell: Cell, cpu_s: float) -> None:
        """``cpu_s`` is the CPU time that the guest has used before it came to this cell."""
        self.cell = cell
        self.earlier_cpu_s = self._cpu_s = cpu_s
        self._cpu_offset_s = cpu_s - cell.guest_cgroup.cpu_s()  # the restore is not the guest's work
        self.pid = cell.guest_pid
        self.part: Cgroup | None = None
        """The cgroup of a subtree that is being split off."""
        self.has_root = True
        """False once the root has exited before other processes. ``pid`` is then one of those (:mod:`mig.cell.survivors`)."""
        self.has_parent = True
        """False once the placeholder for its parent has exited (:mod:`mig.cell.children.parent_exit`)."""
        self.is_killed = False
        """Whether :meth:`kill_all` was called, after which the cgroups cannot serve another guest."""
        self.warnings: list[str] = []
        self.waits = OverdueWaits()
        self.held_pipes = HeldPipes(self.pids)
        self._resumed_by = 0.0
        self._signalled_at: float | None = None

    def note_signal(self, at: float | None, *, more: bool = False) -> None:
        """Note a signal from home, just before its delivery. For the arguments, see :class:`mig.messages.home.Signal`."""
        self.held_pipes.begin(timeouts.DEPUTY() if more else 0)
        if at is not None:
            self._signalled_at = at

    def signal_time(self) -> float:
        """Return the seconds by which reports of signals are compared: home's latest reading, or our clock if home is older."""
        return time.monotonic() if self._signalled_at is None else self._signalled_at

    def lose_root(self) -> None:
        self.has_root = False

    def elect(self, pid: int) -> None:
        self.pid = pid

    def pids(self) -> list[int]:
        """Return the host PIDs of all guest processes."""
        found = self.cell.guest_cgroup.procs()
        with contextlib.suppress(FileNotFoundError):  # the split has just ended
            if (part := self.part) is not None:
                found = sorted({*found, *part.procs()})
        return found

    def kill_all(self) -> None:
        """Send SIGKILL to all guest processes, and leave the cell running."""
        self.is_killed = True
        self.cell.guest_cgroup.begin_to_kill()
        with contextlib.suppress(FileNotFoundError):  # the split has just ended
            if (part := self.part) is not None:
                part.begin_to_kill()

    def orphans(self) -> list[int]:
        """Return the host PIDs of the guest's processes, other than its root, whose parent is the cell's init."""
        return sorted(set(procfs.children(self.cell.init_pid)).intersection(self.pids()) - {self.pid})

    def numbers(self) -> dict[int, int]:
        """Return a map from each guest process's host PID to its PID inside the cell."""
        out = {}
        for p in self.pids():
            with contextlib.suppress(ProcessLookupError):
                out[p] = procfs.inner(p)
        return out

    def in_group(self, group: int | None) -> list[int]:
        """Return the host PIDs of the members of the cell's process group ``group``, parents first."""
        parents = {}
        for p in self.pids():
            with contextlib.suppress(ProcessLookupError):
                if group_of(p) == group:
                    parents[p] = procfs.stat(p).ppid
        return parents_first(parents)

    def ends(self) -> bool:
        """Return whether the guest or the whole cell is exiting, in which case a closed descriptor is not a deliberate close."""
        if not self.has_root:
            return self.cell.is_dying()
        return procfs.is_exiting(self.pid) or procfs.is_exiting(self.cell.init_pid)

    def with_signals(self) -> list[int]:
        """Return the restored processes that may run a signal handler before anything else: they have pending signals, or are stopped."""
        found = []
        for p in self.cell.restored:
            with contextlib.suppress(ProcessLookupError):
                if (status := procfs.status(p)).shd_pending | status.sig_pending:  # CRIU stops a process with SIGSTOP
                    found.append(p)
        return found

    def rewound_threads(self, pid: int, img: str) -> list[int]:
        """Return the threads of a restored process that will repeat a system call, according to the images in ``img``."""
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):  # it was killed
            alive = [tid for tid in procfs.threads(pid) if procfs.stat(pid, tid).state != "Z"]  # a zombie keeps its fatal signal pending
            return [tid for tid in alive if images.is_rewound(img, procfs.inner(pid, tid))]
        return []

    def on_resume(self) -> None:
        """Note that the restored guest has been thawed."""
        self._resumed_by = time.monotonic() + _RESUME_S

    async def wait_until_resumed(self) -> None:
        """Wait until each restored thread has run, because a signal cannot interrupt a system call that it has not repeated yet."""
        await asyncio.sleep(0)  # each signal blocks the event loop, and the next may be waiting
        first: dict[int, int] = {}
        while time.monotonic() < self._resumed_by:
            now = _runnable(self.cell.restored)
            first = now | first
            if all(ticks >= first[tid] + _RESUME_TICKS for tid, ticks in now.items()):
                break
            await asyncio.sleep(0.002)
        self._resumed_by = 0.0

    def signal(self, sig: int, origin: Origin | None, *, group: bool) -> None:
        """Send a signal to the root process or, with ``group``, to its whole process group, as a terminal does."""
        with contextlib.suppress(ProcessLookupError):
            if not group:
                self.cell.signal(0)  # after the root's exit, its PID may be another's
                self.kill(self.pid, sig, origin)
                return
            for p in self.in_group(group_of(self.pid)):
                with contextlib.suppress(ProcessLookupError):
                    self.kill(p, sig, origin)

    def kill(self, pid: int, sig: int, origin: Origin | None, *, reaches_parts: bool = False) -> None:
        """Send a signal in the name of ``origin`` to the process with the host PID ``pid``. Raises ``ProcessLookupError``."""
        self.held_pipes.hold(pid, sig)
        if origin is not None and sig not in (signal.SIGKILL, signal.SIGSTOP) and (reaches_parts or not is_reverse_deputy(pid)):
            uid = self.cell.spec.facts.uid
            if uid and {*procfs.status(pid).uids} != {uid}:  # a user can forge a deputy's report, and must not fool a set-user-ID program
                origin = dataclasses.replace(origin, uid=uid)
            try:
                self.cell.senders.kill(self.cell.init_pid, pid, sig, origin)
            except ProcessLookupError:
                raise
            except OSError as e:
                why = f"signal {sig} has reached it without its sender and value, or not at all ({e.strerror})"
                self.warnings.append(f"{why}; if it needs them, run it without moves or checkpoints")
            else:
                return
        if sig == signal.SIGCONT and is_reverse_deputy(pid):  # pending for the process, it would absorb one that the part needs
            syscalls.signal_thread(pid, sig, pid)
        else:
            os.kill(pid, sig)

    def page_out(self) -> None:
        """Swap the guest's memory out, as far as swap space allows, to free it for the host. Blocking."""
        for pid in self.pids():
            with contextlib.suppress(ProcessLookupError):
                page_out(pid)

    def cpu_s(self) -> float:
        """Return the CPU seconds of all processes that the guest has ever had, on any node."""
        with contextlib.suppress(FileNotFoundError):  # the cell has been removed
            self._cpu_s = self._cpu_offset_s + self.cell.guest_cgroup.cpu_s()
        return self._cpu_s

    def rss(self) -> int:
        """Return the resident bytes of the guest's processes."""
        rss = 0
        for p in self.pids():
            with contextlib.suppress(ProcessLookupError):
                rss += procfs.rss(p)
        return rss


def group_of(pid: int) -> int:
    """Return the process's group as the cell numbers it. Raises ``ProcessLookupError``."""
    return int(procfs.status_lines(pid, b"NSpgid")[0][-1])


def _runnable(pids: list[int]) -> dict[int, int]:
    """Return the CPU time, in clock ticks, of each runnable thread of these processes."""
    found: dict[int, int] = {}
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            stats = {tid: procfs.stat(pid, tid) for tid in procfs.threads(pid)}
            found |= {tid: stat.utime + stat.stime for tid, stat in stats.items() if stat.state == "R"}
    return found


def is_reverse_deputy(pid: int) -> bool:
    """Return whether the process would pass a signal with a sender on to a part, which has had it from its own deputy."""
    return procfs.program(pid) == "deputy-reverse"
