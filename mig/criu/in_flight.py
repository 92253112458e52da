"""Find the descriptors in a dump that exist only in the queue of a unix socket (SCM_RIGHTS), and that a restore would get wrong.

/proc does not list them, so the inspection has not seen them. CRIU restores a pipe without its proxy, and a file without its locks and
its shared offset.
"""

from __future__ import annotations

import os
import struct
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from mig.criu import images, layout

_MAGIC_BYTES = 8
_LENGTH = struct.Struct("<I")


def reasons(img_dir: str | os.PathLike[str], externals: Collection[str]) -> list[str]:
    """Return a sentence for each such descriptor. ``externals`` are the link targets of those that get a proxy. Raises ``OSError``."""
    img = Path(img_dir)
    if not (queued := set(_queued(img / "sk-queues.img"))) or not (unseen := queued - images.held_files(img)):
        return []
    files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)[1]
    ends: dict[int, set[int]] = defaultdict(set)
    for e in files:
        if e.HasField("pipe"):
            ends[e.pipe.pipe_id].add(e.pipe.flags & os.O_ACCMODE)

    def is_self_contained(e: Any) -> bool:
        if e.HasField("pipe"):
            return ends[e.pipe.pipe_id] >= {os.O_RDONLY, os.O_WRONLY} and f"pipe:[{e.pipe.pipe_id}]" not in externals
        if e.HasField("usk"):
            return not e.usk.name and f"socket:[{e.usk.peer}]" not in externals
        return bool(e.HasField("epfd") or e.HasField("sgfd"))  # an eventfd may be a semaphore, and a timerfd has uncounted periods

    found = {_described(e) for e in files if e.id in unseen and not is_self_contained(e)}
    return [f"it has sent {what} through a unix socket and closed it, and nobody has received it yet" for what in sorted(found)]


def _queued(path: Path) -> Iterator[int]:
    """Yield CRIU's ID of each file in a socket's queue. In this image each entry is followed by its packet's data."""
    if not path.exists():
        return
    with path.open("rb") as f:
        f.seek(_MAGIC_BYTES)
        while head := f.read(_LENGTH.size):
            packet = layout.image("sk_packet").sk_packet_entry.FromString(f.read(*_LENGTH.unpack(head)))
            f.seek(packet.length, os.SEEK_CUR)
            for message in packet.scm:
                yield from message.rights


def _described(e: Any) -> str:
    if e.HasField("reg"):
        return images.name_of(e.reg.name)
    return "a pipe" if e.HasField("pipe") else "a socket" if e.HasField("usk") or e.HasField("isk") else "a descriptor"
