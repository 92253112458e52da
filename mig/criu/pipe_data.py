"""Read from the images how much unread data the named pipes held at the dump.

Unlike in other images, each entry in this one is followed by the raw bytes that it describes.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path

from mig.criu import layout

_MAGIC_BYTES = 8


def unread(img_dir: str | os.PathLike[str]) -> dict[int, int]:
    """Return the unread bytes of each non-empty named pipe, by the low 32 bits of its inode. Raises ``ValueError`` for a truncated
    image.
    """
    path = Path(img_dir) / "fifo-data.img"
    if not path.exists():
        return {}
    data, at, out = path.read_bytes(), _MAGIC_BYTES, dict[int, int]()
    cls = layout.image("pipe_data").pipe_data_entry
    while at < len(data):
        (n,) = struct.unpack_from("<I", data, at)
        entry = cls()
        entry.ParseFromString(data[at + 4 : at + 4 + n])
        at += 4 + n + entry.bytes
        if at > len(data):
            raise ValueError(f"{path} is truncated: {len(data)} of {at} bytes")
        if entry.bytes:
            out[entry.pipe_id] = entry.bytes
    return out
