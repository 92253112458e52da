"""CPU numbers: how many a node has, and whether a process has code that asks for the one on which it runs.

Such code often uses the number as an index into an array whose size is a CPU count that it has read earlier. A host can have more CPUs
than that, so :mod:`mig.cell.resources.cpu_confinement` keeps those processes off the higher numbers.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Callable, Iterable
from functools import partial

from mig.kernel import libc, procfs

ALL_CPUS = "MOSRUN_ALL_CPUS"
"""The environment variable by which a user declares that a program works with any CPU number."""

_SYMBOLS = b"sched_getcpu\0", b"\0getcpu\0", b"__rseq_offset\0", b"__rseq_abi\0"
_GETCPU_CALL = re.compile(rb"\xb8\x35\x01\x00\x00.{0,16}\x0f\x05", re.DOTALL)  # mov $SYS_getcpu, %eax; syscall
_HARMLESS = re.compile(
    r"(libc|ld|libuv|libnode|libnuma|libhwloc)[.-].*|node"  # they only offer the call
    r"|(libgpr|libgrpc|cygrpc|_?duckdb|libduckdb|libabsl_).*"  # they check the number, take its remainder, or print it
)
_JEMALLOC, _PER_CPU_ARENAS = re.compile(r"(libjemalloc|libarrow|_?polars).*"), b"percpu_arena:"
"""Files that make the call only for jemalloc's per-CPU arenas, and the option in ``MALLOC_CONF`` that enables those."""
_HEADER, _SEGMENT, _TAG = struct.Struct("=4sB27xQ14xHH6x"), struct.Struct("=I12xQ16xQ8x"), struct.Struct("=qQ")
_PT_LOAD, _PT_DYNAMIC = 1, 2
_DT_NEEDED, _DT_STRTAB, _DT_STRSZ = 1, 5, 10
_PAGE, _CHUNK, _OVERLAP, _MAX_DYNAMIC, _MAX_SEARCHED = 4096, 1 << 20, 32, 1 << 16, 256 << 20

Read = Callable[[int, int], bytes]
"""Returns the bytes at an address, or raises ``OSError``."""


def count() -> int:
    """Return the number of this node's highest online CPU, plus one."""
    return int(re.findall(rb"\d+", procfs.read("/sys/devices/system/cpu/online"))[-1]) + 1


def _search(read: Read, start: int, size: int, matches: Callable[[bytes], object]) -> bool:
    end = start + min(size, _MAX_SEARCHED)
    return any(matches(read(at, min(_CHUNK + _OVERLAP, end - at))) for at in range(start, end, _CHUNK))


def has_getcpu(read: Read, start: int, code: Iterable[tuple[int, int]]) -> bool:
    """Return whether the ELF image at ``start`` imports a way to get the CPU number, or is statically linked and has one in its ``code``.

    ``code`` gives the address and size of its executable mappings. Raises ``OSError`` if the image points to unmapped memory.
    """
    magic, bits, at, step, number = _HEADER.unpack(read(start, _HEADER.size))
    if (magic, bits, step) != (b"\x7fELF", 2, _SEGMENT.size):
        return False
    segments = list(_SEGMENT.iter_unpack(read(start + at, step * number)))
    bias = start - min((address for kind, address, _ in segments if kind == _PT_LOAD), default=0) // _PAGE * _PAGE
    tags: dict[int, int] = {}
    for address, size in [(address, size) for kind, address, size in segments if kind == _PT_DYNAMIC][:1]:
        tags = dict(_TAG.iter_unpack(read(bias + address, min(size, _MAX_DYNAMIC) // _TAG.size * _TAG.size)))
    if _DT_NEEDED not in tags and any(_search(read, address, size, _GETCPU_CALL.search) for address, size in code):
        return True
    names = tags.get(_DT_STRTAB, 0)
    names += bias if names < start else 0  # glibc relocates this entry, and musl does not
    return _search(read, names, tags.get(_DT_STRSZ, 0), lambda text: any(symbol in text for symbol in _SYMBOLS))


class Scanner:
    """Finds the files of processes that ask for CPU numbers. It reads their memory, where the dynamic linker has just been."""

    def __init__(self) -> None:
        self._files: dict[tuple[str, int, str], bool] = {}

    def find(self, pid: int) -> str:
        """Return the path of such a file in the process, or "". Blocks, and raises ``ProcessLookupError`` or ``FileNotFoundError``."""
        environment = b"\0" + procfs.read(f"/proc/{procfs.live_thread(pid)}/environ")
        if f"\0{ALL_CPUS}=1\0".encode() in environment:
            return ""
        files: dict[tuple[str, int, str], list[procfs.Mapping]] = {}
        for m in procfs.maps(pid):
            if m.ino:
                files.setdefault((m.dev, m.ino, m.path), []).append(m)
        for key, mappings in files.items():
            if _HARMLESS.fullmatch(name := os.path.basename(key[2])) or (_JEMALLOC.fullmatch(name) and _PER_CPU_ARENAS not in environment):
                continue
            if (asks := self._files.get(key)) is None:
                asks = _asks(pid, mappings)
                if asks or "w" in mappings[-1].perms:  # else it may not be loaded completely
                    self._files[key] = asks
            if asks:
                return key[2]
        return ""


def _asks(pid: int, mappings: list[procfs.Mapping]) -> bool:
    """Apply :func:`has_getcpu` to the file with these mappings."""
    code = [(m.start, m.size) for m in mappings if m.perms[:3:2] == "rx"]
    heads = [m.start for m in mappings if code and not m.offset and m.start <= code[0][0]]  # it may also be mapped as data
    try:
        return bool(heads) and has_getcpu(partial(libc.process_vm_readv, pid), _first_head(mappings, heads[-1]), code)
    except (ProcessLookupError, PermissionError):
        raise
    except (OSError, OverflowError):  # it is being unloaded, or its file is damaged
        return False


def _first_head(mappings: list[procfs.Mapping], head: int) -> int:
    """Return the start of the image that has a mapping of offset 0 at ``head``. LLVM's linker maps that page once for each segment."""
    starts = {m.end: m.start for m in mappings if not m.offset}
    while head in starts:
        head = starts[head]
    return head
