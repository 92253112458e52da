"""Recreate plain TCP connections (:mod:`mig.network.plain`) in the destination's cell.

The guest's parent creates them while the source is still dumping. It then adds them to the images as files whose paths make CRIU take
copies of its descriptors, as :mod:`mig.cell.namespaces.ptys` does.
"""

from __future__ import annotations

import fcntl
import os
import socket
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from mig.criu import images, layout
from mig.network import plain

_FIRST_ID = 1 << 30
"""The first file ID for added connections, far above CRIU's own IDs, which start at 1."""
_NO_POSITION = 2**64 - 1
_NOBODY = {"uid": 0, "euid": 0, "signum": 0, "pid_type": 0, "pid": 0}


def warm_up() -> None:
    """Load what this module needs, before the cell sees other files.  Raises ``ImportError``."""
    layout.image("eventpoll")
    "".encode("idna")  # by which Python reads an address


class Connections:
    """The plain connections that are recreated for one restore."""

    def __init__(self) -> None:
        self._made: list[tuple[socket.socket, plain.Saved]] = []
        self._files = bytearray()
        self._descriptors: dict[int, bytearray] = {}
        """Serialized fdinfo entries to append to the images, by PID."""
        self._watches: dict[int, dict[int, Any]] = {}
        """Epoll entries to merge into the images, by PID and epoll descriptor."""

    def make(self, received: Iterable[Any], uid: int) -> None:
        """Recreate the source's connections for user ``uid``. Raises ``OSError``, or ``TypeError`` or ``ValueError`` for bad input."""
        kinds, me = layout.image("fdinfo"), os.getpid()
        for c in map(plain.Saved._make, received):
            self._made.append((sock := plain.make(c), c))
            os.fchown(sock.fileno(), uid, -1)  # SO_REUSEPORT lets only the sockets of one user share a port
            number = _FIRST_ID + len(self._made)
            file = {"id": number, "flags": os.O_RDWR, "pos": _NO_POSITION, "fown": _NOBODY, "name": f"/.cell/master/{me}/{sock.fileno()}"}
            self._files += images.packed([kinds.file_entry(type=kinds.REG, id=number, reg=file)])
            held = kinds.fdinfo_entry(type=kinds.REG, id=number, fd=c.fd, flags=fcntl.FD_CLOEXEC if c.flags & os.O_CLOEXEC else 0)
            self._descriptors.setdefault(int(c.pid), bytearray()).extend(images.packed([held]))
            for epoll, events, data in c.watches:
                its = self._watches.setdefault(int(c.pid), {})
                if epoll not in its:
                    its[epoll] = layout.image("eventpoll").eventpoll_file_entry()
                its[epoll].tfd.add(id=0, tfd=c.fd, events=events, data=data)

    def lead(self, img_dir: str) -> None:
        """Add the connections and their epoll watches to the images."""
        if not self._made:
            return
        kinds, watched = layout.image("fdinfo"), dict[int, Any]()
        for pid, added in self._descriptors.items():
            _, (ids,) = images.read_entries(f"{img_dir}/ids-{pid}.img", layout.image("core").task_kobj_ids_entry)
            table = f"{img_dir}/fdinfo-{ids.files_id}.img"
            if its := self._watches.get(pid):
                numbers = {e.fd: e.id for e in images.read_entries(table, kinds.fdinfo_entry)[1]}
                watched |= {numbers[fd]: more for fd, more in its.items()}  # two descriptors of one epoll have the same
            with open(table, "ab") as f:
                f.write(added if f.tell() else struct.pack("<II", layout.magic("IMG_COMMON"), layout.magic("FDINFO")) + added)
        magic, files = images.read_entries(path := Path(img_dir, "files.img"), kinds.file_entry)
        for e in files:
            if e.id in watched:
                e.epfd.MergeFrom(watched[e.id])
        images.write_entries(path, magic + self._files, files)

    def finish(self) -> None:
        """After the restore, activate the connections and close our copies of them."""
        while self._made:
            sock, c = self._made.pop()
            plain.finish(sock, c)
            sock.close()
