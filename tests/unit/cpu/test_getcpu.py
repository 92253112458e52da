"""Finding the code that asks for CPU numbers in an ELF image."""

from __future__ import annotations

import errno
import re
import struct
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mig.cpu.getcpu import is_used_by
from mig.kernel.elf import Image

START, DYNAMIC, NAMES = 0x7000_0000, 0x100, 0x200
PER_CPU = Path(__file__).parents[2] / "guests" / "per_cpu.c"


def image(names: bytes, *, at: int = START + NAMES) -> bytes:
    head = struct.pack("<5s11xHH12xQ14xHH6x", b"\x7fELF\2", 3, 62, 64, 56, 2)
    segments = struct.pack("<II8xQ8xQ16x", 1, 5, 0, NAMES + len(names)) + struct.pack("<I12xQ8xQ16x", 2, DYNAMIC, 64)
    tags = struct.pack("<6Q", 5, at, 10, len(names), 1, 1)
    return (((head + segments).ljust(DYNAMIC, b"\0") + tags).ljust(NAMES, b"\0") + names).ljust(4096, b"\0")


def loaded(data: bytes) -> Image:
    def read(address: int, size: int) -> bytes:
        if not START <= address <= address + size <= START + len(data):
            raise OSError(errno.EFAULT, "not mapped")
        return data[address - START :][:size]

    return Image.in_memory(read, START)


def asks(path: Path) -> bool:
    with path.open("rb") as f:
        return is_used_by(Image.in_file(f.fileno()))


@pytest.mark.parametrize("at", [START + NAMES, NAMES], ids=["glibc", "musl"])
@pytest.mark.parametrize(("name", "found"), [(b"getcpu", True), (b"__rseq_offset", True), (b"pthread_getcpuclockid", False)])
def test_an_import_is_found(at: int, name: bytes, found: bool) -> None:
    assert is_used_by(loaded(image(b"\0puts\0" + name + b"\0", at=at))) == found


@pytest.mark.parametrize("before", range((1 << 20) - 14, (1 << 20) + 15, 7))
def test_a_match_at_the_border_of_two_reads_is_found_once(before: int) -> None:
    found = loaded(image(bytes(before) + b"sched_getcpu\0")).search(NAMES, before + 13, re.compile(b"sched_getcpu\0"))
    assert list(found) == [NAMES + before]


@pytest.mark.parametrize(
    "options",
    [
        "-O2", "-O2 -static", "-O2 -DBY_INSTRUCTION", "-O2 -DBY_DLSYM", "-O2 -DBY_VDSO", "-O2 -DBY_RDPID -mrdpid", "-O2 -DBY_RDTSCP",
        *(f"-DBY_SYSCALL {o}" for o in ("-O0", "-O2", "-O2 -static", "-O2 -fno-plt", "-O2 -no-pie", "-O2 -fcf-protection -Wl,-z,ibtplt")),
    ],
)  # fmt: skip
def test_each_way_to_ask_is_found(tmp_path: Path, options: str) -> None:
    subprocess.run(["gcc", *options.split(), "-pthread", "-o", tmp_path / "program", PER_CPU], check=True)
    assert asks(tmp_path / "program")


@pytest.mark.parametrize("options", ["-pie", "-static"])
def test_the_same_number_for_another_function_and_a_timer_do_not_count(tmp_path: Path, options: str) -> None:
    source = b"int main() { unsigned aux; malloc(309); syscall(39); return __builtin_ia32_rdtscp(&aux); }"
    subprocess.run(["gcc", "-w", "-std=gnu89", "-fno-builtin", options, "-o", tmp_path / "program", "-xc", "-"], input=source, check=True)
    assert not asks(tmp_path / "program")


@pytest.mark.parametrize(("candidates", "found"), [(256, False), (1 << 20, True)])
def test_too_many_candidates_count_as_a_call(candidates: int, found: bool) -> None:
    assert is_used_by(loaded(image(bytes.fromhex("bf35010000") * candidates))) == found


@given(st.integers(0, NAMES - 8), st.binary(min_size=1, max_size=8))
def test_a_damaged_image_has_none_or_is_unreadable(at: int, change: bytes) -> None:
    data = image(b"\0puts\0")
    with suppress(OSError):
        assert not is_used_by(loaded(data[:at] + change + data[at + len(change) :]))
