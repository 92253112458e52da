"""Robust futex lists (set_robust_list(2)): when a thread ends, the kernel marks each mutex on its list as abandoned."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import struct
from collections.abc import Callable

from mig.kernel import libc, procfs
from mig.kernel.fullio import pread_all, pwrite_all

HEAD = struct.Struct("<QqQ")
"""struct robust_list_head: first entry, futex_offset, list_op_pending."""
_MOST_ENTRIES = 2048
"""The kernel's limit on the length of a list."""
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


def entries(read: Callable[[int, int], bytes], head: int) -> list[tuple[int, int]]:
    """Return the address of each entry in a list and of its futex, walking it as the kernel does. ``read`` takes an address and a size."""
    found: list[tuple[int, int]] = []
    with contextlib.suppress(OSError, struct.error):  # the kernel stops there as well
        entry, offset, pending = HEAD.unpack(read(head, HEAD.size)) if head else (0, 0, 0)
        found += [(pending & ~1, (pending & ~1) + offset)] if pending else []
        while (at := entry & ~1) != head and len(found) <= _MOST_ENTRIES:
            found.append((at, at + offset))
            (entry,) = struct.unpack("<Q", read(at, 8))
    return found


def used_at_exit(tid: int) -> list[int]:
    """Return the private addresses that the kernel would access to abandon the mutexes of a frozen thread.

    The walk ends at a mutex in a shared mapping, because reading that could wait for home.
    """
    head, shared = _head(tid), functools.cache(lambda: procfs.shared_maps(tid))

    def is_private(address: int) -> bool:
        return 0 < address < 1 << 63 and not any(area.start <= address < area.end for area in shared())

    def read(address: int, size: int) -> bytes:
        return libc.process_vm_readv(tid, address, size) if address == head or is_private(address) else b""

    held = [address for entry in entries(read, head) for address in entry if is_private(address)]
    return [head, *held] if held else []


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
