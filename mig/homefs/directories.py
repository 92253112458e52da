"""Directory listings: READDIR, and READDIRPLUS with an entry per name.

Directory offsets are those of home's kernel, so a guest that moves while it reads a directory continues at the same name.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Collection, Iterator
from struct import Struct

from mig.homefs import protocol as p
from mig.homefs.handles import DirEntry, OpenDirectory
from mig.homefs.nodes import NodeTable
from mig.kernel import syscalls

_ENTRY = Struct("=QqHB")  # linux_dirent64: ino, off, reclen, type; then the name, ended by a zero
_BUFFER = 1 << 16
_LOOKUPS = 32
"""The most names that are looked up together.  Their descriptors do not count toward the node table's limit yet."""
DT_REG = 8


def seek(directory: OpenDirectory, position: int, hidden: Collection[bytes]) -> None:
    """Position ``directory`` at the offset ``position``.  Sequential reads continue in the buffered listing; other offsets reread it."""
    if position and position == directory.position:
        return
    if position and (known := [i for i, n in enumerate(directory.names, 1) if n.next == position]):
        directory.sent = known[0]
    else:
        directory.names, directory.sent = list(read(directory.fd, position, hidden, _BUFFER)), 0
    directory.position = position


def read(fd: int, position: int, hidden: Collection[bytes], buffer_size: int) -> Iterator[DirEntry]:
    """Yield the names of the directory ``fd`` from the offset ``position`` on, except the ``hidden`` ones."""
    buffer = ctypes.create_string_buffer(buffer_size)
    os.lseek(fd, position, os.SEEK_SET)
    while n := syscalls.getdents(fd, buffer):
        data, at = ctypes.string_at(buffer, n), 0
        while at < n:
            ino, following, length, kind = _ENTRY.unpack_from(data, at)
            name = data[at + _ENTRY.size : data.index(0, at + _ENTRY.size)]
            if name not in hidden:
                yield DirEntry(name, kind, ino, following)
            at += length


@contextlib.contextmanager
def unnoticed(directory: int) -> Iterator[Iterator[os.DirEntry[str]]]:
    """List the ``O_PATH`` descriptor ``directory`` without updating its atime.  Raises ``OSError`` without permission."""
    path = f"/proc/self/fd/{directory}"
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOATIME | os.O_CLOEXEC)
    except PermissionError:  # O_NOATIME is for the owner
        syscalls.access(path, os.R_OK | os.X_OK)
        with syscalls.as_root():
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOATIME | os.O_CLOEXEC)
    try:
        os.stat(".", dir_fd=fd)  # needs search permission, without which a lookup gets EACCES
        with os.scandir(fd) as entries:
            yield entries
    finally:
        os.close(fd)


def pack_names(directory: OpenDirectory, size: int, nodes: NodeTable, *, with_entries: bool) -> bytes:
    """Pack as many of the next names as fit into ``size`` bytes.  ``with_entries``: each is preceded by its entry (READDIRPLUS)."""
    fitting, no_entry = [], bytes(p.ENTRY_SIZE * with_entries)  # node 0 lists a name without an entry
    for at in range(directory.sent, len(directory.names)):
        n = directory.names[at]
        if (size := size - len(no_entry) - p.DIRENT.size - len(n.name) - -len(n.name) % 8) < 0:
            break
        fitting.append(n)
    if not with_entries:
        nodes.entry_credit.withhold(directory.node, len(fitting))
    entries, out = _entries(nodes, directory.node, fitting) if with_entries else {}, list[bytes]()
    for n in fitting:
        number = nodes.numbers.known_as((directory.key[0], n.ino))[1]
        out += entries.pop(n.name, no_entry), p.DIRENT.pack(number, n.next, len(n.name), n.kind), n.name, bytes(-len(n.name) % 8)
        directory.position = n.next
    directory.sent += len(fitting)
    return b"".join(out)


def _entries(nodes: NodeTable, parent: int, listed: list[DirEntry]) -> dict[bytes, bytes]:
    """Return the entries that are worth sending.  A name that was replaced meanwhile can be listed twice."""
    kinds = {n.name: n.kind for n in listed if n.name not in (b".", b"..") and not nodes.stays_cached(parent, n.name)}
    names, entries = [name for name, kind in kinds.items() if kind != DT_REG or nodes.entry_credit.spend(parent, name)], {}
    with contextlib.suppress(OSError):  # a later LOOKUP gets the error
        for at in range(0, len(names), _LOOKUPS):
            entries.update(nodes.lookup_all(parent, names[at : at + _LOOKUPS]))
    return entries
