"""What a guest repeats is compared with what was delivered, and swallowed."""

from __future__ import annotations

import random

import pytest

from mig.channels import output_dedup
from mig.channels.output_dedup import BLOCK, OutputDedup


def record() -> tuple[OutputDedup, list[tuple[int, str]]]:
    told: list[tuple[int, str]] = []
    return OutputDedup(lambda at, text: told.append((at, text))), told


@pytest.mark.parametrize("lot", range(60))
def test_each_byte_is_delivered_once_whatever_happens(lot: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output_dedup, "BLOCK", 64)
    lots = random.Random(lot)
    text = bytes(lots.choice(b"ab") for _ in range(2000))
    d, told = record()
    out, at, marks = b"", 0, {0: 0}
    d.mark(0)
    for step in range(1, 60):
        what = lots.choice(("write", "write", "write", "mark", "forget", "rewind"))
        if what == "write":
            piece = text[at : at + lots.choice((1, 5, 64, 300))]
            at += len(piece)
            out += d.write(piece)
        elif what == "mark":
            d.mark(step)
            marks[step] = at
        elif what == "forget":
            before = lots.choice(list(marks))
            d.forget(before)
            marks = {n: p for n, p in marks.items() if n >= before}
        else:
            to = lots.choice(list(marks))
            assert d.has(to)
            d.rewind(to)
            at = marks[to]
            marks = {n: p for n, p in marks.items() if n <= to}
        assert text.startswith(out) and d.left == len(out) - at
    assert not told


@pytest.mark.parametrize("size", [100, BLOCK, 3 * BLOCK + 100])
@pytest.mark.parametrize("where", [0.0, 0.5, 0.99])
def test_a_difference_is_told_once_with_its_place(size: int, where: float) -> None:
    text = random.Random(size).randbytes(size)
    at = int(size * where)
    other = text[:at] + bytes((text[at] ^ 1,)) + text[at + 1 :]
    d, told = record()
    d.write(b"long before")
    d.mark(1)
    d.write(text)
    for new in (b"new", b""):  # what the reader has had stays what counts
        told.clear()
        d.rewind(1)
        assert d.write(other + b"new") == new
        ((said, why),) = told
        assert said <= at < said + BLOCK + 11 and why == "it writes something else"
        if at // BLOCK == size // BLOCK:  # in the last, which is not complete
            assert said == at


def test_memory_is_small_and_ends_with_the_last_mark() -> None:
    d, _ = record()
    d.mark(1)
    for _ in range(200):
        d.write(bytes(BLOCK))
    assert len(d._hashes) == 200
    d.mark(2)
    d.forget(2)
    assert not d._hashes and d.needed
    d.write(b"text")
    d.rewind(2)
    d.forget(-1)
    assert d.needed  # it still repeats
    assert d.write(b"texts") == b"s" and not d.needed
