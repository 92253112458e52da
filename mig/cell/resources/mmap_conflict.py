"""The guest uses memory of a file that home uses too: home asks what it has mapped, and has it stand still before it comes home."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from mig.cell.guest import Guest
from mig.homefs.client.prefetch import is_homes
from mig.homefs.inode_numbers import may_be
from mig.kernel import procfs
from mig.messages.home import Answer, Mapped, StandStill
from mig.messages.message import Message

_FUTEX_WAITV = 449


async def answer(guest: Guest, m: Mapped | StandStill, tell: Callable[[Message], Awaitable[None]], *, stands: bool) -> None:
    """Answer home.  ``stands``: a move or a checkpoint holds the guest already, and CRIU may be at work in it.

    A thread of a guest that stands still and waits for home's answer in the kernel stands only when it has that.
    """
    on = True
    if isinstance(m, Mapped):
        on = await asyncio.to_thread(_has_mapped, guest.pids(), m.ino, m.sleeps)
    elif not stands:
        on = m.on
        group = guest.cell.guest_cgroup
        group.begin_to_freeze() if on else group.thaw()
    await tell(Answer(id=m.id, on=on))


def _has_mapped(pids: list[int], ino: int, sleeps: bool) -> bool:
    """By the inode alone: a file may be mapped under a name that it has lost, as every semaphore is that sem_open(3) creates."""
    for pid in pids:
        areas = [v for v in procfs.shared_maps(pid) if may_be(v.ino, ino) and is_homes(v.path)]
        if areas and (not sleeps or _sleeps_in(pid, areas)):
            return True
    return False


def _sleeps_in(pid: int, areas: list[procfs.Mapping]) -> bool:
    """The futex is the first argument of each call that waits for a single one, and stays in its register for restart_syscall(2)."""
    tids = []
    with contextlib.suppress(ProcessLookupError):
        tids = procfs.threads(pid)
    for tid in tids:
        with contextlib.suppress(ProcessLookupError):
            call = procfs.syscall(pid, tid)
            if call and call.args and (call.nr == _FUTEX_WAITV or any(v.start <= call.args[0] < v.end for v in areas)):
                return True
    return False
