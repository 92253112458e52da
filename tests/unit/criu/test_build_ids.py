"""The build-id of a program, found in its first bytes."""

from __future__ import annotations

import struct
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mig.criu.build_ids import parse

PROGRAM = Path(sys.executable).resolve().read_bytes()[:4096]


def test_it_is_what_readelf_says() -> None:
    said = subprocess.run(["readelf", "-n", "/bin/sh"], capture_output=True, text=True, check=True).stdout
    words = parse(Path("/bin/sh").read_bytes()[:4096])
    assert words and struct.pack(f"<{len(words)}I", *words).hex() in said


@pytest.mark.parametrize(("bits", "header", "program"), [(1, "<28xI10xHH", "<IIIIIIII"), (2, "<32xQ14xHH", "<IIQQQQQQ")])
def test_both_kinds_of_programs(bits: int, header: str, program: str) -> None:
    """A note of another kind stands before it, and its length is no multiple of four."""
    notes = struct.pack("<III4s2s2x", 4, 2, 1, b"GNU", b"ab") + struct.pack("<III4s6s2x", 4, 6, 3, b"GNU", b"abcdef")
    size = struct.calcsize(program)
    fields = [4, 0, 64 + size, 0, 0, len(notes), 0, 0] if bits == 2 else [4, 64 + size, 0, 0, len(notes), 0, 0, 0]
    head = bytearray(struct.pack(header, 64, size, 1).ljust(64, b"\0"))
    head[:5] = b"\x7fELF" + bytes([bits])
    assert parse(bytes(head) + struct.pack(program, *fields) + notes) == [*struct.unpack("<II", b"abcdef\0\0")]


@given(st.binary(max_size=300), st.integers(0, 1000), st.binary(max_size=40))
def test_nonsense_has_none_and_costs_nothing(junk: bytes, at: int, change: bytes) -> None:
    assert parse(b"\x7fELF" + junk) == []
    assert len(parse(PROGRAM[:at] + change + PROGRAM[at + len(change) :])) <= 128
