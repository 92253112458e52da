"""The emulation of instructions on a semaphore, compared with this machine's CPU."""

from __future__ import annotations

import ctypes
import itertools
import mmap
import struct

import pytest

from mig import native
from mig.messages.semaphores import ADD, COMPARE_AND_SWAP, SWAP
from mig.semaphores.instructions import decode

# Each has its memory operand at rdi, and uses rax and r8 at most.
WITH_R8 = ["8b 07", "89 07", "87 07", "39 07", "0f b1 07", "0f c1 07", "01 07", "29 07", "8b 47 00", "8b 87 00000000", "8b 04 27"]
WITH_IMMEDIATE = ["83 07 ff", "83 2f 01", "83 3f 00", "81 07 00000080", "c7 07 feffffff", "ff 07", "ff 0f"]
CODES = [
    *(f"{rex} {code}" for rex in ("44", "4c") for code in WITH_R8), *(f"{rex} {code}" for rex in ("", "48") for code in WITH_IMMEDIATE),
    "f0 4c 0f b1 07", "f0 ff 07",
]  # fmt: skip
VALUES = [0, 1, 0xF, 0x7FFFFFFF, 0xFFFFFFFF, 1 << 32, 1 << 63, (1 << 64) - 1]
BEFORE = bytes.fromhex("488b4708 4c8b4710 f9")  # mov rax, [rdi+8]; mov r8, [rdi+16]; stc
AFTER = bytes.fromhex("48894708 4c894710 9c 58 c3")  # mov [rdi+8], rax; mov [rdi+16], r8; pushf; pop rax; ret
FLAGS = 0x8D5


@pytest.mark.parametrize("code", CODES)
def test_as_the_cpu(code: str) -> None:
    text = bytes.fromhex(code)
    instruction = decode(text + AFTER)
    assert instruction is not None and instruction.length == len(text)
    with mmap.mmap(-1, 4096, prot=mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC) as page:
        page.write(bytes.fromhex("31c0") + BEFORE + text + AFTER)  # xor eax, eax sets ZF and PF
        run = ctypes.CFUNCTYPE(ctypes.c_uint64, ctypes.c_char_p)(native.address(memoryview(page)))
        for word, rax, r8 in itertools.product(VALUES, repeat=3):
            state = ctypes.create_string_buffer(struct.pack("3Q", word, rax, r8), 24)
            flags = run(state) & FLAGS
            registers, mask = {"rax": rax, "r8": r8, "rip": 0, "eflags": 0x45}, (1 << 8 * instruction.size) - 1
            kind, operand, expected = instruction.operation(registers)
            old = word & mask
            new = {ADD: old + operand, SWAP: operand, COMPARE_AND_SWAP: operand if old == expected else old}.get(kind, old)
            registers |= instruction.complete(registers, old)
            emulated = word & ~mask | new & mask, registers["rax"], registers["r8"], registers["eflags"]
            assert emulated == (*struct.unpack("3Q", state.raw), flags)


@pytest.mark.parametrize("code", ["", "f0", "8b", "8b 47", "8b c0", "0f b6 07", "66 8b 07", "64 8b 07", "83 0f 01", "ff 17", "c5 fe 6f 07"])
def test_others_are_not_emulated(code: str) -> None:
    assert decode(bytes.fromhex(code)) is None
