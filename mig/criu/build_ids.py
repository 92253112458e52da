"""Read the build IDs of mapped programs and libraries from a process's own memory.

A restore refuses a file that was replaced by another build. CRIU would open each file for its build ID during the pause; the shim skips
that, and the IDs that were read here beforehand are added to the images.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterable

from mig.kernel import procfs
from mig.kernel.libc import process_vm_readv

_PAGE = 4096
"""Number of bytes read from the start of a file, where linkers put the headers and notes."""
_PT_NOTE, _NT_GNU_BUILD_ID = 4, 3
_LONGEST = 512
_CLASSES = {1: ("<28xI10xHH", "<IIIII", 1, 4), 2: ("<32xQ14xHH", "<IIQQQQ", 2, 5)}
"""By ELF class (32 or 64 bits): the struct formats of the file header and a program header, and the indexes of p_offset and p_filesz."""


def of_processes(pids: Iterable[int]) -> dict[str, list[int]]:
    """Return the build IDs of the files that ``pids`` have mapped, by path, as CRIU's 32-bit words.

    Files with no build ID in their first page are omitted.
    """
    found: dict[str, list[int]] = {}
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):
            for m in procfs.maps(pid):
                if m.offset == 0 and m.ino and m.path[:1] == "/" and m.path not in found:
                    with contextlib.suppress(OSError):  # it was unmapped just now, or its file is shorter than it was
                        found[m.path] = parse(process_vm_readv(pid, m.start, min(m.size, _PAGE)))
    return {path: words for path, words in found.items() if words}


def parse(head: bytes) -> list[int]:
    """Return the build ID, as 32-bit words, from the first bytes of an ELF file. Empty if there is none."""
    if head[:4] != b"\x7fELF" or (layout := _CLASSES.get(head[4] if len(head) > 4 else 0)) is None or len(head) < 64:
        return []
    header, program, offset, size = layout
    at, step, count = struct.unpack_from(header, head)
    for i in range(count):
        if at + i * step + struct.calcsize(program) > len(head):
            return []
        p = struct.unpack_from(program, head, at + i * step)
        if p[0] == _PT_NOTE and (found := _build_id(head[p[offset] : p[offset] + p[size]])):
            return found
    return []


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
