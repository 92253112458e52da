"""Decode and emulate the x86-64 instructions with which C libraries access a semaphore. No I/O.

The fault tells the address, so a memory operand is only measured, not evaluated.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from mig.messages.semaphores import ADD, COMPARE_AND_SWAP, LOAD, SWAP

MAX_LENGTH = 15
_REGISTERS = ("rax", "rcx", "rdx", "rbx", "rsp", "rbp", "rsi", "rdi", "r8", "r9", "r10", "r11", "r12", "r13", "r14", "r15")
_LOCK, _ESCAPE = 0xF0, 0x0F
_CF, _PF, _AF, _ZF, _SF, _OF = 0x1, 0x4, 0x10, 0x40, 0x80, 0x800
_WITH_REGISTER = {0x01: "add", 0x29: "sub", 0x39: "cmp", 0x87: "xchg", 0x89: "store", 0x8B: "load", 0x0FB1: "cmpxchg", 0x0FC1: "xadd"}
_ARITHMETIC = {0: "add", 5: "sub", 7: "cmp"}
_WITH_EXTENSION = {0x81: (_ARITHMETIC, 4), 0x83: (_ARITHMETIC, 1), 0xC7: ({0: "store"}, 4), 0xFF: ({0: "inc", 1: "dec"}, 0)}
"""By opcode: the mnemonics by ModRM's reg field, and the size of the immediate operand."""


class Instruction(NamedTuple):
    """An instruction of ``length`` bytes that accesses ``size`` bytes of memory. Its other operand is ``register``, or ``immediate``."""

    name: str
    length: int
    size: int
    register: str = ""
    immediate: int = 1

    def operation(self, registers: Mapping[str, int]) -> tuple[str, int, int]:
        """Return the atomic operation that the instruction performs on memory: its kind, its operand and the value that it expects."""
        operand = self._operand(registers)
        match self.name:
            case "load" | "cmp":
                return LOAD, 0, 0
            case "store" | "xchg":
                return SWAP, operand, 0
            case "cmpxchg":
                return COMPARE_AND_SWAP, operand, registers["rax"] & self._mask
            case "sub" | "dec":
                return ADD, -operand & self._mask, 0
            case _:
                return ADD, operand, 0

    def complete(self, registers: Mapping[str, int], old: int) -> dict[str, int]:
        """Return the registers that the instruction changes, given that it found ``old`` in memory."""
        operand, flags = self._operand(registers), registers["eflags"]
        changed = {"rip": registers["rip"] + self.length}
        if self.name in ("load", "xchg", "xadd"):
            changed[self.register] = old
        if self.name == "cmpxchg":
            expected = registers["rax"] & self._mask
            changed["eflags"] = self._flags(flags, expected, old, subtract=True)
            if old != expected:
                changed["rax"] = old
        elif self.name in ("add", "xadd", "sub", "cmp"):
            changed["eflags"] = self._flags(flags, old, operand, subtract=self.name in ("sub", "cmp"))
        elif self.name in ("inc", "dec"):
            changed["eflags"] = self._flags(flags, old, 1, subtract=self.name == "dec") & ~_CF | flags & _CF
        return changed

    @property
    def _mask(self) -> int:
        return (1 << 8 * self.size) - 1

    def _operand(self, registers: Mapping[str, int]) -> int:
        return (registers[self.register] if self.register else self.immediate) & self._mask

    def _flags(self, flags: int, a: int, b: int, *, subtract: bool) -> int:
        exact, sign = a - b if subtract else a + b, 1 << 8 * self.size - 1
        result = exact & self._mask
        is_set = {
            _CF: exact != result, _PF: (result & 0xFF).bit_count() % 2 == 0, _AF: (a ^ b ^ result) & 0x10, _ZF: result == 0,
            _SF: result & sign, _OF: (a ^ b if subtract else ~(a ^ b)) & (a ^ result) & sign,
        }  # fmt: skip
        return flags & ~sum(is_set) | sum(flag for flag, on in is_set.items() if on)


def decode(code: bytes) -> Instruction | None:
    """Return the instruction at the start of ``code``, or None if it is not one of those that are emulated."""
    try:
        instruction = _decode(code)
    except LookupError:
        return None
    return instruction if instruction is not None and instruction.length <= len(code) else None


def _decode(code: bytes) -> Instruction | None:
    at = int(code[0] == _LOCK)
    rex = code[at] if code[at] >> 4 == 4 else 0
    at += bool(rex)
    opcode = _ESCAPE << 8 | code[at + 1] if code[at] == _ESCAPE else code[at]
    at += 2 if opcode > 0xFF else 1
    mod, reg, base = code[at] >> 6, code[at] >> 3 & 7, code[at] & 7
    if mod == 3:
        return None
    if base == 4:  # a SIB byte follows
        at += 1
        base = code[at] & 7
    at += 1 + (4 if mod == 2 or (mod, base) == (0, 5) else mod)
    size = 8 if rex & 8 else 4
    if opcode in _WITH_REGISTER:
        return Instruction(_WITH_REGISTER[opcode], at, size, _REGISTERS[reg | (rex & 4) << 1])
    names, n = _WITH_EXTENSION[opcode]
    return Instruction(names[reg], at + n, size, immediate=int.from_bytes(code[at : at + n], "little", signed=True) if n else 1)
