"""Read the headers, imports and code of an ELF file, from a descriptor or from the memory of a process."""

from __future__ import annotations

import errno
import os
import re
import struct
from collections.abc import Callable, Iterator
from typing import NamedTuple, Self

PT_LOAD, PT_DYNAMIC, PT_NOTE = 1, 2, 4
_PF_X, _PF_W = 1, 2
_DT_NEEDED, _DT_PLTRELSZ, _DT_STRTAB, _DT_SYMTAB, _DT_RELA, _DT_RELASZ, _DT_STRSZ, _DT_JMPREL = 1, 2, 5, 6, 7, 8, 10, 23
_CLASSES = {b"\x7fELF\1": ("<28xI10xHH", "<3I4xI4xI", (0, 4, 1, 2, 3)), b"\x7fELF\2": ("<32xQ14xHH", "<2I2Q8xQ", (0, 1, 2, 3, 4))}
"""For 32 and 64 bits: the struct formats of the file header and of a program header, and the order of the fields of :class:`Segment`."""
_RUNNABLE = re.compile(rb"\x7fELF\x02.{11}[\x02\x03]\x00\x3e\x00", re.DOTALL)  # a program or shared library for x86-64
_TAG, _SYMBOL_SIZE = struct.Struct("<qQ"), 24
_STUB = re.compile(rb"(?:\xf3\x0f\x1e\xfa)?\xf2?\xff\x25(....)", re.DOTALL)  # [endbr64;] [bnd] jmp *slot(%rip)
PAGE = 4096
_CHUNK, _CONTEXT, _MAX_DYNAMIC, _MAX_SEARCHED = 1 << 20, 64, 1 << 16, 256 << 20

Read = Callable[[int, int], bytes]
"""Returns the given number of bytes at an address, or raises ``OSError``."""


class Segment(NamedTuple):
    """A program header. ``size`` counts the bytes in the file."""

    kind: int
    flags: int
    offset: int
    address: int
    size: int

    @property
    def is_code(self) -> bool:
        """Whether it is executable."""
        return bool(self.flags & _PF_X)


def segments(head: bytes) -> list[Segment]:
    """Return the program headers within ``head``, the first bytes of a file. Empty if that is no ELF file."""
    if len(head) < 64 or head[:5] not in _CLASSES:
        return []
    header, program, order = _CLASSES[head[:5]]
    first, step, count = struct.unpack_from(header, head)
    offsets = range(first, len(head) - struct.calcsize(program) + 1, max(step, 1))[:count]
    return [Segment(*(fields[i] for i in order)) for fields in (struct.unpack_from(program, head, at) for at in offsets)]


class Image:
    """A program or shared library, by its link-time addresses. Any other file is an image without segments.

    All methods raise ``OSError`` if the headers point outside of it.
    """

    def __init__(self, headers: list[Segment], read: Read, bias: int = 0) -> None:
        self.read, self._bias = read, bias
        self.constant = [s for s in headers if s.kind == PT_LOAD and not s.flags & _PF_W]
        """The segments with code and read-only data."""
        self._tags: dict[int, int] = {}
        for s in [s for s in headers if s.kind == PT_DYNAMIC][:1]:
            self._tags = dict(_TAG.iter_unpack(read(s.address, min(s.size, _MAX_DYNAMIC) // _TAG.size * _TAG.size)))

    @classmethod
    def in_memory(cls, read: Read, start: int) -> Self:
        """Return the image that is loaded at ``start``."""
        headers = _runnable_segments(read(start, PAGE))
        bias = start - min((s.address for s in headers if s.kind == PT_LOAD), default=0) // PAGE * PAGE
        return cls(headers, lambda address, size: read(bias + address, size), bias)

    @classmethod
    def in_file(cls, fd: int) -> Self:
        """Return the image in the file ``fd``."""
        headers = _runnable_segments(os.pread(fd, PAGE, 0))

        def read(address: int, size: int) -> bytes:
            for s in headers:
                is_within = s.kind == PT_LOAD and s.address <= address < s.address + s.size and s.offset + s.size < 1 << 62
                if is_within and len(data := os.pread(fd, size, s.offset + address - s.address)) == size:
                    return data
            raise OSError(errno.EFAULT, "the address is not in the file")

        return cls(headers, read)

    @property
    def is_static(self) -> bool:
        """Whether it needs no library."""
        return _DT_NEEDED not in self._tags

    def search(self, start: int, size: int, pattern: re.Pattern[bytes]) -> Iterator[int]:
        """Yield the address of each match in a range. A match and its lookbehind may each be up to 64 bytes long."""
        end = start + min(size, _MAX_SEARCHED)
        for at in range(start, end, _CHUNK):
            before = min(_CONTEXT, at - start)
            data = self.read(at - before, before + min(_CHUNK + _CONTEXT, end - at))
            yield from (at - before + m.start() for m in pattern.finditer(data, before) if m.start() < before + _CHUNK)

    def contains(self, pattern: re.Pattern[bytes], *, in_code: bool = False) -> bool:
        """Return whether a constant segment has a match."""
        return any(True for s in self.constant if s.is_code or not in_code for _ in self.search(s.address, s.size, pattern))

    def has_symbol(self, pattern: re.Pattern[bytes]) -> bool:
        """Return whether the names of its dynamic symbols, each of which ends with a null byte, have a match."""
        return any(True for _ in self.search(*self._table(_DT_STRTAB, _DT_STRSZ), pattern))

    def slot_of_stub(self, address: int) -> int | None:
        """Return the address of the pointer through which the PLT entry at ``address`` jumps, or None if that is other code."""
        stub = _STUB.match(self.read(address, 11))
        return None if stub is None else address + stub.end() + int.from_bytes(stub[1], "little", signed=True)

    def is_slot_of(self, slot: int, name: bytes) -> bool:
        """Return whether the dynamic linker stores the address of the function ``name`` at ``slot``."""
        relocation = re.compile(re.escape((slot % (1 << 64)).to_bytes(8, "little")) + rb"[\x06\x07]\0\0\0")  # GLOB_DAT or JUMP_SLOT
        for table in self._table(_DT_JMPREL, _DT_PLTRELSZ), self._table(_DT_RELA, _DT_RELASZ):
            for at in self.search(*table, relocation):
                offset = self._word(self._address(_DT_SYMTAB) + self._word(at + 12) * _SYMBOL_SIZE)
                return self.read(self._address(_DT_STRTAB) + offset, len(name) + 1) == name + b"\0"
        return False

    def _word(self, address: int) -> int:
        return int.from_bytes(self.read(address, 4), "little")

    def _table(self, tag: int, size_tag: int) -> tuple[int, int]:
        return self._address(tag), self._tags.get(size_tag, 0)

    def _address(self, tag: int) -> int:
        value = self._tags.get(tag, 0)
        return value - self._bias if value >= self._bias else value  # glibc relocates these entries, and musl does not


def _runnable_segments(head: bytes) -> list[Segment]:
    return segments(head) if _RUNNABLE.match(head) else []
