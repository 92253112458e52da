"""Keep descriptor headroom for the parts of a move that must not fail.

A helper has one or two descriptors for each connection and pipe of its guest, so a move can exhaust them. The rollback, and everything
after the commit, cannot be aborted and must still find some.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import time

_PART = 16
"""The headroom is the hard RLIMIT_NOFILE divided by this number."""
_FEW, _RETRY_S = 8, 0.1


def hold_back() -> None:
    """Lower the soft RLIMIT_NOFILE at the start of a move, to set the headroom aside."""
    now, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(now, most - most // _PART), most))


def release() -> None:
    """Raise the soft RLIMIT_NOFILE to the hard limit, once the move is committed or aborted. Idempotent."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


async def wait_for_descriptors(seconds: float) -> None:
    """Wait until this process can open a few descriptors, but for at most ``seconds``."""
    deadline = time.monotonic() + seconds
    while not _can_open() and time.monotonic() < deadline:
        await asyncio.sleep(_RETRY_S)


def _can_open() -> bool:
    with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
        for _ in range(_FEW):
            opened.callback(os.close, os.eventfd(0, os.EFD_CLOEXEC))
        return True
    return False
