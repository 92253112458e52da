"""Dump and restore Unix socket connections whose peer is outside the tree. The restore is given a replacement socket.

CRIU omits the peer when told to (``unix[INODE]``), and uses an inherited socket unchanged. So the flags and options from the image are
set here.
"""

from __future__ import annotations

import fcntl
import socket
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from mig.criu import images, layout

SO_SNDBUFFORCE, SO_RCVBUFFORCE = 32, 33
_SEND_SHUTDOWN = 2


def external(keys: Iterable[str]) -> list[str]:
    """Return CRIU's ``--external`` keys for the guest's sockets among ``keys``, which have the form ``socket:[INODE]``."""
    return [f"unix{k.removeprefix('socket:')}" for k in keys if k.startswith("socket:")]


def restore(img_dir: str, ends: Mapping[str, int]) -> None:
    """Apply the flags and options from the images to the replacement sockets ``ends``, which are keyed by the original's link target."""
    if not any(k.startswith("socket:") for k in ends):
        return
    _, entries = images.read_entries(Path(img_dir) / "files.img", layout.image("fdinfo").file_entry)
    for e in entries:
        if e.HasField("usk") and (fd := ends.get(f"socket:[{e.usk.ino}]")) is not None:
            fcntl.fcntl(fd, fcntl.F_SETFL, e.usk.flags)
            with socket.socket(fileno=fd) as s:
                _set(s, e.usk.opts)
                if e.usk.shutdown & _SEND_SHUTDOWN:  # the other direction must take the unread input first
                    s.shutdown(socket.SHUT_WR)
                s.detach()


def _set(s: socket.socket, o: Any) -> None:
    s.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, o.so_sndbuf // 2)  # the kernel doubles it
    s.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, o.so_rcvbuf // 2)
    for option, sec, usec in (
        (socket.SO_SNDTIMEO, o.so_snd_tmo_sec, o.so_snd_tmo_usec),
        (socket.SO_RCVTIMEO, o.so_rcv_tmo_sec, o.so_rcv_tmo_usec),
    ):
        s.setsockopt(socket.SOL_SOCKET, option, sec.to_bytes(8, "little") + usec.to_bytes(8, "little"))
    s.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, int(o.so_passcred))
    s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, o.so_rcvlowat)
