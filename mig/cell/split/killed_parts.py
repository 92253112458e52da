"""Tells when a part may still be running although its reverse deputy has died.

SIGKILL ends the reverse deputy at once, and the parent's ``wait`` returns. If the parent then rewrote the part's output file, the part
could still overwrite that. So :mod:`mig.cell.resources.output_order` holds the guest's changes until home has seen the part end.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
from collections.abc import Callable, Collection

from mig.kernel import portable
from mig.kernel.ready import readable


class KilledParts:
    """The parts of one guest that home counts as running. ``epoll`` is ready while the reverse deputy of one of them is dead."""

    def __init__(self, epoll: select.epoll) -> None:
        self._epoll = epoll
        self._pidfds: dict[int, int] = {}
        self._changed = asyncio.Event()

    def update(self, pids: Collection[int], find: Callable[[int], int | None]) -> None:
        """Watch the reverse deputies with these PIDs in the cell. ``find`` returns the host PID of one."""
        for pid in self._pidfds.keys() - pids:
            self._epoll.unregister(self._pidfds[pid])
            os.close(self._pidfds.pop(pid))
        for pid in set(pids) - self._pidfds.keys():
            with contextlib.suppress(ProcessLookupError):
                if (here := find(pid)) is not None:
                    self._pidfds[pid] = portable.pidfd_open(here)
                    self._epoll.register(self._pidfds[pid], select.EPOLLIN)
        self._changed.set()

    @property
    def exist(self) -> bool:
        """Whether a part is running whose reverse deputy has died."""
        return bool(self._pidfds and readable(*self._pidfds.values(), seconds=0))

    async def wait(self) -> None:
        """Wait until there is none."""
        while self.exist:
            self._changed.clear()
            await self._changed.wait()

    def close(self) -> None:
        self.update((), lambda pid: None)
