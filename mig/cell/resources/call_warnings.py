"""Warn of the guest's calls that succeed in a cell, but see or affect only the cell."""

from __future__ import annotations

import fcntl
from collections.abc import Callable
from functools import partial
from pathlib import Path

from mig.kernel.fanotify import ListingDetector
from mig.kernel.tracepoints import Counter, kernel_device
from mig.model import ProcessFacts

_AT_HOME, _UNMOVED = "run it at home (mosrun -h)", "if it looks for other programs, run it without moves or checkpoints"
_Detector = Counter | ListingDetector


class CallWarnings:
    """The detectors for one guest on ``node``. Add them before it runs; that blocks while another process closes a tracepoint."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._detectors: list[tuple[_Detector, str]] = []
        self._failure = ""

    def watch_processes(self, cgroup: Path, proc: str) -> None:
        """Detect searches of ``proc``, the cell's /proc: a listing, or a ps that has looked up a PID in vain."""
        warning = f"it has searched the processes on {self._node}, where it sees only its own; {_UNMOVED}"
        self._add(partial(Counter, "syscalls/sys_enter_exit_group", 'error_code == 1 && comm == "ps"', cgroup=str(cgroup)), warning)
        self._add(partial(ListingDetector, proc), warning)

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
