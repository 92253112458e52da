"""A checkpoint at the guard is as home's, and only what differs from the last one has travelled."""

from __future__ import annotations

import dataclasses
import socket
import threading
from pathlib import Path

import pytest

from mig.checkpoints.disk import CheckpointDir, State
from mig.errors import MigError
from mig.guard import replicate
from mig.memory.checkpoint_pages import Damaged, Memory
from mig.memory.frames import PAGE
from mig.memory.source.fingerprints import Fingerprints
from mig.messages.guard import Counts, Refused
from mig.model import ProcessFacts

PID = 7
FACTS = ProcessFacts(PID, 1234, "boot", "job", 1000, 1000, 1, 7, 7, 0, 0, [7], [7])
MOST = 1 << 30


def save(kept: CheckpointDir, number: int, contents: dict[int, bytes]) -> None:
    last, memory = kept.last_memory(), kept.memory_for(number, 0)
    memory.begin()
    if last is not None:
        memory.follow(last)
        last.close()
    known = Fingerprints(memory.key)
    memory.key = known.key
    for addr, text in contents.items():
        memory.write(PID, addr, text)
        known.split(0, addr, text, keep=True)
    memory.finish({PID: [(a, a + PAGE) for a in contents]}, known, {PID: 0})
    memory.close()
    (kept.begin(number, 0, memory=True) / "core-7.img").write_bytes(b"registers %d" % number)
    kept.finish(number, State(FACTS, 5.0, "n2", rest={1: b"unread"}, settings=[{"a": 1}]), memory.size)


def carry(home: CheckpointDir, guard: CheckpointDir, number: int, most: int = MOST) -> int:
    """Send one; what went over the wire."""
    ours, theirs = socket.socketpair()

    def receive() -> None:
        try:
            replicate.receive(theirs, guard, most)
            answer: Counts | Refused = Counts()
        except MigError as e:
            answer = Refused(error=e.to_wire())
        with theirs:
            replicate.wire.send(theirs, **answer.to_map())

    t = threading.Thread(target=receive)
    t.start()
    try:
        with ours:
            return replicate.send(ours, home, number)
    finally:
        t.join()


@pytest.fixture
def both(tmp_path: Path) -> tuple[CheckpointDir, CheckpointDir]:
    for name in ("home", "guard"):
        (tmp_path / name).mkdir()
    return CheckpointDir(tmp_path / "home"), CheckpointDir(tmp_path / "guard")


def test_the_guard_gets_what_it_lacks(both: tuple[CheckpointDir, CheckpointDir]) -> None:
    home, guard = both
    contents = {PAGE * n: bytes([n]) * PAGE for n in range(1, 50)}
    for number, changed in ((1, 0), (2, 3), (3, 5), (4, 7)):
        for n in range(changed):
            contents[PAGE * (n + 1)] = bytes([number, n]) * (PAGE // 2)
        save(home, number, contents)
        sent = carry(home, guard, number)
        assert sent == len(contents if number == 1 else range(changed)) * PAGE + len("registers 1")
        img, state = guard.load(number)
        assert (img / "core-7.img").read_bytes() == b"registers %d" % number
        assert dataclasses.asdict(state) == dataclasses.asdict(home.state(number))
        memory = Memory.load(guard.memory(number))
        assert {a: b for a in contents for _, b in memory.read(PID, a, a + PAGE)} == contents
        memory.close()
        guard.drop(n for n in guard.numbers() if n < guard.needed(2))


def test_one_that_is_too_large_or_damaged_does_not_count(both: tuple[CheckpointDir, CheckpointDir]) -> None:
    home, guard = both
    save(home, 1, {PAGE: b"a" * PAGE})
    with pytest.raises(MigError, match="the guard accepts at most 0 MiB"):
        carry(home, guard, 1, most=PAGE)
    with open(home.memory(1) / f"{PID}.0", "r+b") as f:
        f.write(bytes(PAGE) + b"b")
    with pytest.raises((Damaged, MigError), match="not as it was saved"):
        carry(home, guard, 1)
    assert guard.numbers() == []


def test_a_refusal_is_reported_and_not_the_send_that_fails_after_it(both: tuple[CheckpointDir, CheckpointDir]) -> None:
    home, _ = both
    save(home, 1, {PAGE: b"a" * PAGE})
    ours, theirs = socket.socketpair()
    with theirs:
        replicate.wire.send(theirs, **Refused(error=MigError("its disk is full").to_wire()).to_map())
    with ours, pytest.raises(MigError, match="its disk is full"):
        replicate.send(ours, home, 1)
