"""Answer home when it and the guest map the same file: report the guest's mappings, and freeze the guest until it is moved home."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from mig.cell.guest import Guest
from mig.cell.resources.pending_opens import PendingOpens
from mig.deputy import short_writes
from mig.homefs.client.prefetch import is_homes
from mig.homefs.inode_numbers import may_be
from mig.kernel import procfs
from mig.messages.cell_queries import Answer, Mapped, StandStill
from mig.messages.message import Message

_FUTEX_WAITV = 449


async def answer(
    guest: Guest, m: Mapped | StandStill, tell: Callable[[Message], Awaitable[None]], opens: PendingOpens, is_held: Callable[[], bool]
) -> None:
    """Report whether the guest maps a file, or freeze or thaw the guest, as ``m`` requests.

    ``is_held`` means that a move or checkpoint has already frozen the guest, so the freezer is left alone. A thread that waits in the
    kernel for home's reply freezes only after that reply. A thaw makes the pending ``opens`` fail.
    """
    if isinstance(m, Mapped):
        on = await asyncio.to_thread(_has_mapped, guest.pids(), m.ino, m.sleeps)
    else:
        while opens and not m.on:
            await (asyncio.sleep(0.01) if is_held() else asyncio.to_thread(opens.fail))
        opens.is_stalled, on = m.on, m.on or is_held()
        if not is_held():
            group = guest.cell.guest_cgroup
            group.begin_to_freeze() if on else short_writes.thaw(group)
    await tell(Answer(id=m.id, on=on))


def _has_mapped(pids: list[int], ino: int, sleeps: bool) -> bool:
    """Return whether a process has a shared mapping of inode ``ino`` and, with ``sleeps``, waits on a futex in it.

    Paths are not compared, because a file may have lost the name it was mapped under, as with every sem_open(3) semaphore.
    """
    for pid in pids:
        areas = [v for v in procfs.shared_maps(pid) if may_be(v.ino, ino) and is_homes(v.path)]
        if areas and (not sleeps or _sleeps_in(pid, areas)):
            return True
    return False


def _sleeps_in(pid: int, areas: list[procfs.Mapping]) -> bool:
    """Return whether a thread of ``pid`` waits on a futex in ``areas``.

    The futex address is the first argument of every single-futex call, and stays in its register for restart_syscall(2).
    """
    tids = []
    with contextlib.suppress(ProcessLookupError):
        tids = procfs.threads(pid)
    for tid in tids:
        with contextlib.suppress(ProcessLookupError):
            call = procfs.syscall(pid, tid)
            if call and call.args and (call.nr == _FUTEX_WAITV or any(v.start <= call.args[0] < v.end for v in areas)):
                return True
    return False
