"""Finding the code that asks for CPU numbers in an ELF image."""

from __future__ import annotations

import errno
import struct
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mig.cpu.numbers import Read, has_getcpu

START, DYNAMIC, NAMES = 0x7000_0000, 0x100, 0x200


def image(names: bytes, *, at: int = START + NAMES, is_static: bool = False) -> bytes:
    head = struct.pack("=4sB27xQ14xHH6x", b"\x7fELF", 2, 64, 56, 2)
    segments = struct.pack("=I12xQ16xQ8x", 1, 0, 4096) + struct.pack("=I12xQ16xQ8x", 2, DYNAMIC, 64)
    tags = struct.pack("=6Q", 5, at, 10, len(names), 0 if is_static else 1, 1)
    return ((head + segments).ljust(DYNAMIC, b"\0") + tags).ljust(NAMES, b"\0") + names


def memory(data: bytes) -> Read:
    def read(address: int, size: int) -> bytes:
        if not START <= address <= address + size <= START + len(data):
            raise OSError(errno.EFAULT, "not mapped")
        return data[address - START :][:size]

    return read


@pytest.mark.parametrize("at", [START + NAMES, NAMES], ids=["glibc", "musl"])
@pytest.mark.parametrize(("name", "asks"), [(b"sched_getcpu", True), (b"__rseq_offset", True), (b"pthread_getcpuclockid", False)])
def test_an_import_is_found(at: int, name: bytes, asks: bool) -> None:
    assert has_getcpu(memory(image(b"\0puts\0" + name + b"\0", at=at)), START, []) == asks


@pytest.mark.parametrize("before", range((1 << 20) - 14, (1 << 20) + 1, 7))
def test_also_across_two_reads(before: int) -> None:
    assert has_getcpu(memory(image(bytes(before) + b"sched_getcpu\0")), START, [])


@pytest.mark.parametrize("is_static", [True, False])
def test_the_system_call_counts_only_in_a_static_program(is_static: bool) -> None:
    data = image(b"\0", is_static=is_static) + bytes.fromhex("b835010000 31d2 0f05")
    assert has_getcpu(memory(data), START, [(START, len(data))]) == is_static


@given(st.integers(0, NAMES - 8), st.binary(min_size=1, max_size=8))
def test_a_damaged_image_has_none_or_is_unreadable(at: int, change: bytes) -> None:
    data = image(b"\0puts\0")
    with suppress(OSError):
        assert not has_getcpu(memory(data[:at] + change + data[at + len(change) :]), START, [])
