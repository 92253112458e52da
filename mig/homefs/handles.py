"""Open files and directories of one mount."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from mig.homefs.guest import READS, WRITES, Key


def close(fd: int, duplicated: bool) -> None:
    """For files that nobody else has to be told of."""
    os.close(fd)


@dataclass(slots=True, eq=False)
class OpenFile:
    """An open file description of the guest, as a descriptor at home (so flock(2) and O_APPEND are home's own)."""

    fd: int
    node: int
    flags: int
    pid: int  # of the opener, as the host's keeper numbers processes
    key: Key
    close: Callable[[int, bool], None] = close
    duplicated: bool = False
    salt: int = 0  # changes the owners of its record locks: mig.homefs.special.databases
    generated: bool = False  # a kernel or daemon makes up its contents at each read: its size says nothing

    def duplicate(self) -> int:
        """Another descriptor of it, ours to close, which may outlast this one."""
        self.duplicated = True
        return os.dup(self.fd)

    def read_into(self, buffer: memoryview, offset: int) -> int:
        """Fill ``buffer``, up to the end of the file: the host's page cache takes a short count for that end."""
        done = 0
        while done < len(buffer) and (n := os.preadv(self.fd, [buffer[done:]], offset + done)):
            done += n
            if self.generated:  # bypasses the page cache, and another read may block
                break
        return done


@dataclass(frozen=True, slots=True)
class Name:
    """An entry of a directory; ``next``: home's position behind it."""

    name: bytes
    kind: int  # DT_ type
    ino: int
    next: int


@dataclass(slots=True, eq=False)
class OpenDirectory:
    """An open directory.  ``names``: what was read last at home; the ``given`` first of them, up to home's ``position``, were answers."""

    fd: int
    node: int
    key: Key
    names: list[Name] = field(default_factory=list)
    given: int = 0
    position: int = -1


class HandleTable:
    """File handle number -> open file or directory; numbers are never used twice."""

    def __init__(self) -> None:
        self.files: dict[int, OpenFile] = {}
        self.directories: dict[int, OpenDirectory] = {}
        self._next = 1
        self._lock = threading.Lock()

    def add(self, opened: OpenFile | OpenDirectory) -> int:
        """A number for ``opened``, which is closed by :meth:`release`."""
        with self._lock:
            number = self._next
            self._next += 1
        if isinstance(opened, OpenFile):
            self.files[number] = opened
        else:
            self.directories[number] = opened
        return number

    def file(self, number: int) -> OpenFile:
        """Raises ``OSError`` (``EBADF``) when there is no such open file."""
        f = self.files.get(number)
        if f is None:
            raise OSError(errno.EBADF, "no such file handle")
        return f

    def owner(self, number: int, owner: int) -> int:
        """The owner of record locks for which the host's ``owner`` stands when it uses this open file."""
        f = self.files.get(number)
        return owner if f is None else owner ^ f.salt

    def directory(self, number: int) -> OpenDirectory:
        """Raises ``OSError`` (``EBADF``) when there is no such open directory."""
        d = self.directories.get(number)
        if d is None:
            raise OSError(errno.EBADF, "no such directory handle")
        return d

    def modes(self, key: Key) -> list[int]:
        """How this file or directory is open here, once for each handle."""
        with self._lock:
            files, directories = list(self.files.values()), list(self.directories.values())
        out = [(READS, WRITES, READS | WRITES)[f.flags & os.O_ACCMODE] for f in files if f.key == key]
        return out + [READS for d in directories if d.key == key]

    def write(self, number: int, data: memoryview, offset: int) -> int:
        """pwrite(2) at home; with O_APPEND home's end of file counts, whatever the offset.  The guest gets a short count as it is."""
        return os.pwrite(self.file(number).fd, data, offset)

    def release(self, number: int) -> OpenFile | OpenDirectory | None:
        """RELEASE: the last descriptor of the open file is closed; flocks go with it."""
        opened = self.files.pop(number, None)
        if opened is None:
            directory = self.directories.pop(number, None)
            if directory is not None:
                os.close(directory.fd)
            return directory
        opened.close(opened.fd, opened.duplicated)
        return opened

    def close(self) -> None:
        """Release everything."""
        for number in [*self.files, *self.directories]:
            self.release(number)
