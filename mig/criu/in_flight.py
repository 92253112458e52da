"""Find the descriptors in the queues of a dump's unix sockets (SCM_RIGHTS) that a restore would get wrong.

* /proc does not list those that exist only there, so the inspection has not seen them. CRIU restores a pipe without its proxy, and a file
  without its locks and its shared offset.
* CRIU restores each open file in its holder with the lowest PID. Unless that is one process for both sockets and all that they carry, it
  sends other descriptors, or drops the queues.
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
    if not (queued := set(_queued(img / "sk-queues.img"))):
        return []
    files = {e.id: e for e in images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)[1]}
    pids = sorted((e.pid for e in images.read_entries(img / "pstree.img", layout.image("pstree").pstree_entry)[1]), reverse=True)
    holders = {file: (pid, fd) for pid in pids for fd, file in images.descriptors(img, pid).items()}  # the lowest PID stays
    pipes: dict[int, list[Any]] = defaultdict(list)
    senders: dict[int, list[Any]] = defaultdict(list)
    for e in files.values():
        if e.HasField("pipe"):
            pipes[e.pipe.pipe_id].append(e)
        elif e.HasField("usk"):
            senders[e.usk.peer].append(e)

    def is_self_contained(e: Any) -> bool:
        if e.HasField("pipe"):
            ends = {end.pipe.flags & os.O_ACCMODE for end in pipes[e.pipe.pipe_id]}
            return ends >= {os.O_RDONLY, os.O_WRONLY} and f"pipe:[{e.pipe.pipe_id}]" not in externals
        if e.HasField("usk"):
            return bool(e.usk.peer) and not e.usk.name and f"socket:[{e.usk.peer}]" not in externals
        return bool(e.HasField("epfd") or e.HasField("sgfd"))  # an eventfd may be a semaphore, and a timerfd has uncounted periods

    def with_other_ends(e: Any) -> list[Any]:
        return pipes[e.pipe.pipe_id] if e.HasField("pipe") else [e, *senders[e.usk.ino]] if e.HasField("usk") else [e]

    found = set()
    for file, socket in queued:
        e, receiver = files[file], "descriptor {1} of process {0}".format(*holders[socket]) if socket in holders else "its peer"
        carriers = with_other_ends(files[socket])
        restorers = {holders[end.id][0] for end in (*with_other_ends(e), *carriers) if end.id in holders}
        if file not in holders and not is_self_contained(e):
            found.add(f"it has sent {_described(e)} through a unix socket and closed it, and {receiver} has not received it yet")
        elif any(end.id not in holders for end in carriers):
            found.add(f"it has sent {_described(e)} through a unix socket that is in flight itself")
        elif len(restorers) > 1:
            found.add(f"it has sent {_described(e)} between its processes, and {receiver} has not received it yet")
    return sorted(found)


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
