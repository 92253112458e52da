"""Save and restore memory protection keys (pkeys(7)). CRIU restores each thread's PKRU register, but neither the keys nor their mappings.

V8 protects its compiled code with a key, and aborts when ``pkey_mprotect`` finds that key unallocated. The kernel does not show which keys
a process has. So a key counts as allocated if a mapping has it, or if a thread's rights for it differ from the initial ones.
"""

from __future__ import annotations

import errno
import mmap
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from mig.criu import images, layout
from mig.criu.hide_memory import Area
from mig.kernel.ptrace import Tracee

_KEYS = range(1, 16)
_INITIAL_PKRU = 0x55555554
"""No access for any key but 0. Each key has two bits, which are the ``access_rights`` of pkey_alloc(2)."""
_PROTECTIONS = mmap.PROT_READ, mmap.PROT_WRITE, mmap.PROT_EXEC
_FIELDS = 4
"""The numbers that describe one mapping: start, end, protection and key."""


def mappings(areas: Iterable[Area]) -> list[int]:
    """Return the start, end, protection and key of each area that has a key, as one flat list."""
    found: list[int] = []
    for a in areas:
        if a.key:
            protection = sum(bit for bit, letter in zip(_PROTECTIONS, a.mapping.perms, strict=False) if letter != "-")
            found += a.mapping.start, a.mapping.end, protection, a.key
    return found


def changed_keys(pkru: int) -> set[int]:
    """Return the keys whose rights in ``pkru`` differ from the initial ones. A cleared register says nothing about single keys."""
    return {key for key in _KEYS if _rights(pkru ^ _INITIAL_PKRU, key)} if pkru else set()


def _rights(pkru: int, key: int) -> int:
    return pkru >> 2 * key & 3


def allocated(img_dir: str, cores: Mapping[int, Any]) -> dict[int, set[int]]:
    """Return the keys that the registers in the threads' images ``cores`` reveal, by process. Most have none, and are omitted."""
    threads = {tid: keys for tid, core in cores.items() if (keys := changed_keys(pkru_of(core)))}
    tree = images.read_entries(Path(img_dir, "pstree.img"), layout.image("pstree").pstree_entry)[1] if threads else []
    return {p.pid: keys for p in tree if (keys := set[int]().union(*(threads.get(tid, ()) for tid in p.threads)))}


def pkru_of(core: Any) -> int:
    """Return the PKRU register in a thread's core image."""
    return int(next(iter(core.thread_info.fpregs.xsave.pkru), _INITIAL_PKRU)) & 0xFFFFFFFF


def restore(t: Tracee, keys: Iterable[int], pkru: int, keyed: list[int]) -> None:
    """Make the stopped thread ``t`` allocate ``keys`` and assign them to the :func:`mappings` ``keyed``. Raises ``OSError``.

    ``pkru`` is that thread's register, which pkey_alloc(2) overwrites.
    """
    wanted, got = set(keys) | set(keyed[_FIELDS - 1 :: _FIELDS]), set[int]()
    t.begin()
    try:
        while not wanted <= got:  # the kernel hands out the lowest free key, and fails after the last
            lowest = max(got, default=0) + 1
            got.add(key := t.syscall("pkey_alloc", 0, _rights(pkru, lowest)))
            if key != lowest:
                raise OSError(errno.EBUSY, f"key {lowest} now protects its execute-only memory")
        for key in got - wanted:
            t.syscall("pkey_free", key)
        for start, end, protection, key in zip(*[iter(keyed)] * _FIELDS, strict=False):
            t.syscall("pkey_mprotect", start, end - start, protection, key)
    finally:
        t.undo()
