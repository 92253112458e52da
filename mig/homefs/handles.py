"""Open files and directories of one mount."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from mig.homefs.guest import READS, WRITES, Key

_SLOTS = 256
"""The relay keeps a handle's delegation under its number modulo this (``mig/relay/behind.c``), so a new one avoids those in use."""


def close(fd: int, duplicated: bool) -> None:
    """Close ``fd``; the default for files that the coherence code does not track."""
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
    is_renumbered: bool = False  # the guest opened it under another device number
    is_restored: bool = False  # CRIU opened it, for a descriptor or a mapping
    generated: bool = False  # a kernel or daemon makes up its contents at each read: its size says nothing
    split: tuple[int, int] | None = None  # where an append that the host may have split ended, there and at home
    inherited: int = -1  # a descriptor, not ours to close, of the description that the guest shares with processes at home
    is_lent: bool = False  # parts of the guest have the description of ``fd`` too, so it cannot stand for one process
    is_kept: bool = False  # the guest has moved on, and a duplicate outlives this handle: mig.homefs.special.kept_writers
    no_flush: bool = False  # the host reports only its last close: mig.homefs.special.code_files

    def duplicate(self) -> int:
        """Return a duplicate of the descriptor, which the caller must close and which may outlive this handle."""
        self.duplicated = True
        return os.dup(self.fd)

    def for_flock(self) -> int:
        """Return a duplicate of the description to which a flock(2) belongs."""
        return os.dup(self.inherited) if self.inherited >= 0 else self.duplicate()

    def read_into(self, buffer: memoryview, offset: int) -> int:
        """Fill ``buffer`` from ``offset``, stopping only at end of file, because the host's page cache takes a short read for end of
        file.
        """
        done = 0
        while done < len(buffer) and (n := os.preadv(self.fd, [buffer[done:]], offset + done)):
            done += n
            if self.generated:  # bypasses the page cache, and another read may block
                break
        return done


@dataclass(slots=True)
class DirEntry:
    """A directory entry; ``next`` is the directory offset of the following one."""

    name: bytes
    kind: int  # DT_ type
    ino: int
    next: int


@dataclass(slots=True, eq=False)
class OpenDirectory:
    """An open directory.  ``names`` is the buffered listing; its first ``given`` entries, up to the offset ``position``, have been sent."""

    fd: int
    node: int
    key: Key
    names: list[DirEntry] = field(default_factory=list)
    sent: int = 0
    position: int = -1


class HandleTable:
    """The open files and directories of one mount, by FUSE file handle.  Handles are never reused."""

    def __init__(self) -> None:
        self.files: dict[int, OpenFile] = {}
        self.directories: dict[int, OpenDirectory] = {}
        self.pin: Callable[[int], None] = lambda number: None
        """Opens the file or directory behind a handle that the host has made up (:mod:`mig.homefs.coherence.host_cache`)."""
        self._by_node: dict[int, dict[int, OpenFile]] = {}
        self._slots: dict[int, int] = {}  # the newest handle in each of the relay's slots, while it is open
        self._next = 1
        self._lock = threading.Lock()

    def count(self) -> int:
        """Return the number of handles."""
        return len(self.files) + len(self.directories)

    def add(self, opened: OpenFile | OpenDirectory, marks: int = 0) -> int:
        """Return a new handle with the bits ``marks`` for ``opened``, which :meth:`release` closes."""
        with self._lock:
            while self._next % _SLOTS in self._slots and len(self._slots) <= _SLOTS // 2:
                self._next += 1
            number = self._slots[self._next % _SLOTS] = self._next | marks
            self._next += 1
        if isinstance(opened, OpenFile):
            self.put(number, opened)
        else:
            self.directories[number] = opened
        return number

    def put(self, number: int, opened: OpenFile) -> None:
        """Give ``opened`` the handle ``number``."""
        with self._lock:
            self.files[number] = self._by_node.setdefault(opened.node, {})[number] = opened

    def of_node(self, node: int) -> list[OpenFile]:
        """Return the open files of ``node``."""
        with self._lock:
            return list(self._by_node.get(node, {}).values())

    def file(self, number: int) -> OpenFile:
        """Return the open file with this handle.  Raises ``OSError`` (``EBADF``) if there is none."""
        if number not in self.files:
            self.pin(number)
        if (f := self.files.get(number)) is None:
            raise OSError(errno.EBADF, "no such file handle")
        return f

    def owner(self, number: int, owner: int) -> int:
        """Translate the host's lock ``owner`` into the one used at home for the file handle ``number``."""
        f = self.files.get(number)
        return owner if f is None else owner ^ f.salt

    def directory(self, number: int) -> OpenDirectory:
        """Return the open directory with this handle.  Raises ``OSError`` (``EBADF``) if there is none."""
        if number not in self.directories:
            self.pin(number)
        if (d := self.directories.get(number)) is None:
            raise OSError(errno.EBADF, "no such directory handle")
        return d

    def modes(self, key: Key) -> list[int]:
        """Return the access bits of each handle that is open on the file or directory ``key``."""
        with self._lock:
            files, directories = list(self.files.values()), list(self.directories.values())
        out = [(READS, WRITES, READS | WRITES)[f.flags & os.O_ACCMODE] for f in files if f.key == key]
        return out + [READS for d in directories if d.key == key]

    def write(self, number: int, data: memoryview, offset: int) -> int:
        """Write ``data`` with pwrite(2), which appends under O_APPEND whatever the offset.  A short count is passed on to the guest."""
        return os.pwrite(self.file(number).fd, data, offset)

    def release(self, number: int) -> OpenFile | OpenDirectory | None:
        """Close the handle ``number``, which drops its flock(2) lock, and return what it referred to."""
        with self._lock:
            if self._slots.get(number % _SLOTS) == number:
                del self._slots[number % _SLOTS]
            if (opened := self.files.pop(number, None)) is not None:
                del (others := self._by_node[opened.node])[number]
                if not others:
                    del self._by_node[opened.node]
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
