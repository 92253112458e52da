"""Mappings in two fixed regions: one of pages, and one of units that are large enough to stay out of CRIU's images."""

import ctypes
import mmap
import os
import struct
import zlib

from random_calls.descriptors import SEEKABLE
from random_calls.step import action, observer, syscall

PAGE, UNITS = 4096, 12
REGIONS = {"small": (0x2000_0000_0000, PAGE), "large": (0x3000_0000_0000, 2 << 20)}
SYS_MMAP, SYS_MPROTECT, SYS_MUNMAP, SYS_MREMAP, SYS_MADVISE, SYS_READV, SYS_WRITEV = 9, 10, 11, 25, 28, 310, 311
MAP_FIXED, MAP_NORESERVE, MREMAP_TO = 0x10, 0x4000, 3
MADV_DONTNEED, MADV_REMOVE, MADV_DONTFORK, MADV_DOFORK, MADV_WIPEONFORK = 4, 9, 10, 11, 18
PROTECTIONS = 3, 3, 3, 3, 1, 0


class Address(int):
    def __repr__(self):
        region, (base, unit) = next(item for item in reversed(REGIONS.items()) if self >= item[1][0])
        return f"{region}#{(self - base) // unit}" + (f"+{(self - base) % unit}" if (self - base) % unit else "")


def span(step, region=None):
    """Return a region's name, and the address and length of a range in it."""
    region = region or step.choice(list(REGIONS))
    base, unit = REGIONS[region]
    first = step.randrange(UNITS)
    return region, Address(base + first * unit), min(step.choice((1, 1, 2, 3, 5)), UNITS - first) * unit


def _copy(call, address, buffer):
    """Copy without a signal if the page is missing or protected."""
    local, remote = struct.pack("2Q", ctypes.addressof(buffer), len(buffer)), struct.pack("2Q", address, len(buffer))
    return syscall(call, os.getpid(), local, 1, remote, 1, 0)


def load(address):
    _copy(SYS_READV, address, buffer := ctypes.create_string_buffer(PAGE))
    return f"{zlib.crc32(buffer.raw):08x}" if any(buffer.raw) else "zeros"


def store(address, byte):
    """Store the first byte of a page. A later one could lie beyond the end of a file, where POSIX defines no result."""
    return _copy(SYS_WRITEV, address, ctypes.create_string_buffer(bytes([byte]), 1))


@observer
def observe(step):
    with open("/proc/self/maps") as f:
        areas = [(*(int(x, 16) for x in line.split()[0].split("-")), line.split()[1]) for line in f if line.startswith(("2000", "3000"))]
    for base, unit in REGIONS.values():
        for address in range(base, base + UNITS * unit, unit):
            if protection := next((p for start, end, p in areas if start <= address < end), None):
                for page in {address, address + unit - PAGE}:
                    step.call(load, Address(page), name=f"load {protection}")


def _on_range(step, name, number, address, *args):
    step.call(lambda *given: syscall(number, *given), address, *args, name=name, show=bool)


@action("memory", 6)
def map_anonymous(step):
    _, address, length = span(step)
    flags = step.choice((mmap.MAP_PRIVATE, mmap.MAP_PRIVATE, mmap.MAP_SHARED)) | mmap.MAP_ANONYMOUS | MAP_FIXED | step.flags(MAP_NORESERVE)
    _on_range(step, "mmap", SYS_MMAP, address, length, step.choice(PROTECTIONS), flags, -1, 0)
    step.call(store, address, step.randrange(1, 256))


@action("mapped files", 6)
def map_file(step):
    _, address, length = span(step, step.choice(("small", "small", "small", "large")))
    flags = step.choice((mmap.MAP_PRIVATE, mmap.MAP_SHARED)) | MAP_FIXED
    _on_range(step, "mmap", SYS_MMAP, address, length, step.choice(PROTECTIONS), flags, step.pick(*SEEKABLE), step.choice((0, 0, PAGE)))
    step.call(store, address, step.randrange(1, 256))


@action("memory", 12)
def write_memory(step):
    region, address, _ = span(step)
    step.call(store, Address(address + step.choice((0, REGIONS[region][1] - PAGE))), step.randrange(1, 256))


@action("memory")
def unmap(step):
    _on_range(step, "munmap", SYS_MUNMAP, *span(step)[1:])


@action("memory", 3)
def protect(step):
    region, address, _ = span(step)
    _on_range(step, "mprotect", SYS_MPROTECT, address, REGIONS[region][1], step.choice(PROTECTIONS))


@action("memory", 3)
def remap(step):
    """Move one unit, which cannot span two mappings. It may grow, and a shared one may stay in place too."""
    region, address, _ = span(step)
    _, target, length = span(step, region)
    unit = REGIONS[region][1]
    _on_range(step, "mremap", SYS_MREMAP, address, step.choice((unit, unit, unit, 0)), step.choice((unit, unit, length)), MREMAP_TO, target)


@action("memory", 3)
def advise(step):
    advice = step.choice((MADV_DONTNEED, MADV_DONTNEED, MADV_REMOVE, MADV_DONTFORK, MADV_DOFORK, MADV_WIPEONFORK))
    _on_range(step, "madvise", SYS_MADVISE, *span(step)[1:], advice)
