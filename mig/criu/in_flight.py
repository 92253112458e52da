"""Find the descriptors in a dump that exist only in the queue of a unix socket (SCM_RIGHTS), and that a restore would get wrong.

/proc does not list them, so the inspection has not seen them. CRIU restores a pipe without its proxy, and a file without its locks and
its shared offset.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from mig.criu import images, layout


def reasons(img_dir: str | os.PathLike[str], externals: Collection[str]) -> list[str]:
    """Return a sentence for each such descriptor. ``externals`` are the link targets of those that get a proxy. Raises ``OSError``."""
    img = Path(img_dir)
    if not (queued := dict(_queued(img / "sk-queues.img"))) or not (unseen := queued.keys() - images.held_files(img)):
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

    found = {(_described(e), queued[e.id]) for e in files if e.id in unseen and not is_self_contained(e)}
    holders = _holders(img) if found else {}
    return [
        f"it has sent {what} through a unix socket and closed it, and {holders.get(socket, 'its peer')} has not received it yet"
        for what, socket in sorted(found)
    ]


def _holders(img: Path) -> dict[int, str]:
    """Return a descriptor and process that has each open file, in words, by CRIU's ID of that file."""
    tree = images.read_entries(img / "pstree.img", layout.image("pstree").pstree_entry)[1]
    return {file: f"descriptor {fd} of process {e.pid}" for e in tree for fd, file in images.descriptors(img, e.pid).items()}


def _queued(path: Path) -> Iterator[tuple[int, int]]:
    """Yield CRIU's IDs of each queued file and of its receiving socket. In this image each entry is followed by its packet's data."""
    if not path.exists():
        return
    with path.open("rb") as f:
        f.seek(images.MAGIC_BYTES)
        while head := f.read(images.LENGTH.size):
            packet = layout.image("sk_packet").sk_packet_entry.FromString(f.read(*images.LENGTH.unpack(head)))
            f.seek(packet.length, os.SEEK_CUR)
            for message in packet.scm:
                yield from ((file, packet.id_for) for file in message.rights)


def _described(e: Any) -> str:
    if e.HasField("reg"):
        return images.name_of(e.reg.name)
    return "a pipe" if e.HasField("pipe") else "a socket" if e.HasField("usk") or e.HasField("isk") else "a descriptor"
