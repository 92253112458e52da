"""Snippets that take locks through a homefs mount."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tests.support.waiting import until

HOLD_FLOCK = """
    fd = os.open("file", os.O_RDWR | os.O_CREAT); fcntl.flock(fd, fcntl.LOCK_EX)
    say("held"); sys.stdin.readline()
"""
TRY_FLOCK = """
    try: fcntl.flock(os.open("file", os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX | fcntl.LOCK_NB); say("free")
    except BlockingIOError: say("taken")
"""


def eventually(ask: Callable[[], Any], wanted: Any) -> None:
    """What is told asynchronously (a RELEASE, the end of a connection) arrives."""
    got: list[Any] = []

    def asked() -> bool:
        got[:] = [ask()]
        return bool(got[0] == wanted)

    try:
        until(asked)
    except AssertionError:
        assert got == [wanted]
        raise
