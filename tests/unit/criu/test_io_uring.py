"""What travels of an io_uring."""

from __future__ import annotations

import dataclasses

import pytest

from mig.criu import io_uring
from mig.criu.io_uring import Ring
from mig.errors import CannotMove

RING = Ring(4, 0, 256, 512, 7, 0x1000, 0x4000, 0x4000, 0x8000)


def test_it_arrives_as_it_was() -> None:
    other = dataclasses.replace(RING, fd=9, count=0)
    assert io_uring.unpacked(io_uring.packed([RING, other])) == [RING, other]
    assert io_uring.unpacked([]) == []


@pytest.mark.parametrize("wrong", [{"requests": 0}, {"requests": 1 << 20}, {"results": -1}, {"count": 1 << 60}, {"count": -1}])
def test_what_no_kernel_would_tell_is_refused(wrong: dict[str, int]) -> None:
    with pytest.raises(OSError, match="no io_uring"):
        io_uring.unpacked(io_uring.packed([dataclasses.replace(RING, **wrong)]))
    with pytest.raises(OSError, match="no io_uring"):
        io_uring.unpacked(io_uring.packed([RING])[:-1])


def test_where_it_can_go() -> None:
    here = [0, 4, 8, 12, 64]
    io_uring.must_suit(here, here, "n2")
    io_uring.must_suit(io_uring.STORES, here, "n2")
    for theirs in ([], [0, 64, 128, 192, 320]):
        with pytest.raises(CannotMove, match="n2"):
            io_uring.must_suit(theirs, here, "n2")
    with pytest.raises(CannotMove):
        io_uring.must_suit([], [], "n2")
