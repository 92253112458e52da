"""The *survivors* of a guest: the processes that live on after its root has exited, such as daemons and background commands.

The guest ends with the last of them. Until then one of them is elected to stand in for the root wherever a move or a checkpoint needs one,
and the others count as its orphans (:mod:`mig.criu.orphans`). Home's side is :mod:`mig.agent.termination.root_exit`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Awaitable, Callable

from mig.cell.guest import Guest
from mig.cell.resources.proxies import Proxies
from mig.kernel import procfs
from mig.messages import home

_GRACE_S = 0.05
"""Seconds in which processes that die together with the root, of one Ctrl-C for example, may exit without counting as survivors."""
_CHECK_S = 0.2
"""Seconds between two checks of the survivors."""
_TWIN_S = 0.1
"""Seconds within which a signal that reaches both the successor and a survivor's own deputy counts as one."""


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

    def __init__(self, guest: Guest, proxies: Proxies, root_group: int | None) -> None:
        self._guest, self._proxies, self._root_group = guest, proxies, root_group
        guest.lose_root()
        self._signalled: dict[tuple[int, int, int], float] = {}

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
                ranks.append((stat.tty_nr == 0, _group(pid) != self._root_group, stat.start, pid))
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
            fd = os.pidfd_open(self._guest.pid)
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

    def note_signal(self, pid: int, sig: int, sender: int) -> None:
        """Record a signal that the deputy of survivor ``pid`` has received."""
        now = time.monotonic()
        self._signalled = {key: at for key, at in self._signalled.items() if now - at < 1} | {(pid, sig, sender): now}

    async def signal(self, sig: int, sender: int, *, group: bool, uid: int) -> None:
        """Deliver a signal that the successor has received: a terminal's to the root's group, any other to the top of each tree.

        A signal for a whole group or unit also reaches the survivors' own deputies, and must not arrive twice. Like kill(2), this skips
        processes that user ``uid`` may not signal.
        """
        if self._root_group is None:
            return  # it was meant for the root
        is_terminals = group and sig != signal.SIGCONT
        if not is_terminals:
            await asyncio.sleep(_TWIN_S)
        for pid in self._in_root_group() if is_terminals else {self._guest.pid, *self._guest.orphans()}.intersection(self._guest.pids()):
            with contextlib.suppress(ProcessLookupError):
                status = procfs.status(pid)
                is_twin = self._signalled.pop((status.nspid[-1], sig, sender), None) is not None
                if is_terminals or (not is_twin and uid in (0, status.uids[0], status.uids[2])):
                    os.kill(pid, sig)

    def _in_root_group(self) -> list[int]:
        members = []
        for pid in self._guest.pids():
            with contextlib.suppress(ProcessLookupError):
                if _group(pid) == self._root_group:
                    members.append(pid)
        return members


def _group(pid: int) -> int:
    """Return the process's group as the cell numbers it."""
    return int(procfs.status(pid).fields["NSpgid"].split()[-1])
