"""Evaluate a thread's seccomp filters for a system call, by reading the BPF programs with ptrace and interpreting them."""

from __future__ import annotations

import ctypes
import errno
import struct
from collections.abc import Sequence

_libc = ctypes.CDLL(None, use_errno=True)
_libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p]
_libc.ptrace.restype = ctypes.c_long

PTRACE_SECCOMP_GET_FILTER = 0x420C
ALLOW, LOG = 0x7FFF0000, 0x7FFC0000
_X86_64 = 0xC000003E
_MOST = 4096  # instructions
_DATA = 64  # bytes of struct seccomp_data

Program = list[tuple[int, int, int, int]]
"""A classic BPF program, as (code, jt, jf, k) instructions."""


def filters(tid: int) -> list[Program]:
    """Return the seccomp filters of a stopped tracee. Raises ``OSError`` unless the caller is root and has no filter itself."""
    found: list[Program] = []
    buffer = ctypes.create_string_buffer(8 * _MOST)
    while (n := _libc.ptrace(PTRACE_SECCOMP_GET_FILTER, tid, len(found), ctypes.addressof(buffer))) >= 0:
        found.append([struct.unpack_from("=HBBI", buffer, 8 * i) for i in range(n)])
    if (e := ctypes.get_errno()) != errno.ENOENT:
        raise OSError(e, f"the filters of thread {tid} cannot be read")
    return found


def allows(programs: Sequence[Program], number: int, *arguments: int) -> bool:
    """Return whether all these filters allow the system call ``number`` with these arguments."""
    data = struct.pack("=iIQ6Q", number, _X86_64, 0, *[*arguments, 0, 0, 0, 0, 0, 0][:6])
    return all(run(p, data) & 0xFFFF0000 in (ALLOW, LOG) for p in programs)


def run(program: Program, data: bytes) -> int:
    """Interpret a classic BPF program on ``data`` and return its result. Supports the instructions that seccomp_check_filter admits."""
    a = x = at = 0
    memory = [0] * 16
    while True:
        code, yes, no, k = program[at]
        at += 1
        operand = x if code & 0x08 else k
        match code & 0x07:
            case 0 | 1:  # load
                value = k
                if code & 0xE0 == 0x20:
                    (value,) = struct.unpack_from("=I", data, k)
                elif code & 0xE0 == 0x60:
                    value = memory[k]
                elif code & 0xE0 == 0x80:
                    value = _DATA
                a, x = (a, value) if code & 1 else (value, x)
            case 2:
                memory[k] = a
            case 3:
                memory[k] = x
            case 4:
                a = _calculate(code & 0xF0, a, operand)
            case 5:
                test = code & 0xF0
                if test == 0x00:
                    at += k
                else:
                    true = {0x10: a == operand, 0x20: a > operand, 0x30: a >= operand, 0x40: bool(a & operand)}[test]
                    at += yes if true else no
            case 6:
                return a if code & 0x18 == 0x10 else k
            case _:
                a, x = (x, x) if code & 0xF8 == 0x80 else (a, a)


def _calculate(operation: int, a: int, b: int) -> int:
    match operation:
        case 0x00:
            a += b
        case 0x10:
            a -= b
        case 0x20:
            a *= b
        case 0x30:
            a = a // b if b else 0
        case 0x40:
            a |= b
        case 0x50:
            a &= b
        case 0x60:
            a <<= b & 31
        case 0x70:
            a >>= b & 31
        case 0x80:
            a = -a
        case 0xA0:
            a ^= b
    return a & 0xFFFFFFFF
