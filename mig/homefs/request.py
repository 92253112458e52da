"""A FUSE request as its handler gets it, a deferred reply, and the rules by which each opcode is served."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from dataclasses import dataclass, field

from mig.homefs import protocol as p
from mig.homefs.coherence.dir_watch import NameChange

InOrder = Callable[[Callable[[], None]], None]
"""A function that runs a callback once the host has processed the invalidations for all earlier changes at home."""


@dataclass(frozen=True)
class Deferred:
    """A deferred reply.  ``begin`` starts the work and calls its argument when done; ``reply`` is the body, or a function that then
    builds it.
    """

    begin: Callable[[Callable[[], None]], object]
    reply: bytes | Callable[[], bytes]


class ErrorWithBody(OSError):
    """An error whose reply has a ``body`` for the host's relay."""

    def __init__(self, number: int, body: bytes) -> None:
        super().__init__(number, os.strerror(number))
        self.body = body


class NameTaken(OSError):
    """A request has created a name, but its lookup has failed, as if another process has renamed, removed or replaced it at once.

    The request succeeds with ``entry``, which has the right file type, an unused node id and no validity.
    """

    def __init__(self, entry: bytes) -> None:
        super().__init__(errno.ENOENT, "the new name is gone")
        self.entry = entry


class MissingName(ErrorWithBody, FileNotFoundError):
    """The error of a LOOKUP, whose reply carries the directory's ``listing`` (:mod:`mig.homefs.coherence.listings`)."""

    def __init__(self, listing: bytes) -> None:
        super().__init__(errno.ENOENT, listing)


@dataclass(slots=True)
class Request:
    """One FUSE request and the reply buffer of the thread that serves it.  The object is reused for the next request."""

    node: int = 0
    unique: int = 0
    uid: int = 0  # in whose name the host's kernel asks
    pid: int = 0
    cache: int = 0  # HAS_CACHE and WOULD_CACHE
    body: memoryview = field(default_factory=lambda: memoryview(b""))  # what follows the header
    buffer: memoryview = field(default_factory=lambda: p.lazy_buffer(p.OUT_HEADER.size + p.MAX_WRITE))
    through: int = -1  # WRITE: a descriptor at whose position it is done, see mig.homefs.special.file_offsets
    changes: tuple[NameChange, ...] = ()  # the names that its handler has made or removed, if the reply tells of nothing else

    @property
    def data(self) -> memoryview:
        """The part of the buffer after the reply's header, MAX_WRITE bytes long."""
        return self.buffer[p.OUT_HEADER.size :]


AS_GUEST = frozenset((
    p.LOOKUP, p.SETATTR, p.SYMLINK, p.MKNOD, p.MKDIR, p.UNLINK, p.RMDIR, p.RENAME, p.RENAME2, p.LINK, p.OPEN, p.CREATE, p.WRITE, p.ACCESS,
    p.OPENDIR, p.READDIRPLUS, p.SETXATTR, p.GETXATTR, p.LISTXATTR, p.REMOVEXATTR, p.FALLOCATE, p.COPY_FILE_RANGE,
))  # fmt: skip
"""Opcodes served with the guest's credentials.  WRITE is among them so that home's kernel clears set-id bits and counts quotas."""
IN_ORDER = frozenset((
    p.LOOKUP, p.GETATTR, p.ACCESS, p.OPEN, p.CREATE, p.OPENDIR, p.READDIR, p.READDIRPLUS, p.GETLK, p.SYMLINK, p.MKNOD, p.MKDIR, p.LINK,
    p.UNLINK, p.RMDIR, p.RENAME, p.RENAME2, p.READLINK, p.GETXATTR, p.LISTXATTR, p.SETXATTR, p.REMOVEXATTR,
))  # fmt: skip
"""Opcodes whose reply reveals home's state and must therefore follow the invalidations for earlier changes.  An ACL
changes the mode without the knowledge of the host's kernel, so the reply that sets one follows its own invalidations.

The host's kernel locks no page during these requests.  It does for READ, WRITE, SETATTR and others, where waiting for an invalidation
would deadlock.
"""
MAKES_NAME = frozenset((p.CREATE, p.MKDIR, p.SYMLINK))
"""Opcodes that make a new file, and so do not depend on earlier changes to other files."""
UNLOCKED = frozenset((p.OPEN, p.OPENDIR, p.GETATTR, p.READLINK, p.ACCESS, p.GETXATTR, p.LISTXATTR))
"""Opcodes during which the host's kernel holds no inode lock, so that their reply can also wait for entry invalidations."""
AS_ROOT = frozenset((p.GETLK, p.READDIR))
"""Opcodes that open something of the server's own, which the guest's permissions must not hinder; the others do not care."""
