"""Tracks a part's *relatives*, the other processes of its job, and delivers the signals that the part sends to them.

Each relative has a deputy at home, which forwards a signal like any other. The keeper's side is :mod:`mig.cell.split.relatives`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
from collections.abc import Callable, Collection, Iterable

from mig.agent.deputy_link import checked, signal_deputy
from mig.agent.guest import HomeGuest
from mig.agent.keepers import Keepers
from mig.kernel import portable, procfs
from mig.messages import split
from mig.messages.children import Origin

MAX_PLACEHOLDERS = 64
"""The number of relatives that a part can signal by PID. A signal to its process group reaches all of them."""
_POLL_S = 0.25
_RECEIPT_POLLS, _RECEIPT_S = 500, 0.002


class Relatives:
    """The relatives of one guest, which has none unless it is a part. ``own`` returns the PIDs of the guest's children."""

    def __init__(self, guest: HomeGuest, keepers: Keepers, own: Callable[[], Collection[int]]) -> None:
        self._guest, self._keepers, self._own = guest, keepers, own
        self._known: dict[int, procfs.Stat] = {}
        """The deputy of each relative, in the order in which they became known."""
        self._group_at_home = 0
        self._stopped: set[int] = set()
        """The relatives that the part has stopped, and whose placeholders are therefore stopped too."""

    @property
    def pids(self) -> list[int]:
        return list(self._known)

    def groups(self) -> dict[int, int]:
        """Return the process group of each relative that gets a placeholder in the part's cell."""
        return {pid: self._group(stat) for pid, stat in itertools.islice(self._known.items(), MAX_PLACEHOLDERS)}

    def _group(self, deputy: procfs.Stat) -> int:
        """Return a relative's process group as the part knows it. A root's deputy does not follow the root into a new group."""
        return self._guest.facts.pgid if deputy.pgid == self._group_at_home else deputy.pgid

    def start(self, pids: Iterable[int]) -> None:
        """Track these processes and their descendants from now on."""
        self._group_at_home = os.getpgid(self._guest.pid)
        self._scan(pids)
        self._guest.tasks.supervise(self._follow)

    async def _follow(self) -> None:
        sent = None
        while True:
            self._scan()
            continued = [pid for pid in self._stopped if procfs.state(pid) != "T"]
            self._stopped.difference_update(continued)
            if (now := (self._keepers.current, self.groups())) != sent or continued:
                sent = now
                self._keepers.send(split.Relatives(groups=now[1], continued=continued))
            if not self._known and now[0] is not None:
                return
            await asyncio.sleep(_POLL_S + len(self._known) / 100)

    def _scan(self, new: Iterable[int] = ()) -> None:
        todo, found, seen = [*self._known, *new], {}, {self._guest.pid, *self._own()}
        for pid in todo:
            with contextlib.suppress(ProcessLookupError):
                if pid not in seen and (stat := procfs.stat(pid)).start == self._known.get(pid, stat).start and _is_deputy(pid):
                    found[pid] = stat
                    todo += procfs.children(pid)
            seen.add(pid)
        self._known = found

    async def deliver(self, m: split.RelativeSignal) -> None:
        """Send the signal, and wait briefly until the deputies have read it, so that it does not arrive after the sender's exit status."""
        if not 0 < m.sig < signal.NSIG:
            return
        targets = [m.pid] if m.pid in self._known else []
        if m.group:
            self._scan()
            targets = [pid for pid, stat in self._known.items() if self._group(stat) == m.group and pid not in m.skip]
        for pid in targets:
            self._kill(pid, m.sig, checked(m.origin, self._guest.facts.uid))
        for _ in range(_RECEIPT_POLLS):
            if not (targets := [pid for pid in targets if procfs.state(pid) == "R"]):
                break
            await asyncio.sleep(_RECEIPT_S)
        if m.sig == signal.SIGSTOP and m.pid in self._known:
            self._stopped.add(m.pid)

    def _kill(self, pid: int, sig: int, origin: Origin | None) -> None:
        """Signal a relative if kill(2) would permit that to the guest's user."""
        with contextlib.suppress(ProcessLookupError):
            fd = portable.pidfd_open(pid)
            try:
                uids = procfs.status(pid).uids
                if procfs.stat(pid).start == self._known[pid].start and self._guest.facts.uid in (0, uids[0], uids[2]):
                    signal_deputy(fd, sig, origin)
            finally:
                os.close(fd)


def job_root(pid: int) -> int:
    """Return the deputy that has the job's standard error: for a part its topmost ancestor that is a deputy, and otherwise ``pid``."""
    with contextlib.suppress(ProcessLookupError):
        while (parent := procfs.stat(pid).ppid) > 1 and _is_deputy(parent):
            pid = parent
    return pid


def _is_deputy(pid: int) -> bool:
    """Return whether the process is a live deputy. The process that holds a guest's old memory is a deputy's child too."""
    try:
        return os.path.basename(os.readlink(f"/proc/{pid}/exe")).removesuffix(" (deleted)") == "deputy"
    except FileNotFoundError:
        return False
