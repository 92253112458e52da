"""Robust futex lists (set_robust_list(2)): when a thread ends, the kernel marks each mutex on its list as abandoned."""

from __future__ import annotations

import contextlib
import ctypes
import os
import struct

from mig.kernel import procfs
from mig.kernel.fullio import pread_all, pwrite_all

HEAD = struct.Struct("<QqQ")
"""struct robust_list_head: first entry, futex_offset, list_op_pending."""
_NR_GET_ROBUST_LIST = 274
_libc = ctypes.CDLL(None, use_errno=True)


def in_use(pid: int) -> list[int]:
    """Return the addresses of a frozen process's non-empty robust lists. Empty if the process has no shared mappings."""
    if not procfs.shared_maps(pid):
        return []
    heads = []
    with contextlib.suppress(ProcessLookupError, FileNotFoundError), open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
        for head in filter(None, map(_head, procfs.threads(pid))):
            with contextlib.suppress(OSError, struct.error):  # not mapped: the kernel cannot walk it either
                first, _, pending = HEAD.unpack(pread_all(memory.fileno(), HEAD.size, head))
                if first != head or pending:
                    heads.append(head)
    return heads


def empty(pid: int, heads: list[int]) -> None:
    """Empty these robust lists of a frozen process, so that its exit leaves their mutexes locked. Raises ``OSError``."""
    if heads:
        fd = os.open(f"/proc/{pid}/mem", os.O_WRONLY | os.O_CLOEXEC)
        try:
            for head in heads:
                pwrite_all(fd, HEAD.pack(head, 0, 0), head)
        finally:
            os.close(fd)


def _head(tid: int) -> int:
    head, size = ctypes.c_ulong(), ctypes.c_size_t()
    failed = _libc.syscall(ctypes.c_long(_NR_GET_ROBUST_LIST), ctypes.c_long(tid), ctypes.byref(head), ctypes.byref(size))
    return 0 if failed else head.value
