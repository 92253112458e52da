"""Hide memory from CRIU, so that the dump time does not grow with it and the pages stay in the frozen process.

CRIU asks ``/proc/PID/pagemap`` which pages to dump, and the shim (``mig/criu/shim.c``) reports the hidden ranges as empty. Where CRIU
reads that file instead of using PAGEMAP_SCAN (Linux before 6.7, CRIU before 4.0), it gets a sparse copy with the real entries of all
other areas. ``smaps`` is replaced too, because the kernel walks every page table for it (8 ms/GiB) and CRIU only needs the flags.

Only areas that are known to be safe are hidden; CRIU dumps the rest as usual. A restore with ``--lazy-pages`` registers private
anonymous memory with userfaultfd, but not locked memory or huge pages: hiding those would silently restore zeros.
"""

from __future__ import annotations

import errno
import itertools
import os
import re
import struct
from collections.abc import Iterable
from typing import BinaryIO, NamedTuple

from mig.kernel import pagemap as kernel_pagemap
from mig.kernel import uring
from mig.kernel.fullio import pread_all, pwrite_all
from mig.kernel.procfs import Mapping, parse_mapping, read

PAGE = 4096
_ENTRY = 8
SMALL = 1 << 20
"""Size in bytes below which an area is left to CRIU, because dumping it is cheaper than fetching it."""
LARGEST = 1 << 40
"""Size in bytes above which an area is left to CRIU, because our page bookkeeping does not scale to it."""
UNSAFE = frozenset(("lo", "ht", "dp", "gd", "io", "pf", "ss", "wf", "dc", "um"))
"""The VmFlags that prevent hiding: locked, huge pages, stack (gd), device memory, shadow stack, wipe or omit on fork, own userfaultfd."""
SEALED, ON_FAULT = "sl", "lf"
"""The VmFlags of memory sealed by mseal(2), and of memory that is locked on fault."""
_ESSENTIAL = frozenset(("wf", "dc", "dp", "dd", "lo", "gd", "mw", SEALED, ON_FAULT))
"""The VmFlags that are more than advice: those of fork, core dumps, locks, stacks, write permission and seals."""
_ENTRIES = re.compile(r"^([0-9a-f]+-.*)\n((?:[A-Z].*\n)*)", re.M)
_KEY = re.compile(r"ProtectionKey: +([1-9]\d*)")
_ADDRESS_SPACE = 1 << 47
_WHOLE = 64 << 20
_UNUSED_MAJOR = 0xFFF


class Area(NamedTuple):
    """An entry of smaps: the mapping, its first line, its VmFlags line, and resident plus swapped bytes."""

    mapping: Mapping
    line: str
    flags: str
    size: int = 0
    key: int = 0
    """The protection key that the process has assigned. The one that the kernel takes for execute-only memory does not count."""

    @property
    def is_restricted(self) -> bool:
        """Whether the process has sealed the area or given it a protection key, which only smaps shows and CRIU does not save."""
        return bool(self.key) or (SEALED in self.flags.split() and not self.mapping.path.startswith("[v"))  # the kernel seals its vDSO

    @property
    def hidden(self) -> bool:
        """Whether hiding this area is safe and worthwhile."""
        m = self.mapping
        if m.ino or m.perms[3] != "p" or m.perms[0] != "r" or not SMALL <= m.size <= LARGEST:
            return False
        if m.path not in ("", "[heap]") and not m.path.startswith("[anon:"):
            return False
        return not UNSAFE & set(self.flags.split()[1:])


def parse_smaps(text: str) -> list[Area]:
    """Parse smaps text into areas. An area without VmFlags, from a kernel that omits them, is never hidden."""
    out = []
    for head, rest in _ENTRIES.findall(text):
        at = rest.find("VmFlags:")
        flags = rest[at : rest.find("\n", at)] if at >= 0 else "VmFlags: lo"
        mapping, keyed = parse_mapping(head), _KEY.search(rest)
        key = int(keyed[1]) if keyed and not mapping.perms.startswith("--x") else 0
        out.append(Area(mapping, head, flags, _kib(rest, "Rss:") + _kib(rest, "Swap:") << 10, key))
    return out


def _kib(text: str, name: str) -> int:
    at = text.find(name)
    return int(text[at + len(name) : text.index("kB", at)]) if at >= 0 else 0


def read_areas(pid: int) -> list[Area]:
    """Read and parse a process's smaps, which is slow for much memory. Raises ``ProcessLookupError``."""
    return parse_smaps(_read_smaps(pid))


def _read_smaps(pid: int) -> str:
    try:
        return os.fsdecode(read(f"/proc/{pid}/smaps"))
    except FileNotFoundError as e:
        raise ProcessLookupError(3, f"no process {pid}") from e


def survey(pids: Iterable[int]) -> tuple[int, set[int]]:
    """Return the number of bytes of these processes that could be hidden, and the PIDs with a seal or protection key."""
    total, restricted = 0, set()
    for pid in pids:
        try:
            for a in read_areas(pid):
                total += a.size if a.hidden else 0
                if a.is_restricted:
                    restricted.add(pid)
        except ProcessLookupError:
            continue
    return total, restricted


def refresh(before: list[Area], maps: str) -> list[Area] | None:
    """Return a frozen process's areas from its current ``maps`` and the flags read ``before``, or None if smaps must be read again.

    The heap and the stack keep their flags as they grow.
    """
    known = {a.line: a for a in before}
    growing = {(a.mapping.perms, a.mapping.path): a for a in before if a.mapping.path in ("[heap]", "[stack]")}
    out = []
    for line in maps.split("\n"):
        if not line:
            continue
        area = known.get(line)
        if area is None:
            m = parse_mapping(line)
            like = growing.get((m.perms, m.path))
            if like is None:
                return None
            area = Area(m, line, like.flags)
        out.append(area)
    return out


def has_other_flags(pid: int, dumped: list[Area], *, is_saved: bool) -> bool:
    """Return whether a mapping of the process now has other essential flags than it was dumped with. Slow for much memory.

    ``maps`` does not show madvise, mlock or mseal, nor a new mapping in the place of a similar one, so :func:`refresh` misses them.
    ``is_saved`` says whether the dump includes the process's seals and protection keys. Raises ``ProcessLookupError``.
    """
    were = {a.line: a.flags for a in dumped}
    text = _read_smaps(pid)
    for a in parse_smaps(text) if dumped or f" {SEALED} " in text or _KEY.search(text) else ():
        flags = set(a.flags.split())
        if _ESSENTIAL & (flags ^ set(were.get(a.line, a.flags).split())):
            return True
        if a.is_restricted and not is_saved:
            return True
    return False


def write_fakes(pid: int, areas: list[Area], directory: int, *, reads: bool) -> list[tuple[int, int]]:
    """Write the fake files for a frozen process into the directory descriptor, and return the hidden ranges.

    The files are ``sm.PID`` (smaps) and either ``hd.PID`` (hidden ranges) or, if CRIU ``reads`` the pagemap, ``pm.PID``.
    """
    hidden = [(a.mapping.start, a.mapping.end) for a in areas if a.hidden]
    if reads:
        _write_pagemap(pid, areas, directory)
    else:
        with _new(f"hd.{pid}", directory) as f:
            f.write(b"".join(struct.pack("=QQ", *r) for r in hidden))
    write_smaps(pid, areas, directory)
    return hidden


def write_smaps(pid: int, areas: list[Area], directory: int) -> None:
    """Write the fake smaps ``sm.PID``, without io_uring mappings and without execute permission on :func:`first_code`.

    Each file among the :func:`lookalikes` gets a device number of its own.
    """
    code, alike = first_code(a.mapping for a in areas), lookalikes(a.mapping for a in areas)
    with _new(f"sm.{pid}", directory) as f:
        for a in areas:
            if a.mapping.path != uring.RING:
                line = a.line.replace("x", "-", 1) if a.mapping.start in code else a.line
                if minor := alike.get(a.mapping.path):
                    line = line.replace(f" {a.mapping.dev} ", f" {_UNUSED_MAJOR:x}:{minor:02x} ", 1)
                f.write(os.fsencode(f"{line}\n{a.flags}\n"))


def lookalikes(mappings: Iterable[Mapping]) -> dict[str, int]:
    """Number the paths that are shown with the same device and inode as another path just before them.

    CRIU would dump such a mapping as one of the preceding file. But /proc/PID/maps shows one device for all subvolumes of a btrfs and all
    layers of an overlay, whose inode numbers overlap.
    """
    pairs = itertools.pairwise(m for m in mappings if m.ino and m.path.startswith("/"))
    paths = dict.fromkeys(b.path for a, b in pairs if a.ino == b.ino and a.path != b.path and a.dev == b.dev)
    return {path: number for number, path in enumerate(paths, 1)}


def first_code(mappings: Iterable[Mapping]) -> set[int]:
    """Return the start addresses of shared executable mappings that precede all other code, as with PHP's JIT.

    CRIU injects its first instructions into the lowest executable mapping, which the kernel refuses for a shared one.
    """
    found = set()
    for m in mappings:
        if m.perms[2] == "x":
            if m.perms[3] != "s":
                break
            found.add(m.start)
    return found


def write_left_out(files: Iterable[tuple[int, int]], name: str, directory: int) -> None:
    """Write the file ``name`` that lists, by device and inode, the shared memory or connections that the shim hides from CRIU."""
    with _new(name, directory) as f:
        f.write(b"".join(struct.pack("=QQ", *file) for file in files))


def _new(name: str, directory: int) -> BinaryIO:
    return os.fdopen(os.open(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600, dir_fd=directory), "wb")


def _write_pagemap(pid: int, areas: list[Area], directory: int) -> None:
    pagemap = os.open(f"/proc/{pid}/pagemap", os.O_RDONLY | os.O_CLOEXEC)
    fake = os.open(f"pm.{pid}", os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600, dir_fd=directory)
    try:
        for a in areas:
            m = a.mapping
            if a.hidden or m.start >= _ADDRESS_SPACE:
                continue
            # reserved but unused areas can be of any size
            for start, end in [(m.start, m.end)] if m.size <= _WHOLE else kernel_pagemap.populated(pagemap, m.start, m.end):
                _copy(pagemap, fake, start, end)
        os.ftruncate(fake, _ADDRESS_SPACE // PAGE * _ENTRY)
    finally:
        os.close(pagemap)
        os.close(fake)


def _copy(pagemap: int, fake: int, start: int, end: int) -> None:
    for at in range(start, end, _WHOLE):
        size = (min(end, at + _WHOLE) - at) // PAGE * _ENTRY
        entries = pread_all(pagemap, size, at // PAGE * _ENTRY)
        if len(entries) < size:
            raise ProcessLookupError(errno.ESRCH, "its address space is gone")
        if entries.count(0) != len(entries):
            pwrite_all(fake, entries, at // PAGE * _ENTRY)


def remove_fakes(pids: Iterable[int], directory: int) -> None:
    """Remove the fake files of these processes from the directory descriptor."""
    for pid in pids:
        for name in (f"pm.{pid}", f"hd.{pid}", f"sm.{pid}"):
            try:
                os.unlink(name, dir_fd=directory)
            except FileNotFoundError:
                continue
