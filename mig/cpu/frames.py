"""Detect whether a thread is inside a signal handler.

When a handler returns, the kernel reloads the registers from the signal frame, which has the layout of the CPU that saved them. A CPU
with another layout would silently load some registers from the wrong place, or skip them.
"""

from __future__ import annotations

import struct
import time
from collections.abc import Iterable

from mig.kernel import libc, procfs

_MAGIC = 0x46505853, 0x46505845
"""The kernel's FP_XSTATE_MAGIC1 and FP_XSTATE_MAGIC2, which are inside and directly after the saved register area."""
_AT = 464
"""Offset of the first magic number, followed by the sizes and register sets, in the 64-byte aligned register area."""
_MAX_POLLS, _PAUSE_S = 100, 0.001
_MOST = 8 << 20
"""Maximum number of stack bytes to search, which is the default stack size."""


def in_handler(pid: int) -> bool:
    """Return whether a thread of the frozen process ``pid`` is inside a signal handler."""
    stacks = procfs.maps(pid)
    for tid in procfs.threads(pid):
        if (at := at_rest(pid, tid)) is None:
            return True  # unknown, so assume that it is
        stack = next((m for m in stacks if m.start <= at.sp < m.end), None)
        if stack is None:
            continue  # it has ended, and has none
        start = at.sp & ~63
        if has_frame(libc.process_vm_readv(pid, start, min(stack.end - start, _MOST))):
            return True
    return False


def at_rest(pid: int, tid: int) -> procfs.Syscall | None:
    """Return a frozen thread's system call, stack pointer and program counter, or None if it keeps running."""
    for _ in range(_MAX_POLLS):
        if call := procfs.syscall(pid, tid):
            return call
        time.sleep(_PAUSE_S)  # the freezer counts it as frozen just before it leaves its CPU
    return None


def any_in_handler(pids: Iterable[int]) -> int:
    """Return the PID of the first of these processes that is inside a signal handler, or 0 if none is."""
    for pid in pids:
        try:
            if in_handler(pid):
                return pid
        except ProcessLookupError:
            continue  # it has ended
    return 0


def has_frame(memory: bytes) -> bool:
    """Return whether ``memory``, which starts at a 64-byte boundary, contains the saved registers of a signal frame."""
    first = struct.pack("<I", _MAGIC[0])
    at = memory.find(first)
    while at >= 0:
        if at % 64 == _AT % 64 and at >= _AT and at + 20 <= len(memory):
            size = struct.unpack_from("<I", memory, at + 16)[0]
            if memory[at - _AT + size : at - _AT + size + 4] == struct.pack("<I", _MAGIC[1]):
                return True
        at = memory.find(first, at + 1)
    return False
