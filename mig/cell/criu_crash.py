"""Detect that CRIU may have damaged the guest by dying in the middle of a dump.

CRIU injects parasite code into the guest's processes. If CRIU dies they usually return to their program, but sometimes they crash. Such
a crash is reported as a lost guest, not as its exit. A guest that has a checkpoint is killed and restarted to avoid the risk.

The injector that starts pre-copy (:mod:`mig.memory.inject`) changes a thread's registers too, and its death is noticed only after the
crash. So a guest with a checkpoint is also restarted if it crashes between the start of pre-copy and the dump.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterator

from mig.criu.log import CriuKilled

_CRASHES = (signal.SIGTRAP, signal.SIGSEGV)


class CriuCrash:
    """Tracks whether CRIU died while dumping the guest. ``saved`` returns whether a checkpoint exists; ``end`` kills the cell."""

    def __init__(self, saved: Callable[[], bool], end: Callable[[], None]) -> None:
        self._saved, self._end = saved, end
        self._known = asyncio.Event()
        self._known.set()
        self.possible = False
        """Whether CRIU died during the last dump."""
        self._is_injected = False

    def begin_precopy(self) -> None:
        """Record that the injector is about to trace the guest."""
        self._is_injected = True

    def injector_explains(self, status: int) -> bool:
        """Return whether the injector's death may have caused this wait status, and a checkpoint can undo that."""
        return self._is_injected and self._saved() and _is_crash(status)

    @contextlib.contextmanager
    def risked(self) -> Iterator[None]:
        """Wrap a dump: record CRIU's death, and then kill the guest if it has a checkpoint."""
        self.possible = self._is_injected = False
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
        """Return whether this wait status of the guest is to be blamed on CRIU's death.

        Waits for a dump in progress, because the guest can crash before CRIU's death is noticed.
        """
        await self._known.wait()
        return self.possible and (self._saved() or _is_crash(status))


def _is_crash(status: int) -> bool:
    return os.WIFSIGNALED(status) and os.WTERMSIG(status) in _CRASHES
