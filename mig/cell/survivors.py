"""The *survivors* of a guest: the processes that live on after its root has exited, such as daemons and background commands.

The guest ends with the last of them. Until then one of them is elected to stand in for the root wherever a move or a checkpoint needs one,
and the others count as its orphans (:mod:`mig.criu.orphans`). Home's side is :mod:`mig.agent.termination.root_exit`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import time
from collections.abc import Awaitable, Callable

from mig import timeouts
from mig.cell.guest import Guest, group_of
from mig.cell.resources.proxies import Proxies
from mig.deputy.duplicates import WINDOW_S, DuplicateFilter
from mig.kernel import portable, procfs
from mig.messages import home
from mig.messages.children import Origin

_GRACE_S = 0.05
"""Seconds in which processes that die together with the root, of one Ctrl-C for example, may exit without counting as survivors."""
_CHECK_S = 0.2
"""Seconds between two checks of the survivors."""
_HOLD_S = 0.25
"""Seconds for which a signal to the successor waits for the same one from the survivors' own deputies."""


async def any_left(guest: Guest) -> bool:
    """Return whether processes are left a moment after the root's exit."""
    deadline = time.monotonic() + _GRACE_S
    while guest.pids():
        if time.monotonic() > deadline:
            return True
        await asyncio.sleep(0.002)
    return False


class Survivors:
    """Follows the survivors in one cell. ``root_group``: the root's process group at home, or None until home has sent it."""

    def __init__(self, guest: Guest, proxies: Proxies, root_group: int | None, uid: int) -> None:
        self._guest, self._proxies, self._root_group, self._uid = guest, proxies, root_group, uid
        guest.lose_root()
        self._for_group: dict[tuple[int, int], float] = {}
        """When the deputy of a member of the root's group last reported a signal, by signal and sender."""
        self._duplicates = DuplicateFilter()
        self._held: list[tuple[float, int, int, Origin | None]] = []
        self._timer: asyncio.TimerHandle | None = None

    async def follow(self, report: Callable[[home.Survivors], Awaitable[None]]) -> None:
        """Keep a root elected, and ``report`` each change, until no process is left.

        A move or checkpoint that began with an earlier root cannot complete, because it verifies that its root is alive.
        """
        reported = None
        while self._guest.pids():
            self.elect()
            with contextlib.suppress(ProcessLookupError):  # one has just exited: the next pass sees the new state
                if (now := (self._guest.pid, self._describe())) != reported:
                    reported = now
                    await report(now[1])
            await self._wait()

    def elect(self) -> None:
        """Elect a root if the last one has exited. The terminal's session is preferred: only the root's session gets the terminal."""
        if self._guest.pid in self._guest.pids():
            return
        ranks = []
        for pid in self._guest.orphans():
            with contextlib.suppress(ProcessLookupError):
                stat = procfs.stat(pid)
                ranks.append((stat.tty_nr == 0, group_of(pid) != self._root_group, stat.start, pid))
        if ranks:
            self._guest.elect(min(ranks)[-1])

    def _describe(self) -> home.Survivors:
        tops = [procfs.inner(p) for p in (self._guest.pid, *self._guest.orphans())]
        in_group = self._root_group is None or bool(self._in_root_group())
        closed = self._proxies.release_closed(self._guest.pids)
        return home.Survivors(pids=tops, comm=procfs.comm(self._guest.pid), in_root_group=in_group, closed=closed)

    async def _wait(self) -> None:
        """Sleep until the next check, or until the elected root exits."""
        try:
            fd = portable.pidfd_open(self._guest.pid)
        except OSError:
            await asyncio.sleep(0.005)
            return
        loop, exited = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(fd, exited.set)
        try:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(exited.wait(), _CHECK_S)
        finally:
            loop.remove_reader(fd)
            os.close(fd)

    # -- signals ---------------------------------------------------------------------------------------------------------------

    def set_root_group(self, group: int) -> None:
        self._root_group = group

    def accept_direct(self, pid: int, sig: int, sender: int) -> bool:
        """Record a signal that the deputy of survivor ``pid`` has received, and return False if the successor has delivered it already."""
        now = self._catch_up()
        is_known = now - self._for_group.get((sig, sender), -math.inf) < _HOLD_S  # spares a scan for each member of a large group
        if not is_known and pid in map(self._guest.numbers().get, self._in_root_group()):
            self._for_group = {key: at for key, at in self._for_group.items() if now - at < WINDOW_S} | {(sig, sender): now}
        return self._duplicates.is_new((pid, sig, sender), now, is_direct=True)

    def signal(self, sig: int, sender: int, origin: Origin | None, *, group: bool, may_wait: bool) -> None:
        """Deliver a signal that the successor has received: a terminal's to the root's group, any other to the top of each tree.

        With ``may_wait`` it is held back briefly, because the reports of other deputies show whether it was meant for the root's group.
        """
        if self._root_group is None:
            return  # it was meant for the root
        if group and sig != signal.SIGCONT:
            for pid in self._in_root_group():
                with contextlib.suppress(ProcessLookupError):
                    self._guest.kill(pid, sig, origin)
            return
        now = self._catch_up()
        self._held.append((now, sig, sender, origin))
        if not may_wait:
            self.flush()
        elif len(self._held) == 1:
            self._timer = asyncio.get_running_loop().call_later(_HOLD_S * timeouts.factor(), self.flush)

    def _catch_up(self) -> float:
        """Return the time of the latest signal. Deliver those that are overdue after a stall, before their duplicates expire."""
        now = self._guest.signal_time()
        if self._held and now - self._held[0][0] > _HOLD_S * timeouts.factor():
            self.flush()
        return now

    def flush(self) -> None:
        """Deliver the signals that are held back. Like kill(2), this skips processes that the guest's user may not signal."""
        if self._timer is not None:
            self._timer.cancel()
        held, self._held = self._held, []
        for now, sig, sender, origin in held:
            is_for_group = now - self._for_group.get((sig, sender), -math.inf) < _HOLD_S * timeouts.factor() + WINDOW_S
            eligible = self._in_root_group() if is_for_group else self._guest.pids()
            for pid in {self._guest.pid, *self._guest.orphans()}.intersection(eligible):
                with contextlib.suppress(ProcessLookupError):
                    status = procfs.status(pid)
                    is_allowed = self._uid in (0, status.uids[0], status.uids[2])
                    if is_allowed and self._duplicates.is_new((status.nspid[-1], sig, sender), now, is_direct=False):
                        self._guest.kill(pid, sig, origin)

    def _in_root_group(self) -> list[int]:
        return self._guest.in_group(self._root_group)
