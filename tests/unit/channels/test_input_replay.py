"""What a guest has read is given to it once more."""

from __future__ import annotations

import os
import random
from collections.abc import Iterator

import pytest

from mig.channels import input_replay
from mig.channels.input_replay import InputLog


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> Iterator[InputLog]:
    """A record of small pieces, of which 4 are kept in memory."""
    monkeypatch.setattr(input_replay, "CHUNK", 64)
    monkeypatch.setattr(input_replay, "IN_MEMORY", 256)
    monkeypatch.setattr(input_replay, "MOST", 64 * 64)
    g = InputLog()
    yield g
    g.close()


@pytest.mark.parametrize("lot", range(60))
def test_it_reads_the_same_again(lot: int, small: InputLog) -> None:
    lots = random.Random(lot)
    text = lots.randbytes(3000)
    at, marks = 0, {0: 0}
    small.mark(0)
    for step in range(1, 60):
        what = lots.choice(("read", "read", "read", "mark", "forget", "rewind"))
        if what == "read":
            n = lots.choice((1, 5, 64, 300))
            if small.left:
                piece = small.replay(n)
                assert piece and piece == text[at : at + len(piece)]
            else:
                piece = text[at : at + n]
                small.add(piece)
            at += len(piece)
        elif what == "mark":
            small.mark(step)
            marks[step] = at
        elif what == "forget":
            before = lots.choice(list(marks))
            small.forget(before)
            marks = {n: p for n, p in marks.items() if n >= before}
        else:
            to = lots.choice(list(marks))
            assert small.has(to)
            small.rewind(to)
            at = marks[to]
            marks = {n: p for n, p in marks.items() if n <= to}


def test_space_is_used_again(small: InputLog) -> None:
    for i in range(100):
        small.mark(i)
        small.forget(i)
        small.add(os.urandom(640))
    assert os.fstat(small._file).st_size <= 64 * 14


def test_above_the_limit_no_mark_holds_until_the_next(small: InputLog, caplog: pytest.LogCaptureFixture) -> None:
    small.mark(1)
    small.add(bytes(5000))
    assert not small.has(1) and not small.needed and "cannot log the" in caplog.text
    small.add(b"nobody needs this")
    small.mark(2)
    small.add(b"text")
    small.rewind(2)
    assert small.replay(100) == b"text"
