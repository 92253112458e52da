"""Read the build IDs of mapped programs and libraries from a process's own memory.

A restore refuses a file that was replaced by another build. CRIU would open each file for its build ID during the pause; the shim skips
that, and the IDs that were read here beforehand are added to the images.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterable, Iterator

from mig.kernel import elf, procfs
from mig.kernel.libc import process_vm_readv

_NT_GNU_BUILD_ID = 3
_LONGEST = 512


class BuildIds:
    """The build IDs of the files that ``pids`` have mapped. Files with no build ID in their first page are omitted."""

    def __init__(self, pids: Iterable[int] = ()) -> None:
        self._places: dict[str, list[tuple[int, int]]] = {}
        for pid in pids:
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                for m in procfs.maps(pid):
                    if m.offset == 0 and m.ino and m.path[:1] == "/":
                        self._places.setdefault(m.path, []).append((pid, m.start))
        heads = {path: next(filter(None, _heads(places)), b"") for path, places in self._places.items()}
        self._found = {path: (head, words) for path, head in heads.items() if (words := parse(head))}

    def current(self) -> dict[str, list[int]]:
        """Return the IDs by path, as CRIU's 32-bit words, of the files that are still mapped where they were.

        The others may have been rebuilt and loaded again, and the restore would refuse the new build.
        """
        return {path: words for path, (head, words) in self._found.items() if head in _heads(self._places[path])}


def _heads(places: Iterable[tuple[int, int]]) -> Iterator[bytes]:
    """Yield the page at each of these PIDs and addresses."""
    for pid, start in places:
        with contextlib.suppress(OSError):  # it was unmapped, or its file is shorter than it was
            yield process_vm_readv(pid, start, elf.PAGE)


def parse(head: bytes) -> list[int]:
    """Return the build ID, as 32-bit words, from the first bytes of an ELF file. Empty if there is none."""
    notes = (head[s.offset : s.offset + s.size] for s in elf.segments(head) if s.kind == elf.PT_NOTE)
    return next(filter(None, map(_build_id, notes)), [])


def _build_id(notes: bytes) -> list[int]:
    at = 0
    while at + 12 <= len(notes):
        name, size, kind = struct.unpack_from("<III", notes, at)
        at += 12 + (name + 3) // 4 * 4
        if kind == _NT_GNU_BUILD_ID:
            data = notes[at : at + size]
            if not 0 < len(data) == size <= _LONGEST:
                return []
            padded = data.ljust((size + 3) // 4 * 4, b"\0")
            return list(struct.unpack(f"<{len(padded) // 4}I", padded))
        at += (size + 3) // 4 * 4
    return []
