"""Detect that CRIU may have damaged the guest by dying in the middle of a dump.

CRIU injects parasite code into the guest's processes. If CRIU dies they usually return to their program, but sometimes they crash. Such
a crash is reported as a lost guest, not as its exit. A guest that has a checkpoint is killed and restarted to avoid the risk.

The injector that starts pre-copy (:mod:`mig.memory.inject`) takes a process with it if it dies at the wrong moment. That may be a child
whose parent does not notice, so the guest is treated in the same way, whatever its exit status.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterable, Iterator

from mig.criu.log import CriuKilled
from mig.memory import injection_notes

_CRASHES = (signal.SIGTRAP, signal.SIGSEGV)


class CriuCrash:
    """Tracks whether CRIU died while dumping the guest. ``saved`` returns whether a checkpoint exists; ``end`` kills the cell."""

    def __init__(self, saved: Callable[[], bool], end: Callable[[], None]) -> None:
        self._saved, self._end = saved, end
        self._known = asyncio.Event()
        self._known.set()
        self.possible = False
        """Whether CRIU died during the last dump."""
        self._notes = injection_notes.Reader()

    def injector_killed(self) -> str:
        """Return a message if a process of the guest was killed with the injector, else ""."""
        return self._notes.killed()

    @contextlib.contextmanager
    def injecting(self, pids: Iterable[int]) -> Iterator[None]:
        """Wrap the pre-copy of ``pids``. If the injector's death has killed one, kill the guest too if it has a checkpoint.

        Raises ``MoveFailed`` then, and from then on: a guest that has lost a process is neither moved nor checkpointed.
        """
        if not self.injector_killed():
            self._notes = injection_notes.Reader(pids)
        try:
            with self._notes.checked():
                yield
        finally:
            if self.injector_killed() and self._saved():
                self._end()

    @contextlib.contextmanager
    def risked(self) -> Iterator[None]:
        """Wrap a dump: record CRIU's death, and then kill the guest if it has a checkpoint."""
        self.possible = False
        self._known.clear()
        try:
            yield
        except CriuKilled:
            self.possible = True
            if self._saved():
                self._end()
            raise
        finally:
            self._known.set()

    async def explains(self, status: int) -> bool:
        """Return whether this wait status of the guest is to be blamed on the death of CRIU or the injector.

        Waits for a dump in progress, because the guest can crash before CRIU's death is noticed.
        """
        await self._known.wait()
        return bool(self.injector_killed()) or (self.possible and (self._saved() or _is_crash(status)))


def _is_crash(status: int) -> bool:
    return os.WIFSIGNALED(status) and os.WTERMSIG(status) in _CRASHES
