"""Delivers a service manager's signal once to a guest at home.

There the guest and its deputy are in the same unit.  A manager that signals the whole unit reaches the guest directly, and the deputy's
copy would be a second signal, which interrupts the clean-up of many programs.  But a manager may also signal the main process alone.  A
sentinel tells the two apart: an idle process of the same user, placed in the unit as the guest is, which reports the signals that it gets.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import time
from collections.abc import Callable
from typing import NamedTuple

from mig import paths, timeouts
from mig.deputy import link
from mig.kernel import oom, procfs
from mig.kernel.ready import readable

MANAGERS = ("systemd", "slurmstepd", "condor_procd")
"""Names of the service managers whose signals are deduplicated. Signals from other senders are never held back."""
WINDOW_S = 1.0
"""The longest time between a manager's signal to the deputy and to the sentinel.  A signal to the deputy alone is that late."""
_REMEMBERED_S = 10.0
"""How long the sentinel's report waits for the deputy's, which passes through the agent."""


class _Held(NamedTuple):
    key: tuple[int, int]
    """Signal and sender."""
    pid: int
    deliver: Callable[[], None]


class _Report(NamedTuple):
    key: tuple[int, int]
    when: float
    matched: set[int]
    """The processes whose deputy has reported the same signal."""

    def explains(self, held: _Held) -> bool:
        """Return whether ``held`` duplicates this signal. That is true at most once for each process."""
        if held.key != self.key or held.pid in self.matched:
            return False
        self.matched.add(held.pid)
        return True


class Sentinel:
    """The sentinel process, and the signals that are held back for it. Until :meth:`start` every signal is delivered at once."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._link: socket.socket | None = None
        self._seen: list[_Report] = []
        """The sentinel's recent reports. Each stands for one direct signal to every process of the guest."""
        self._held: list[_Held] = []

    def start(self, uid: int, gid: int) -> int:
        """Start the process; returns its pid once it catches signals.  It is killed with the cell.  Raises ``OSError``."""
        self._link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs, oom.unprotected():
            self._process = subprocess.Popen(
                ["mig-sentinel"], executable=paths.libexec() / "deputy", env={"DEPUTY": f"{theirs.fileno()},0,mig-sentinel"},
                pass_fds=[theirs.fileno()], user=uid, group=gid, extra_groups=[], cwd="/", start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
            )  # fmt: skip
        self._link.settimeout(timeouts.LOCAL())
        self._link.recv(link.MAX_PACKET)  # its hello
        self._link.setblocking(False)
        return self._process.pid

    async def watch(self) -> None:
        """Match the sentinel's signal reports with the deputy's, until the sentinel exits or the task is cancelled."""
        while self._link is not None and (packet := await asyncio.get_running_loop().sock_recv(self._link, link.MAX_PACKET)):
            if isinstance(got := link.unpack(packet), link.Signal) and _is_manager(got.pid):
                report = _Report((got.sig, got.pid), time.monotonic(), set())
                self._seen.append(report)
                self._held = [held for held in self._held if not report.explains(held)]

    def forward(self, pid: int, sig: int, sender: int, deliver: Callable[[], None]) -> None:
        """Call ``deliver`` for a signal that the deputy of process ``pid`` received, unless that process also received it directly."""
        held = _Held((sig, sender), pid, deliver)
        self._seen = [report for report in self._seen if time.monotonic() - report.when < _REMEMBERED_S]
        if self._link is None or not _is_manager(sender):
            deliver()
        elif not any(report.explains(held) for report in self._seen):
            self._held.append(held)
            asyncio.get_running_loop().call_later(WINDOW_S * timeouts.factor(), self._due, held)

    def _due(self, held: _Held) -> None:
        if self._process is None or self._link is None or held not in self._held:
            return
        state = procfs.state(self._process.pid)
        if state == "R" or (state == "S" and readable(self._link, seconds=0)):  # a busy machine: its report is on the way
            asyncio.get_running_loop().call_later(0.05, self._due, held)
        else:
            self._release(held)

    def flush(self) -> None:
        """Deliver all held-back signals now, because the guest is about to leave."""
        for held in list(self._held):
            self._release(held)

    def _release(self, held: _Held) -> None:
        if held in self._held:
            self._held.remove(held)
            held.deliver()

    def close(self) -> None:
        """End the process; idempotent."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        if self._link is not None:
            self._link.close()
        self._process = self._link = None


def _is_manager(pid: int) -> bool:
    with contextlib.suppress(ProcessLookupError):
        return pid > 0 and procfs.comm(pid) in MANAGERS
    return False
