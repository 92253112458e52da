"""What a CRIU that dies in the middle of a dump may have done to the guest.

CRIU runs code of its own in the guest's processes.  Mostly they find back into their program without it; in some moments they crash.
That is no end of their own, and a guest that can be started again from a checkpoint takes no such chance.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterator

from mig.criu.log import CriuKilled

_CRASHES = (signal.SIGTRAP, signal.SIGSEGV)


class Harm:
    """``saved``: whether the guest has a checkpoint; ``end``: kills its cell."""

    def __init__(self, saved: Callable[[], bool], end: Callable[[], None]) -> None:
        self._saved, self._end = saved, end
        self._known = asyncio.Event()
        self._known.set()
        self.possible = False
        """Whether CRIU has died in the last dump."""

    @contextlib.contextmanager
    def risked(self) -> Iterator[None]:
        """Around a dump."""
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
        """Whether the guest's end with this wait status is a loss.  It crashes before anybody has heard of CRIU's death."""
        await self._known.wait()
        return self.possible and (self._saved() or (os.WIFSIGNALED(status) and os.WTERMSIG(status) in _CRASHES))
