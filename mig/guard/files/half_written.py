"""Tell by its contents whether others have edited a file that a killed transfer has left half written.

Each page of such a file is either the old one or the job's, because a write ends early only between pages.
"""

from __future__ import annotations

import os
from typing import NamedTuple

import xxhash

from mig.guard.files.table import BLOCK
from mig.kernel.fullio import pread_all

_PAGE, _DIGEST = 4096, 8


class OldContents(NamedTuple):
    """The digests of a file before the transfer: of each page up to the size that the job has given it, and of the ``tail`` beyond."""

    pages: bytes = b""
    tail: bytes = b""

    @classmethod
    def read(cls, fd: int, size: int) -> OldContents:
        """Hash the readable file ``fd``, which is going to have ``size`` bytes."""
        pages = bytearray()
        for offset in range(0, min(size, os.fstat(fd).st_size), BLOCK):
            block = pread_all(fd, min(BLOCK, size - offset), offset)
            pages += b"".join(_digest(block[at : at + _PAGE]) for at in range(0, len(block), _PAGE))
        return cls(bytes(pages), _tail(fd, size))

    def has_other_tail(self, fd: int, size: int) -> bool:
        """Return whether the file has contents beyond ``size`` that are not the old ones."""
        return os.fstat(fd).st_size > size and _tail(fd, size) != self.tail

    def has_other_pages(self, fd: int, offset: int, new: bytes | bytearray) -> bool:
        """Return whether the block at ``offset``, which the job has as ``new``, has a page that is neither old nor new."""
        block = pread_all(fd, len(new), offset)
        for at in range(0, len(block), _PAGE):
            page, index = block[at : at + _PAGE], (offset + at) // _PAGE * _DIGEST
            if not new.startswith(page, at) and _digest(page) != (self.pages[index : index + _DIGEST] or _digest(b"")):
                return True
        return False


def _digest(page: bytes) -> bytes:
    return xxhash.xxh3_64_digest(page.ljust(_PAGE, b"\0"))


def _tail(fd: int, start: int) -> bytes:
    total = xxhash.xxh3_64()
    for offset in range(start, os.fstat(fd).st_size, BLOCK):
        total.update(pread_all(fd, BLOCK, offset))
    return total.digest()
