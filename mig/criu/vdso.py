"""Detect threads that are frozen inside the vDSO, which cannot be moved to another kernel at that moment.

Each kernel has its own vDSO. CRIU keeps the old code without its data page, and patches its entry points to jump to the new code. A
thread in the middle of the old code then reads time 0 or gets SIGSEGV. The next dump omits the new code, which strands a thread that is
inside it.
"""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Iterable

from mig.cpu import frames
from mig.kernel import procfs

_AT_SYSINFO_EHDR = 33
"""The entry of /proc/PID/auxv that tells a program where its vdso lies."""


def _areas(pid: int) -> list[procfs.Mapping]:
    """Return the mappings of the current kernel's vDSO and, if the process started on another kernel, of its original one."""
    try:
        auxv, maps = (procfs.read(f"/proc/{pid}/{name}") for name in ("auxv", "maps"))
    except FileNotFoundError:
        return []  # it has ended
    starts = [value for kind, value in struct.iter_unpack("@LL", auxv[: len(auxv) // 16 * 16]) if kind == _AT_SYSINFO_EHDR]
    maps = b"\n" + maps
    found = {maps.find(mark) for mark in (b" [vdso]\n", *(b"\n%x-" % start for start in starts))} - {-1}
    lines = {maps[maps.rfind(b"\n", 0, at + 1) + 1 : maps.index(b"\n", at + 1)] for at in found}
    return [procfs.parse_mapping(os.fsdecode(line)) for line in lines]


def foreign(pids: Iterable[int]) -> bool:
    """Return whether one of these processes started on a different kernel than the current one."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            if len(_areas(pid)) > 1:
                return True
    return False


def first(pids: Iterable[int]) -> int:
    """Return the PID of a frozen process that has a thread inside a vDSO, or 0 if there is none."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            areas = _areas(pid)
            for tid in procfs.threads(pid):
                at = frames.at_rest(pid, tid)
                if at is None or any(m.start <= at.pc < m.end for m in areas):
                    return pid
    return 0
