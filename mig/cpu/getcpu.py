"""Recognize the code that asks for the number of its CPU, in a program or library (:mod:`mig.cpu.numbers`)."""

from __future__ import annotations

import re
from itertools import islice

from mig.kernel.elf import Image

_MAX_DYNAMIC, _MAX_STATIC = 16 << 20, 256 << 20
"""Bytes of code and constants beyond which a file is judged by its imports alone. The search takes 4 ms per MiB."""
_MAX_CANDIDATES = 256
_IMPORTS = re.compile(rb"sched_getcpu\0|\0getcpu\0|__rseq_offset\0|__rseq_abi\0")
_NAME, _VDSO_NAME = re.compile(rb"sched_getcpu\0"), re.compile(rb"__vdso_getcpu\0")
_OFFERS_VDSO = re.compile(rb"__vdso_clock_getres\0|/vdso_support\.cc\0|11VDSOSupport")
"""Marks of a static C library and of Abseil, which look up the vDSO's getcpu whether or not anything calls it."""
_INSTRUCTIONS = [
    re.compile(pattern, re.DOTALL)
    for pattern in (
        rb"\xb8\x35\x01\x00\x00.{0,16}\x0f\x05",  # mov $SYS_getcpu, %eax; syscall
        rb"\x0f\xc7[\xf8-\xff](?:(?<=[^\xe8\xe9]\xf3...)|(?<=\xf3\x41...))",  # rdpid, but not the displacement of a call
        rb"\x0f\x01\xf9.{0,32}(?:\x25|\x81[\xe0-\xe7])\xff\x0f\x00\x00",  # rdtscp; and $0xfff, which leaves the CPU number
    )
]
_ARGUMENT = re.compile(rb"\xbf\x35\x01\x00\x00")  # mov $SYS_getcpu, %edi
_BRANCH = re.compile(rb"(?=([\xe8\xe9]|\xff[\x15\x25])(....))", re.DOTALL)  # call or jmp, direct or through a pointer
_SYSCALL_FUNCTION = re.compile(rb"(\xf3\x0f\x1e\xfa)?\x48\x89\xf8\x48\x89\xf7\x48\x89\xd6")  # how glibc's syscall(2) shifts its arguments
_REACH, _PROLOGUE = 48, 13


def is_used_by(image: Image) -> bool:
    """Return whether ``image`` has such code. Raises ``OSError`` if it is damaged."""
    if image.has_symbol(_IMPORTS):
        return True
    if sum(s.size for s in image.constant) > (_MAX_STATIC if image.is_static else _MAX_DYNAMIC):
        return False
    if image.contains(_NAME) or any(image.contains(pattern, in_code=True) for pattern in _INSTRUCTIONS):
        return True
    calls = _count_syscall_calls(image)
    if not calls and not image.contains(_VDSO_NAME):
        return False
    return calls > (not image.is_static) or not image.contains(_OFFERS_VDSO)  # one is Abseil's fallback for the vDSO


def _count_syscall_calls(image: Image) -> int:
    """Count the calls of ``syscall(SYS_getcpu, ...)``. Most code that passes this number calls another function.

    More candidates than can be checked quickly count as a call.
    """
    code = [range(s.address, s.address + s.size) for s in image.constant if s.is_code]
    candidates = (range(at, part.stop) for part in code for at in image.search(part.start, len(part), _ARGUMENT))
    return sum(n == _MAX_CANDIDATES or _calls_syscall(image, rest, code) for n, rest in enumerate(islice(candidates, _MAX_CANDIDATES + 1)))


def _calls_syscall(image: Image, rest: range, code: list[range]) -> bool:
    """Return whether the first branch in the ``rest`` of a segment leads to syscall(2)."""
    for branch in _BRANCH.finditer(image.read(rest.start, min(_REACH, len(rest)))):
        target = rest.start + branch.end(2) + int.from_bytes(branch[2], "little", signed=True)
        if len(branch[1]) > 1:
            return image.is_slot_of(target, b"syscall")
        if any(target in part and target + _PROLOGUE in part for part in code):  # else those bytes are no branch
            slot = image.slot_of_stub(target)
            return bool(_SYSCALL_FUNCTION.match(image.read(target, _PROLOGUE))) if slot is None else image.is_slot_of(slot, b"syscall")
    return False
