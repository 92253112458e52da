"""Convert the lock table of home's file server into lock entries for a guest's CRIU images.

The table identifies open files by home's file handle, the images by PID and descriptor. To map one to the other, each descriptor is
queried for a lock at the special offset ``WHOSE``: home replies with the handle, and also learns which lock owner is that open file.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from mig.criu import images
from mig.criu.images import FL_FLOCK, FL_OFD, FL_POSIX, Lock
from mig.homefs.locks.ranges import WHOSE
from mig.kernel import libc, procfs
from mig.kernel import syscalls as sc
from mig.migration import mapped_locks
from mig.model import HeldLock

FLAGS = {"flock": FL_FLOCK, "ofd": FL_OFD}
_QUERIES = 16
"""The number of descriptors that are queried at a time. Each takes two round trips to home: the query, and the close of its duplicate."""


@dataclass(frozen=True)
class GuestDescriptor:
    """A descriptor of the guest. ``pid`` is the host PID, ``inner`` the in-cell PID, and ``number`` home's file handle (0 if unknown)."""

    pid: int
    inner: int
    fd: int
    flags: int
    ino: int
    number: int = 0


def opened(held: Iterable[HeldLock], pids: Iterable[int], device: int, on_answer: Callable[[], None]) -> list[GuestDescriptor]:
    """Return the frozen guest's descriptors for the files of ``device`` that have these locks. Blocking.

    ``on_answer`` is called after each descriptor that home has identified.
    """
    inodes = {_shown(h) for h in held}
    out = []
    for p in pids:
        with contextlib.suppress(ProcessLookupError):
            inner = procfs.status(p).nspid[-1]
            for fd, d in procfs.descriptors(p).items():
                with contextlib.suppress(OSError):
                    dev, ino = libc.identity(f"/proc/{p}/fd/{fd}")
                    if dev == device and ino in inodes and not d.flags & os.O_PATH:
                        out.append(GuestDescriptor(p, inner, fd, d.flags, ino))

    def identify(d: GuestDescriptor) -> GuestDescriptor:
        number = _number(d.pid, d.fd)
        on_answer()
        return replace(d, number=number)

    if len(out) < _QUERIES:  # not worth the start of threads
        return list(map(identify, out))
    with ThreadPoolExecutor(_QUERIES) as pool:
        return list(pool.map(identify, out))


async def into_images(
    img: str, ask: Callable[[], Awaitable[list[HeldLock]]], pids: Collection[int], device: int, on_answer: Callable[[], None]
) -> None:
    """Add the locks from home's table, which ``ask`` fetches, to the images. CRIU itself saw only locks on the cell's in-memory files.

    ``device`` is that of the mount of home's files. Raises ``MigError`` if only a mapping holds one of the locks.
    """
    if held := await ask():
        found = await asyncio.to_thread(opened, held, pids, device, on_answer)
        held = await ask()
        handles = {(d.ino, d.number) for d in found}
        mapped_locks.check(pids, device, {_shown(h) for h in held if handles.isdisjoint([(_shown(h), h["fh"]), (_shown(h), 0)])})
        images.write_locks(img, [*images.locks(img), *of_guest(held, found)])


def _shown(h: HeldLock) -> int:
    """Return the inode number that this host sees for a lock's file. An older home sends only the real inode number."""
    return h.get("shown", h["ino"])


def _number(pid: int, fd: int) -> int:
    try:
        copy = libc.pidfd_getfd(pid, fd)
    except ProcessLookupError:
        return 0  # it was killed
    try:
        kind, start, _, _ = sc.ofd_lock(copy, sc.F_OFD_GETLK, sc.F_WRLCK, WHOSE, 1)
    except OSError:
        return 0  # no file of home's
    finally:
        os.close(copy)
    return 0 if kind == sc.F_UNLCK else start  # an older home knows nothing of the question


def of_guest(held: Iterable[HeldLock], found: Collection[GuestDescriptor]) -> list[Lock]:
    """Convert the ``held`` locks to image entries, choosing for each a descriptor through which its owner can retake it."""
    out, by_inode = [], dict[int, list[GuestDescriptor]]()
    for o in found:
        by_inode.setdefault(o.ino, []).append(o)
    for h in held:
        kind = sc.F_WRLCK if h["type"] == "write" else sc.F_RDLCK
        of_file = by_inode.get(_shown(h), [])
        same = [o for o in of_file if o.number == h["fh"]]
        if h["kind"] == "posix":
            # any descriptor of the process will do that may take such a lock
            allowed = [o for o in of_file if o.flags & os.O_ACCMODE != (os.O_RDONLY if kind == sc.F_WRLCK else os.O_WRONLY)]
            candidates = [o for o in allowed if o.pid == h["pid"]] or [o for o in same if o in allowed] or allowed
        else:
            candidates = same or [o for o in of_file if o.pid == h["pid"]] or of_file
        if candidates:
            o = candidates[0]
            out.append(Lock(FLAGS.get(h["kind"], FL_POSIX), kind, o.inner, o.fd, h["start"], h["len"]))
    return out
