"""Lays out the fork server's heap so that its children copy few of its pages.

A child copies a page when it allocates a block there, and when it changes the reference count of any object on it.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path

from mig.kernel import procfs

_ATTRIBUTE = re.compile(rb"\.([A-Za-z_]\w*)")
_PYMALLOC_SIZES = range(16, 513, 16)
_MALLOC_SIZE, _MALLOC_HEADER = 24, 8
_CONTIGUOUS = 8 << 10
"""Bytes of adjacent blocks which show that an allocator has no scattered ones left."""
_MOST = 2 << 20
"""The most bytes that are spent on one block size, in case an allocator never returns adjacent blocks."""
_MADV_COLLAPSE, _HUGE_PAGE = 25, 2 << 20

_names: list[str] = []
"""Keeps the interned names alive."""


def intern_attribute_names() -> None:
    """Intern the attribute names that the helpers use, so that they lie next to each other. Call this before their modules are imported.

    The interpreter's method cache takes a reference to each name that is looked up. Imports would scatter the names among constant data.
    """
    found: dict[bytes, None] = {}
    for package in (Path(__file__).parent, Path(contextlib.__file__).with_name("asyncio")):
        for source in package.rglob("*.py"):
            with contextlib.suppress(OSError):  # an upgrade is replacing it
                found |= dict.fromkeys(_ATTRIBUTE.findall(source.read_bytes()))
    _fill_holes()
    _names.extend([sys.intern(name.decode()) for name in found])


def prepare_for_forks() -> None:
    """Make the heap of this process cheap to share. Call this after all imports."""
    gc.collect()
    gc.freeze()  # a collection writes to every object that it examines
    sys._clear_internal_caches()  # replacing an entry would release a name that the child does not use
    _fill_holes()
    _use_huge_pages()


def _use_huge_pages() -> None:
    """Move the heap into huge pages, which fork and exit handle as a whole. A write still copies only 4 KiB.

    The heap stays as it is before Linux 6.1, and wherever the kernel finds no huge page.
    """
    madvise = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int)(("madvise", ctypes.CDLL(None)))
    for m in procfs.maps(os.getpid()):
        if m.path in ("", "[heap]") and m.perms == "rw-p" and m.size >= _HUGE_PAGE:
            madvise(m.start, m.size, _MADV_COLLAPSE)


def _fill_holes() -> None:
    """Allocate the scattered free blocks of Python's allocator and of malloc(3), for good. Their pages are resident anyway."""
    prototype = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_size_t)
    pymalloc, malloc = prototype(("PyObject_Malloc", ctypes.pythonapi)), prototype(("malloc", ctypes.pythonapi))
    _exhaust(malloc, _MALLOC_SIZE, _MALLOC_SIZE + _MALLOC_HEADER)
    for size in _PYMALLOC_SIZES:
        _exhaust(pymalloc, size, size)


def _exhaust(allocate: Callable[[int], int], size: int, stride: int) -> None:
    """Allocate blocks of ``size`` bytes until they follow each other at distances of ``stride``."""
    previous = run = 0
    for _ in range(_MOST // stride):
        block = allocate(size)
        run = run + stride if block - previous == stride else 0
        if run >= _CONTIGUOUS:
            return
        previous = block
