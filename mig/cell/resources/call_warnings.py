"""Warn of the guest's calls that succeed in a cell, but see or affect only the cell."""

from __future__ import annotations

import contextlib
import fcntl
from collections.abc import Callable
from functools import partial
from pathlib import Path

from mig.kernel.fanotify import ListingDetector
from mig.kernel.tracepoints import Counter, kernel_device
from mig.model import ProcessFacts
from mig.pids.proc_filter import foreign_path
from mig.pids.ranges import PidRange, merge

_AT_HOME, _UNMOVED = "run it at home (mosrun -h)", "if it looks for other programs, run it without moves or checkpoints"


class _Lookups:
    """Counts the calls of stat(3) and open(3) for /proc/PID with a PID outside ``own``. The constructor raises like a :class:`Counter`."""

    def __init__(self, cgroup: Path, own: list[PidRange]) -> None:
        self._cgroup, self._own, self._earlier = str(cgroup), own, 0
        self._counters = self._open()

    def _open(self) -> list[Counter]:
        with contextlib.ExitStack() as stack:
            condition = foreign_path(self._own)
            made = (Counter(f"syscalls/sys_enter_{call}", condition, cgroup=self._cgroup) for call in ("newfstatat", "openat"))
            counters = [stack.enter_context(contextlib.closing(counter)) for counter in made]
            stack.pop_all()
        return counters

    def add_own(self, pids: PidRange) -> None:
        self._own = merge([*self._own, pids])
        if self._counters:
            with contextlib.suppress(OSError):  # the old filter stays, and may warn in vain
                counters, earlier = self._open(), self.read()
                self.close()
                self._counters, self._earlier = counters, earlier

    def read(self) -> int:
        return self._earlier + sum(counter.read() for counter in self._counters)

    def close(self) -> None:
        self._earlier = 0
        while self._counters:
            self._counters.pop().close()


_Detector = Counter | ListingDetector | _Lookups


class CallWarnings:
    """The detectors for one guest on ``node``. Add them before it runs; that blocks while another process closes a tracepoint."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._detectors: list[tuple[_Detector, str]] = []
        self._lookups: _Lookups | None = None
        self._failure = ""

    def watch_processes(self, cgroup: Path, proc: str, own: list[PidRange]) -> None:
        """Detect searches of ``proc``, the cell's /proc: a listing, or a lookup of a PID outside ``own``.

        Without ``own``, or on an old kernel, only a ps that has looked one up in vain is detected.
        """
        warning = f"it has searched the processes on {self._node}, where it sees only its own; {_UNMOVED}"
        with contextlib.suppress(OSError):
            self._lookups = _Lookups(cgroup, own) if own else None
        if self._lookups is not None:
            self._detectors.append((self._lookups, warning))
        else:
            self._add(partial(Counter, "syscalls/sys_enter_exit_group", 'error_code == 1 && comm == "ps"', cgroup=str(cgroup)), warning)
        self._add(partial(ListingDetector, proc), warning)

    def add_own(self, pids: PidRange) -> None:
        """Take these PIDs for the guest's own from now on."""
        if self._lookups is not None:
            self._lookups.add_own(pids)

    def watch_signals(self, cgroup: Path, facts: ProcessFacts) -> None:
        """Detect signals to the guest's parent, and to its process group if that has its leader at home."""
        targets = [f"pid == {facts.ppid}"] * (facts.ppid > 1)
        if facts.pgid > 1 and facts.pgid not in facts.tree:
            group = f"pid == {facts.pgid} || pid == {-facts.pgid % (1 << 32)} || pid == {-facts.pgid % (1 << 64)}"
            targets += [group, '(pid == 0 && comm != "timeout")']  # timeout(1) has its own group
        if targets:
            warning = f"a signal that it has sent on {self._node} has not reached its parent or process group at home"
            signals = partial(Counter, "syscalls/sys_enter_kill", f"sig != 0 && ({' || '.join(targets)})", cgroup=str(cgroup))
            self._add(signals, f"{warning}; if it was meant for them, run it without moves or checkpoints")

    def watch_files(self, cgroup: Path, device: int) -> None:
        """Detect the requests about home's files, the mount ``device``, that this kernel grants itself."""
        what = f"it has locked a directory on {self._node}, which did not exclude processes on other nodes"
        locks = f"s_dev == {kernel_device(device)} && ret == 0"  # those of regular files are home's, and never get there
        self._add(partial(Counter, "filelock/flock_lock_inode", locks), f"{what}; lock a file instead, or {_AT_HOME}")
        what = f"it has used F_SETLEASE or F_NOTIFY on {self._node}, where they do not notice processes on other nodes"
        leases = f"cmd == {fcntl.F_SETLEASE} || cmd == {fcntl.F_NOTIFY}"
        self._add(partial(Counter, "syscalls/sys_enter_fcntl", leases, cgroup=str(cgroup)), f"{what}; {_AT_HOME}")

    def _add(self, make: Callable[[], _Detector], warning: str) -> None:
        try:
            self._detectors.append((make(), warning))
        except OSError as e:
            what = f"{self._node} cannot check whether its locks, seeks, watches and searches for processes work as at home ({e})"
            self._failure = f"{what}; run mosctl doctor there, or {_AT_HOME}"

    def take(self) -> list[str]:
        """Return the warnings that have become due. Each is returned once."""
        due = list(dict.fromkeys(warning for detector, warning in self._detectors if detector.read()))
        for detector, warning in self._detectors:
            if warning in due:
                detector.close()
        failure, self._failure = self._failure, ""
        return due + [failure] * bool(failure)

    def close(self) -> None:
        """Stop detecting. Idempotent."""
        while self._detectors:
            self._detectors.pop()[0].close()
