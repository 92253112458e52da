"""Guard pages and damaged pages: marks in the page table of a process, which are no data, and which end nothing but an access to them."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.criu.hide_memory import read_areas
from mig.kernel import pagemap, uffd
from mig.memory.frames import PAGE, Kind, Range
from mig.memory.pager.stream import Stream
from mig.memory.source import precopy, tracking
from mig.memory.source.fingerprints import Fingerprints
from mig.memory.source.pusher import Memory, MemoryLost, Pusher
from mig.memory.source.sender import Sender
from tests.guests.build import Guests, build
from tests.support.kernel.tracked_memory import Store

EVERY = 16
MIB = 8


@pytest.fixture(scope="module")
def guests(tmp_path_factory: pytest.TempPathFactory) -> Guests:
    return build(tmp_path_factory.mktemp("guests"))


class Marked:
    """A program of which each 16th page is a guard page and the next one a damaged one."""

    def __init__(self, program: Path) -> None:
        self.process = subprocess.Popen([program, str(MIB), str(EVERY), "damaged"], stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None and self.process.stdout.readline() == "ok 0\n"
        self.pid = self.process.pid
        whole = [a.mapping for a in read_areas(self.pid) if a.hidden and a.size >= MIB * 7 << 17]
        self.start, self.end = next((m.end - (MIB << 20), m.end) for m in whole)

    def memory(self) -> Memory:
        mem, maps = (os.open(f"/proc/{self.pid}/{name}", os.O_RDONLY) for name in ("mem", "pagemap"))
        return Memory(mem, maps, [(self.start, self.end)], {})

    def end_it(self) -> None:
        self.process.kill()
        self.process.wait()


@pytest.fixture
def marked(guests: Guests) -> Iterator[Marked]:
    m = Marked(guests.marks)
    yield m
    m.end_it()
    assert m.process.stdout is not None
    m.process.stdout.close()


def numbers(m: Marked, ranges: list[tuple[int, int]]) -> set[int]:
    return {(at - m.start) // PAGE % EVERY for a, b in ranges for at in range(a, b, PAGE)}


def test_a_guard_page_is_no_data(marked: Marked) -> None:
    """By the scan, and by the file's entries, which tell root what kind of mark it is."""
    maps = os.open(f"/proc/{marked.pid}/pagemap", os.O_RDONLY)
    try:
        assert numbers(marked, list(pagemap.contents(maps, marked.start, marked.end))) == set(range(1, EVERY))
        assert numbers(marked, list(pagemap._read(maps, marked.start, marked.end))) == set(range(1, EVERY))
    finally:
        os.close(maps)


@pytest.mark.parametrize("how", ["tracked", "compare"])
def test_pages_behind_a_mark_go_before_the_freeze(marked: Marked, how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(tracking.WATCHING, how)
    tracker = tracking.start([precopy.Process(0, marked.pid, [(marked.start, marked.end)])], store := Store(), max_rounds=2)
    try:
        assert tracker.rounds().bytes
        assert {(addr - marked.start) // PAGE % EVERY for _, addr in store.pages} <= set(range(2, EVERY))
        current = [(r.start, r.end) for r in tracker.current([precopy.Process(0, marked.pid, [(marked.start, marked.end)])])]
        assert numbers(marked, current) <= set(range(2, EVERY))
    finally:
        tracker.close()


@pytest.mark.parametrize("marks", [True, False])
def test_a_damaged_page_is_told_and_the_others_are_sent(marked: Marked, marks: bool) -> None:
    here, there = socket.socketpair()
    memory, stream = marked.memory(), Stream(there)
    push = Pusher(Sender(here), Fingerprints(), {0: memory}, marks=marks)
    wanted = [Range(0, marked.start + PAGE, marked.start + EVERY * PAGE)]
    try:
        if not marks:
            with pytest.raises(MemoryLost, match="is damaged, and the other node cannot"):
                push.send(wanted)
            return
        assert push.send(wanted)
        here.close()
        told: dict[Kind, set[int]] = {}
        with pytest.raises(EOFError):
            while True:
                for f in stream.frames():
                    first, pages = (f.addr - marked.start) // PAGE, f.length // PAGE if f.kind is Kind.DATA else f.length
                    told.setdefault(f.kind, set()).update(range(first, first + pages))
        assert told == {Kind.DATA: set(range(2, EVERY)), Kind.DAMAGED: {1}}
    finally:
        here.close()
        stream.close()
        memory.close()


def test_memory_of_a_process_that_has_ended_is_lost(marked: Marked) -> None:
    memory = marked.memory()
    try:
        assert [a for a, _ in memory.read(marked.start, 4 * PAGE)] == [marked.start + 2 * PAGE]
        marked.end_it()
        with pytest.raises(MemoryLost, match="gone"):
            list(memory.read(marked.start, 4 * PAGE))
    finally:
        memory.close()


def test_this_kernel_marks_damaged_pages() -> None:
    assert uffd.poisons() and pagemap.guard()
