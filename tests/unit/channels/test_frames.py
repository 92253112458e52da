"""The channel's frames survive any cutting, and nonsense is refused."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mig.channels.frames import MAX_PAYLOAD, Decoder, Frame, FrameError, Kind, header, number

some_frames = st.lists(st.tuples(st.sampled_from(Kind), st.binary(max_size=300)), max_size=8)


def feed(decoder: Decoder, data: bytes) -> list[Frame]:
    frames = []
    while data:
        n = min(len(data), len(space := decoder.space()))
        space[:n], data = data[:n], data[n:]
        frames += decoder.received(n)
    return frames


def test_large_frames_survive_a_full_buffer() -> None:
    frames = [Frame(Kind.DATA, random.Random(i).randbytes(MAX_PAYLOAD - i % 3 * 9000)) for i in range(20)]
    assert feed(Decoder(), b"".join(header(f.kind, len(f.payload)) + f.payload for f in frames)) == frames


@given(some_frames, st.integers(1, 50))
def test_frames_survive_any_cutting(frames: list[tuple[Kind, bytes]], piece: int) -> None:
    stream = b"".join(header(k, len(p)) + p for k, p in frames)
    decoder, got = Decoder(), []
    for i in range(0, len(stream), piece):
        got += feed(decoder, stream[i : i + piece])
    assert got == [Frame(k, p) for k, p in frames]


@pytest.mark.parametrize("junk", [b"\x01\xff\xff\xff\xff", b"\x00\x00\x00\x00\x00", b"\xc8\x01\x00\x00\x00x"])
def test_nonsense_is_refused(junk: bytes) -> None:
    with pytest.raises(FrameError):
        feed(Decoder(), junk)


def test_limits() -> None:
    with pytest.raises(ValueError):
        header(Kind.DATA, MAX_PAYLOAD + 1)
    assert Frame(Kind.CREDIT, number(7)).number == 7
    with pytest.raises(FrameError):
        _ = Frame(Kind.CREDIT, b"abc").number
