"""Move idle io_uring instances, which CRIU does not support.

The dump sees neither their descriptors (``mig/criu/shim.c``) nor their mappings (:mod:`mig.criu.hide_memory`). After the restore the
process is made to create an empty ring at the same descriptor and addresses. A program may remember how many requests it has submitted
(liburing does), so the same number of no-op requests is run through the new ring.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import fcntl
import functools
import mmap
import os
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

from mig.errors import CannotMove
from mig.kernel import libc, procfs, uring
from mig.kernel.ptrace import Tracee
from mig.records import record

_CQSIZE = 1 << 3
_LARGEST = 1 << 15
"""Maximum number of submission queue entries in a ring."""
_RESULT = 16
"""Size of a completion queue entry in bytes."""
STORES = [-1]
"""The value that a destination reports instead of :func:`places` if it only stores the images."""
_PARAMS, _SQ_PLACES, _CQ_PLACES = 120, 40, 80
"""The size of struct io_uring_params, and the offsets of its sq_off and cq_off members."""
_NOTHING, _BOTH, _PRIVATE = 0, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS
_MAP_NORESERVE, _MAP_FIXED_NOREPLACE = 0x4000, 0x100000
_LOWEST, _HIGHEST = 1 << 16, (1 << 47) - mmap.PAGESIZE
"""The bounds of the user address space."""
_DISABLED = Path("/proc/sys/kernel/io_uring_disabled")


@record()
class Ring:
    """One io_uring instance of a process: its descriptor, queue sizes, submission count and mappings."""

    fd: int
    inherited: int  # by the programs that it starts
    requests: int  # submission queue size
    results: int
    count: int  # requests submitted so far
    start: int
    end: int
    sqes_start: int
    sqes_end: int

    @property
    def areas(self) -> list[tuple[int, int]]:
        """The address ranges of the ring mapping (counters and completions) and of the submission entries."""
        return [(self.start, self.end), (self.sqes_start, self.sqes_end)]


def packed(rings: Iterable[Ring]) -> list[int]:
    """Flatten rings into a list of integers for sending."""
    return [number for ring in rings for number in dataclasses.astuple(ring)]


def unpacked(numbers: list[int]) -> list[Ring]:
    """Rebuild rings from the output of :func:`packed`. Raises ``OSError`` for impossible values."""
    size = len(dataclasses.fields(Ring))
    rings = [Ring(*part) for at in range(0, len(numbers), size) if len(part := numbers[at : at + size]) == size]
    if size * len(rings) != len(numbers) or not all(map(_is_possible, rings)):
        raise OSError(errno.EINVAL, "what came is no io_uring")
    return rings


def _is_possible(r: Ring) -> bool:
    return 0 < r.requests <= _LARGEST and 0 < r.results <= 2 * _LARGEST and 0 <= r.count <= uring.MOST


def must_suit(theirs: list[int], places: list[int], name: str) -> None:
    """Raise :class:`CannotMove` unless node ``name``, whose ring layout is ``theirs``, can recreate rings with the layout ``places``."""
    if not theirs or theirs not in (places, STORES):
        why = "its kernel has the counters elsewhere" if theirs else "an older version runs there, or not everybody may use io_uring"
        raise CannotMove(f"{name} cannot take a process that uses io_uring", reasons=[why], hint="take another node")


def read(pid: int) -> list[Ring]:
    """Return the rings of a frozen process, which must not be :func:`mig.kernel.uring.busy`."""
    found = []
    areas = [m for m in procfs.maps(pid) if m.path == uring.RING] if (rings := uring.held(pid)) else []
    for d in rings:
        requests, results = (int(d.extra[key][0], 16) + 1 for key in ("SqMask", "CqMask"))
        ring, sqes = (next(m for m in areas if m.ino == d.ino and m.offset == offset) for offset in (0, uring.SQES))
        count = int(d.extra["SqHead"][0])
        found.append(Ring(d.fd, not d.cloexec, requests, results, count, ring.start, ring.end, sqes.start, sqes.end))
    return found


@functools.cache
def places() -> list[int]:
    """Return this kernel's ring layout, which programs cache: the offsets of both queues' head and tail, and of the completions.

    Empty if io_uring is not available to all processes on this machine.
    """
    try:
        if _DISABLED.exists() and int(_DISABLED.read_text()):  # since Linux 6.6
            return []
        params = bytearray(_PARAMS)
        os.close(libc.io_uring_setup(4, params))
    except OSError:
        return []
    sq, cq = (struct.unpack_from("=6I", params, at) for at in (_SQ_PLACES, _CQ_PLACES))
    return [*sq[:2], *cq[:2], cq[5]]


def make(t: Tracee, rings: list[Ring]) -> None:
    """Recreate these rings by injecting calls into a process's main thread. Its other threads must be stopped. Raises ``OSError``."""
    t.begin()
    try:
        for ring in rings:
            _open(t, ring)
        with _fill_address_space(t, [area for ring in rings for area in ring.areas]):
            for ring in rings:
                for (start, end), at in zip(ring.areas, (0, uring.SQES), strict=True):
                    t.syscall("munmap", start, end - start)
                    there = t.syscall("mmap", 0, end - start, _BOTH, mmap.MAP_SHARED | mmap.MAP_POPULATE, ring.fd, at)
                    if there != start:
                        raise OSError(errno.EINVAL, f"the kernel maps a ring at {there:#x}, not at {start:#x}")
    finally:
        t.undo()
    for ring in rings:
        _advance_counters(t.tid, ring)


def _open(t: Tracee, ring: Ring) -> None:
    scratch = t.syscall("mmap", 0, mmap.PAGESIZE, _BOTH, _PRIVATE, -1, 0)
    libc.process_vm_writev(t.tid, scratch, struct.pack("=3I", ring.requests, ring.results, _CQSIZE))
    fd = t.syscall("io_uring_setup", ring.requests, scratch)
    t.syscall("munmap", scratch, mmap.PAGESIZE)
    if fd != ring.fd:
        t.syscall("dup3", fd, ring.fd, 0 if ring.inherited else os.O_CLOEXEC)
        t.syscall("close", fd)
    elif ring.inherited:
        t.syscall("fcntl", fd, fcntl.F_SETFD, 0)


@contextlib.contextmanager
def _fill_address_space(t: Tracee, areas: list[tuple[int, int]]) -> Iterator[None]:
    """Temporarily fill all free address space, so that a ring can only be mapped where the caller unmaps one of ``areas``.

    Since Linux 6.5 a ring cannot be mapped at a fixed address.
    """
    free, at, taken = [], _LOWEST, []
    for start, end in sorted([*((m.start, m.end) for m in procfs.maps(t.tid)), *areas, (_HIGHEST, _HIGHEST)]):
        if at < start <= _HIGHEST:
            free.append((at, start))
        at = max(at, end)
    try:
        for start, end in [*free, *areas]:
            t.syscall("mmap", start, end - start, _NOTHING, _PRIVATE | _MAP_NORESERVE | _MAP_FIXED_NOREPLACE, -1, 0)
            taken.append((start, end))
        yield
    finally:
        for start, end in taken[: len(free)]:
            t.syscall("munmap", start, end - start)


def _advance_counters(pid: int, ring: Ring) -> None:
    """Advance a new ring's counters to ``ring.count`` by submitting zeroed entries, which are no-ops with zeroed completions."""
    _, tail, taken, there, results = (place // 4 for place in places())
    fd, numbers = libc.pidfd_getfd(pid, ring.fd), 4 * results + _RESULT * ring.results
    try:
        with mmap.mmap(fd, numbers + 4 * ring.requests) as shared, memoryview(shared) as whole, whole.cast("I") as counters:
            # an identity SQ array is equivalent to having none (IORING_SETUP_NO_SQARRAY, since Linux 6.6)
            whole[numbers:] = struct.pack(f"={ring.requests}I", *range(ring.requests))
            for upto in _steps(ring):
                before, counters[tail] = counters[tail], upto
                libc.io_uring_enter(fd, upto - before)
                counters[taken] = counters[there]
    finally:
        os.close(fd)


def _steps(ring: Ring) -> Iterator[int]:
    yield from range(ring.requests, ring.count, ring.requests)
    if ring.count:
        yield ring.count
