"""Release the flock(2) and OFD locks of an inherited file that the guest and all processes at home have closed.

The kernel would do that at the last close, but the agent, the file server and the keeper hold duplicates until the guest exits.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Collection

from mig.homefs.callers import HAS_CLOSED, UNLOCK_CLOSED
from mig.kernel import filelocks

_SCANS = 3
"""Number of searches for a holder, each of which may miss a descriptor that is being duplicated or inherited."""


class ClosedLocks:
    """The check of one guest's shared files.

    ``ask`` sends a query about an index and a number of links to the keeper. ``helpers`` returns the PIDs that do not count as holders.
    """

    def __init__(self, ask: Callable[[str, int, int], Awaitable[bool]], helpers: Callable[[], Collection[int]]) -> None:
        self._ask, self._helpers = ask, helpers
        self._holders: dict[int, tuple[int, int] | None] = {}  # by index: the result of the last search at home
        self._is_checking = False
        self._copies: list[int] = []  # those of the check under way

    def close(self) -> None:
        """Let go of the files at the guest's exit. A search in a thread may still use the descriptors, so they stay open."""
        for fd in self._copies:
            with open(os.devnull, "rb") as null:
                os.dup2(null.fileno(), fd, inheritable=False)
        self._copies = []

    async def check(self, files: dict[int, int]) -> None:
        """Check our descriptors ``files``, by index, unless a check is under way. A lock is released by the second that finds no holder."""
        if not self._is_checking:
            self._is_checking = True
            try:
                with contextlib.ExitStack() as copies:  # the guest may exit meanwhile
                    due = {index: os.dup(fd) for index, fd in files.items() if self._may_be_closed(index, fd)}
                    for fd in due.values():
                        copies.callback(os.close, fd)
                    self._copies = list(due.values())
                    for index, fd in due.items():
                        await self._check(index, fd)
            finally:
                self._is_checking, self._copies = False, []

    def _may_be_closed(self, index: int, fd: int) -> bool:
        holder = self._holders.get(index)
        return bool(filelocks.held("self", fd).keys() - {"POSIX"}) and (holder is None or not filelocks.is_shared(fd, *holder))

    async def _check(self, index: int, fd: int) -> None:
        links, was_alone = os.fstat(fd).st_nlink, self._holders.get(index, ()) is None
        if was_alone and not await self._ask(HAS_CLOSED, index, links):
            return
        self._holders[index] = await asyncio.to_thread(_find_holder, fd, self._helpers())
        if was_alone and self._holders[index] is None and fd in self._copies and await self._ask(UNLOCK_CLOSED, index, links):
            filelocks.unlock(fd)  # a keeper has no duplicate of what was closed before the guest arrived


def _find_holder(fd: int, helpers: Collection[int]) -> tuple[int, int] | None:
    return next((found[fd] for _ in range(_SCANS) if (found := filelocks.holders([fd], helpers))), None)
