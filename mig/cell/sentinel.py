"""Delivers a service manager's signal once to a guest at home.

There the guest and its deputy are in the same unit.  A manager that signals the whole unit reaches the guest directly, and the deputy's
copy would be a second signal, which interrupts the clean-up of many programs.  But a manager may also signal the main process alone.  A
sentinel tells the two apart: an idle process of the same user, placed in the unit as the guest is, which reports the signals that it gets.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import subprocess
import time
from collections.abc import Callable

from mig import paths, timeouts
from mig.deputy import link
from mig.kernel import procfs
from mig.kernel.ready import readable

MANAGERS = ("systemd", "slurmstepd", "condor_procd")
"""Names of the service managers whose signals are deduplicated. Signals from other senders are never held back."""
WINDOW_S = 1.0
"""The longest time between a manager's signal to the deputy and to the sentinel.  A signal to the deputy alone is that late."""
_REMEMBERED_S = 10.0
"""How long the sentinel's report waits for the deputy's, which passes through the agent."""


class Sentinel:
    """The sentinel process, and the signals that are held back for it. Until :meth:`start` every signal is delivered at once."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._link: socket.socket | None = None
        self._seen: dict[tuple[int, int], float] = {}
        """When the sentinel got a signal that the deputy has not reported yet, by number and sender."""
        self._held: list[tuple[tuple[int, int], Callable[[], None]]] = []

    def start(self, uid: int, gid: int) -> int:
        """Start the process; returns its pid once it catches signals.  It is killed with the cell.  Raises ``OSError``."""
        self._link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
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
                key = got.sig, got.pid
                if (held := next((h for h in self._held if h[0] == key), None)) is not None:
                    self._held.remove(held)
                else:
                    self._seen[key] = time.monotonic()

    def forward(self, sig: int, sender: int, deliver: Callable[[], None]) -> None:
        """Call ``deliver`` for a signal that the deputy received, unless the guest also received it directly."""
        if self._link is None or not _is_manager(sender):
            deliver()
        elif time.monotonic() - self._seen.pop((sig, sender), -math.inf) >= _REMEMBERED_S:
            self._held.append(held := ((sig, sender), deliver))
            asyncio.get_running_loop().call_later(WINDOW_S * timeouts.factor(), self._due, held)

    def _due(self, held: tuple[tuple[int, int], Callable[[], None]]) -> None:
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

    def _release(self, held: tuple[tuple[int, int], Callable[[], None]]) -> None:
        if held in self._held:
            self._held.remove(held)
            held[1]()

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
