"""Locks of a guest as CRIU wants to see them in its images, from the table of home's file server.

The table knows open files by home's numbers, the images by process and descriptor.  The guest's descriptors tell home's number themselves:
by a question for a lock on a byte that no file has (``WHOSE``), from which home learns as well which owner of locks is an open file.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass

from mig.criu import images
from mig.criu.images import FL_FLOCK, FL_OFD, FL_POSIX, Lock
from mig.homefs.locks.ranges import WHOSE
from mig.kernel import libc, procfs
from mig.kernel import syscalls as sc
from mig.model import HeldLock

FLAGS = {"flock": FL_FLOCK, "ofd": FL_OFD}


@dataclass(frozen=True)
class Opened:
    """A descriptor of the guest.  ``pid`` as this node numbers it, ``inner`` as its cell does; ``number``: its open file's at home, or 0
    (unknown)."""

    pid: int
    inner: int
    fd: int
    flags: int
    ino: int
    number: int = 0


def opened(held: Iterable[HeldLock], pids: Iterable[int]) -> list[Opened]:
    """The descriptors by which the files with these locks are open in the guest, which stands frozen; blocking."""
    inodes = {_shown(h) for h in held}
    out = []
    for p in pids:
        with contextlib.suppress(ProcessLookupError):
            inner = procfs.status(p).nspid[-1]
            for fd, d in procfs.descriptors(p).items():
                with contextlib.suppress(OSError):
                    if (ino := os.stat(f"/proc/{p}/fd/{fd}").st_ino) in inodes:
                        out.append(Opened(p, inner, fd, d.flags, ino, _number(p, fd)))
    return out


async def into_images(img: str, ask: Callable[[], Awaitable[list[HeldLock]]], pids: Collection[int]) -> None:
    """Write the guest's locks into its images; ``ask`` gives home's table.  What CRIU saw itself are locks of files in the cell's own
    memory."""
    if held := await ask():
        found = await asyncio.to_thread(opened, held, pids)
        images.write_locks(img, [*images.locks(img), *of_guest(await ask(), found)])


def _shown(h: HeldLock) -> int:
    """The inode number that this host has for the file of a lock; an older home has one for both."""
    return h.get("shown", h["ino"])


def _number(pid: int, fd: int) -> int:
    copy = libc.pidfd_getfd(pid, fd)
    try:
        kind, start, _, _ = sc.ofd_lock(copy, sc.F_OFD_GETLK, sc.F_WRLCK, WHOSE, 1)
    except OSError:
        return 0  # no file of home's
    finally:
        os.close(copy)
    return 0 if kind == sc.F_UNLCK else start  # an older home knows nothing of the question


def of_guest(held: Iterable[HeldLock], found: Collection[Opened]) -> list[Lock]:
    """The locks with a descriptor for each, by which its owner may take it again."""
    out = []
    for h in held:
        kind = sc.F_WRLCK if h["type"] == "write" else sc.F_RDLCK
        of_file = [o for o in found if o.ino == _shown(h)]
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
