"""The pager's model of an address space whose events are slow to come."""

from __future__ import annotations

import itertools
import select
from types import SimpleNamespace

import pytest

from mig.kernel import uffd
from mig.memory.pager import guest_spaces
from mig.memory.ranges import Spaces

FD, X, Z, N = 1, 0x100000, 0x300000, 0x10000


def test_a_munmap_that_is_reported_hours_late_does_not_discard_what_has_moved_there(monkeypatch: pytest.MonkeyPatch) -> None:
    reads = [[uffd.Event(uffd.EVENT_REMAP, Z, X, N)], [], [], [uffd.Event(uffd.EVENT_UNMAP, X, X + N)]]
    monkeypatch.setattr(uffd, "changing", lambda fd: bool(reads))
    monkeypatch.setattr(uffd, "registered", lambda fd, address: X <= address < X + N)
    monkeypatch.setattr(guest_spaces, "time", SimpleNamespace(sleep=lambda s: None, monotonic=itertools.count(step=3600).__next__))
    log = SimpleNamespace(used=0, read=lambda fd: reads.pop(0), rewrite=lambda *_: None)
    with select.epoll() as poll:
        guest = guest_spaces.GuestSpaces(log, poll, lambda: None)
        guest.owner[FD], guest.spaces[0] = 0, Spaces()
        guest.spaces[0].open(FD, [(X, X + N), (Z, Z + N)])
        while reads:
            guest.drain(FD)
    assert list(guest.spaces[0].left()) == [(Z, Z + N)]
