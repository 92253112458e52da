"""Use the file system's journal to order undo records before the changes that they describe, which avoids a sync.

The journals of ext4 and XFS commit changes of names, sizes and attributes in order, while file contents reach the disk at any time.  So
the tail of the log is also written to extended attributes.  No metadata change of the guest on the same file system can then reach the
disk before its record.
"""

from __future__ import annotations

import os
from pathlib import Path
from struct import Struct

from mig.homefs.undo import records as r
from mig.kernel import openers, strictfs, syscalls
from mig.os_errors import suppress_unless_shortage

MOST = 20_000
"""Maximum bytes of a record in the tail; for a longer one a sync is faster."""
_PIECE = 3000
"""Bytes in one extended attribute, which must fit into one block together with its name."""
_NAME = "user.mig"
_PREFIX = "tail-"
_AT = Struct("=QQ")  # when the log was begun, place in it
_EXT4, _XFS = 0xEF53, 0x58465342


class Tail:
    """The unsynced end of the log in ``directory``, stored in extended attributes of empty files.  ``begun`` identifies the log."""

    def __init__(self, directory: str, begun: int) -> None:
        self._directory, self._log = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC), begun
        self._pieces: list[tuple[int, int]] = []
        """The number and the end offset of each completed piece."""
        self._number, self._at, self._piece = 0, 0, b""
        self._fd = -1

    def write(self, whole: bytes, at: int) -> None:
        """Store the record ``whole``, which starts at the offset ``at`` in the log."""
        with syscalls.as_root():
            if self._fd < 0 or at != self._at + len(self._piece):
                self._next(at)
            while whole:
                if len(self._piece) == _PIECE:
                    self._next(self._at + _PIECE)
                part, whole = whole[: _PIECE - len(self._piece)], whole[_PIECE - len(self._piece) :]
                self._piece += part
                os.setxattr(self._fd, _NAME, _AT.pack(self._log, self._at) + self._piece)

    def _next(self, at: int) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._pieces.append((self._number, self._at + len(self._piece)))
        self._number, self._at, self._piece = self._number + 1, at, b""
        self._fd = os.open(f"{_PREFIX}{self._number}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600, dir_fd=self._directory)

    def forget(self, end: int) -> None:
        """Remove the pieces up to the offset ``end``, to which the log has been synced."""
        with syscalls.as_root():
            while self._pieces and self._pieces[0][1] <= end:
                os.unlink(f"{_PREFIX}{self._pieces.pop(0)[0]}", dir_fd=self._directory)

    def close(self) -> None:
        """Close the descriptors, and leave the pieces on disk."""
        for fd in (self._fd, self._directory):
            if fd >= 0:
                os.close(fd)


def keeps_order(fd: int) -> bool:
    """Return whether the file system of ``fd`` journals metadata in order and supports large enough extended attributes."""
    kind = openers.filesystem(fd)
    if kind != _XFS and not (kind == _EXT4 and _has_journal(os.fstat(fd).st_dev)):
        return False
    try:
        os.setxattr(fd, _NAME, bytes(_AT.size + _PIECE))
    except OSError:
        return False
    os.removexattr(fd, _NAME)
    return True


def _has_journal(device: int) -> bool:
    """Return whether the ext4 file system on ``device`` has a journal, which is optional."""
    try:
        name = os.path.basename(os.readlink(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}"))
    except OSError:
        return False
    return os.path.exists(f"/proc/fs/jbd2/{name}-8")  # the inode of a journal is always 8


def with_tail(directory: str) -> bytes:
    """Return the log in ``directory``, completed from its tail."""
    log, pieces = bytearray(Path(directory, "log").read_bytes()), dict[tuple[int, int], bytes]()
    for file in strictfs.glob(Path(directory), f"{_PREFIX}*"):
        with suppress_unless_shortage():  # nothing was written there yet
            piece = os.getxattr(file, _NAME)
            pieces[_AT.unpack_from(piece)] = piece[_AT.size :]
    begun = r.begun(log) or next((begun for begun, at in pieces if not at), 0)
    for (its, at), piece in pieces.items():
        if its == begun:  # skip pieces of a log that has since been rewritten
            log.extend(bytes(max(0, at + len(piece) - len(log))))
            log[at : at + len(piece)] = piece
    return bytes(log)
