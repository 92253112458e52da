"""A file server that records the opcode of each request, for tests of what a guest's work costs."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Iterator

import pytest

from tests.support.kernel.homefs_host import Home

ANSWERED = 0x80
"""Added to the opcode of a request that the host's relay has answered."""
RECORD = """
import os
from mig.homefs.channel import Channel
def recorded(self, message, *rest, dispatch=Channel._dispatch, fd=os.open({file!r}, os.O_WRONLY | os.O_APPEND)):
    if not message[5] and 0 < int.from_bytes(message[8:16], "little") < protocol.PREFETCH_NUMBER:  # else it is one of the relay's own
        os.write(fd, bytes([message[4] | 0x80 * bool(message[38] & protocol.IS_ANSWERED)]))
    dispatch(self, message, *rest)
Channel._dispatch = recorded
"""


class CountingHome(Home):
    """A home whose requests can be counted."""

    def __init__(self, change: str = "") -> None:
        self._opcodes = tempfile.NamedTemporaryFile(prefix="mig-homefs-requests-", buffering=0)  # noqa: SIM115
        super().__init__(change=RECORD.format(file=self._opcodes.name) + change)

    def requests(self) -> Counter[int]:
        """Return the number of requests of each opcode since the last call."""
        return Counter(self._opcodes.read())

    def end(self) -> None:
        super().end()
        self._opcodes.close()


@pytest.fixture
def home() -> Iterator[CountingHome]:
    h = CountingHome()
    try:
        yield h
    finally:
        h.end()
