"""File systems that keep the undo log and what it tells of in order by themselves.

The journals of ext4 and XFS take changes of names, sizes and attributes to the disk in the order in which they were made; contents go there
at any time.  So what was last written to the log is in extended attributes as well.  None of the guest's changes of that kind on the same
file system can then be on the disk without the record that precedes it, and they need not wait for the disk.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from struct import Struct

from mig.homefs.undo import records as r
from mig.kernel import openers, syscalls

MOST = 20_000
"""Bytes of a record: it is quicker to wait for the disk with a longer one."""
_PIECE = 3000
"""Bytes in one attribute, which must be in one block with its names."""
_NAME = "user.mig"
_PREFIX = "tail-"
_AT = Struct("=QQ")  # when the log was begun, place in it
_EXT4, _XFS = 0xEF53, 0x58465342


class Tail:
    """The end of the log in ``directory``, in files without contents.  ``begun``: which log that is."""

    def __init__(self, directory: str, begun: int) -> None:
        self._directory, self._log = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC), begun
        self._pieces: list[tuple[int, int]] = []
        """Number and end of each."""
        self._number, self._at, self._piece = 0, 0, b""
        self._fd = -1

    def write(self, whole: bytes, at: int) -> None:
        """``at``: where it begins in the log, which is where the last one has ended, or behind what is on the disk."""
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
        """The log is on the disk up to there."""
        with syscalls.as_root():
            while self._pieces and self._pieces[0][1] <= end:
                os.unlink(f"{_PREFIX}{self._pieces.pop(0)[0]}", dir_fd=self._directory)

    def close(self) -> None:
        """Leave all as it is."""
        for fd in (self._fd, self._directory):
            if fd >= 0:
                os.close(fd)


def keeps_order(fd: int) -> bool:
    """Whether the file system of this file does, and has attributes of the size that is needed."""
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
    """ext4 can be made without one."""
    try:
        name = os.path.basename(os.readlink(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}"))
    except OSError:
        return False
    return os.path.exists(f"/proc/fs/jbd2/{name}-8")  # the inode of a journal is always 8


def with_tail(directory: str) -> bytes:
    """The log that is found in ``directory``, with what its tail has of it."""
    log, pieces = bytearray(Path(directory, "log").read_bytes()), dict[tuple[int, int], bytes]()
    for file in Path(directory).glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):  # nothing was written there yet
            piece = os.getxattr(file, _NAME)
            pieces[_AT.unpack_from(piece)] = piece[_AT.size :]
    begun = r.begun(log) or next((begun for begun, at in pieces if not at), 0)
    for (its, at), piece in pieces.items():
        if its == begun:  # and not of one that was written anew
            log.extend(bytes(max(0, at + len(piece) - len(log))))
            log[at : at + len(piece)] = piece
    return bytes(log)
