"""CPU numbers: how many a node has, and whether a process has code that asks for the one on which it runs.

Such code often uses the number as an index into an array whose size is a CPU count that it has read earlier. A host can have more CPUs
than that, so :mod:`mig.cell.resources.cpu_confinement` keeps those processes off the higher numbers.
"""

from __future__ import annotations

import os
import re
from functools import partial

from mig.cpu import getcpu
from mig.kernel import libc, procfs
from mig.kernel.elf import Image

ALL_CPUS = "MOSRUN_ALL_CPUS"
"""The environment variable by which a user declares that a program works with any CPU number."""

_HARMLESS = re.compile(
    r"(libc|ld|libuv|libnode|libnuma|libhwloc)[.-].*|node"  # they only offer the call
    r"|python[\d.]*t?|libpython3\..*"  # the bundled mimalloc asks only for the NUMA node
    r"|(libgpr|libgrpc|cygrpc|_?duckdb|libduckdb|libabsl_|libjvm|libxgboost).*"  # they check the number, take its remainder, or print it
)
_JEMALLOC, _PER_CPU_ARENAS = re.compile(r"(libjemalloc|libarrow|_?polars).*"), b"percpu_arena:"
"""Files that make the call only for jemalloc's per-CPU arenas, and the option in ``MALLOC_CONF`` that enables those."""
_MAX_PROGRAMS = 256
_programs: dict[tuple[int, ...], bool] = {}  # by inode, size and times; a keeper serves one job after another


def count() -> int:
    """Return the number of this node's highest online CPU, plus one."""
    return int(re.findall(rb"\d+", procfs.read("/sys/devices/system/cpu/online"))[-1]) + 1


def is_harmless(path: str) -> bool:
    """Return whether the file ``path`` is known to cope with any CPU number."""
    return _HARMLESS.fullmatch(os.path.basename(path)) is not None


def is_exempt(path: str, environment: list[bytes]) -> bool:
    """Return whether the file ``path`` copes with any CPU number in a process with this environment."""
    if is_harmless(path) or f"{ALL_CPUS}=1".encode() in environment:
        return True
    return _JEMALLOC.fullmatch(os.path.basename(path)) is not None and not any(_PER_CPU_ARENAS in entry for entry in environment)


class Scanner:
    """Finds the files of processes that ask for CPU numbers. It blocks, and raises ``ProcessLookupError`` or ``FileNotFoundError``."""

    def __init__(self) -> None:
        self.known: set[int] = set()
        """The inode numbers that such files have had. A later file may have got one of them."""
        self._searched: set[tuple[str, int, str]] = set()

    def find(self, pid: int, *, searches: bool) -> str:
        """Return the path of such a file in the process's memory, or "". Without ``searches``, only the :attr:`known` ones count."""
        environment = procfs.environment(pid)
        for key, mappings in _files(pid).items():
            if is_exempt(key[2], environment) or not (key[1] in self.known or (searches and key not in self._searched)):
                continue
            if _asks(pid, mappings):
                self.known.add(key[1])
                return key[2]
            if "w" in mappings[-1].perms:  # else it may not be loaded completely
                self._searched.add(key)
        return ""

    def find_at_exec(self, pid: int) -> str:
        """Like :meth:`find`, for a process that has only its program yet."""
        try:
            st = os.stat(f"/proc/{pid}/exe")
        except OSError:  # as on NFS, if it has just been replaced
            return self.find(pid, searches=True)
        if (asks := _programs.get(key := (st.st_ino, st.st_size, st.st_mtime_ns, st.st_ctime_ns))) is None:
            if len(_programs) >= _MAX_PROGRAMS:
                _programs.clear()
            asks = _programs[key] = any(_asks(pid, mappings) for (_, ino, _), mappings in _files(pid).items() if ino == st.st_ino)
        if asks:
            self.known.add(st.st_ino)
        return self.find(pid, searches=False)


def _files(pid: int) -> dict[tuple[str, int, str], list[procfs.Mapping]]:
    """Return the mappings of each file with code, by device, inode and path."""
    files: dict[tuple[str, int, str], list[procfs.Mapping]] = {}
    for m in procfs.maps(pid):
        if m.ino:
            files.setdefault((m.dev, m.ino, m.path), []).append(m)
    return {key: mappings for key, mappings in files.items() if any("x" in m.perms for m in mappings)}


def _asks(pid: int, mappings: list[procfs.Mapping]) -> bool:
    """Return whether the file with these mappings asks for CPU numbers."""
    code = next(m.start for m in mappings if "x" in m.perms)
    heads = [m.start for m in mappings if not m.offset and m.start <= code]  # it may also be mapped as data
    try:
        return bool(heads) and getcpu.is_used_by(Image.in_memory(partial(libc.process_vm_readv, pid), _first_head(mappings, heads[-1])))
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
