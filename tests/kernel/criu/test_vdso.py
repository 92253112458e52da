"""A process that goes on with another kernel's vdso, which CRIU can put into it on this kernel, too."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.criu import vdso
from tests.support.kernel.criu_guest import Guest, Start, guests, until

OTHER_VDSO = {"CRIU_FAULT": "127"}
"""FI_VDSO_TRAMPOLINES of CRIU's own tests: as if the kernel were another one than that of the dump."""


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    with guests(tmp_path) as begin:
        yield begin


def freeze(g: Guest, *, reading: bool) -> bool:
    """Whether it stands still now, and stands in the vdso or not."""
    g.group.freeze()
    if bool(vdso.first([g.pid])) == reading:
        return True
    g.group.thaw()
    return False


def test_a_program_that_reads_the_clock_all_the_time(start: Start) -> None:
    g = start("clock")
    assert not vdso.foreign([g.pid])
    until(lambda: freeze(g, reading=True), "a freeze inside")
    g.group.thaw()
    until(lambda: freeze(g, reading=False), "a freeze outside")
    g.dump()
    g.end()
    g.restore(env=OTHER_VDSO)
    g.group.thaw()
    g.group.add(g.pid)
    assert vdso.foreign([g.pid])
    at = len(g.lines())
    until(lambda: len(g.lines()) > at + 5, "it goes on")
    assert " " not in g.lines()[-1], "the time has stood still or gone back"
    until(lambda: freeze(g, reading=True), "a freeze inside of the other one")
