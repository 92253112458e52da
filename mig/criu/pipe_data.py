"""Read and patch the images with the unread data of a tree's pipes; unless stated otherwise, that of its named pipes.

Unlike in other images, each entry in these is followed by the raw bytes that it describes. Pipes are identified by the low 32 bits of
their inodes.
"""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from mig.criu import images, layout
from mig.kernel import as_owner, fifo, pidfd, procfs
from mig.records import record

AWAITING = "awaiting"
"""Name of a file in the image directory that lists the paths of the pipes that await a writer, for mig/criu/fifos.c."""
NAMED, ANONYMOUS = "fifo-data.img", "pipes-data.img"
_AWAITS_WRITER = b"\xf8\x7f\x01"
"""Protobuf field 2047 with the value 1, which CRIU and older versions ignore at the end of an entry."""


@record(frozen=True)
class Pipe:
    """A pipe at the dump. ``size`` is its capacity in bytes."""

    data: bytes
    size: int
    awaits_writer: bool


def pipe_id(key: fifo.Key) -> int:
    """Return the number by which the images know a pipe."""
    return key[1] & 0xFFFFFFFF


def read(img_dir: str | os.PathLike[str], image: str = NAMED) -> dict[int, Pipe]:
    """Return the pipes by their IDs. Raises ``ValueError`` for a truncated image."""
    if not (path := Path(img_dir, image)).exists():
        return {}
    data, at, pipes = path.read_bytes(), images.MAGIC_BYTES, dict[int, Pipe]()
    while at < len(data):
        start = at + images.LENGTH.size
        end = start + int.from_bytes(data[at:start], "little")
        entry = layout.image("pipe_data").pipe_data_entry.FromString(data[start:end])
        at = end + entry.bytes
        if at > len(data):
            raise ValueError(f"{path} is truncated: {len(data)} of {at} bytes")
        pipes[entry.pipe_id] = Pipe(data[end:at], entry.size, data.endswith(_AWAITS_WRITER, start, end))
    return pipes


def write(img_dir: str | os.PathLike[str], pipes: dict[int, Pipe], image: str = NAMED) -> None:
    """Replace an image: the inverse of :func:`read`."""
    parts = [struct.pack("<II", layout.magic("IMG_COMMON"), layout.magic("FIFO_DATA" if image == NAMED else "PIPES_DATA"))]
    for number, p in pipes.items():
        entry = layout.image("pipe_data").pipe_data_entry(pipe_id=number, bytes=len(p.data), size=p.size).SerializeToString()
        entry += _AWAITS_WRITER * p.awaits_writer
        parts += images.LENGTH.pack(len(entry)), entry, p.data
    images.write_entries(Path(img_dir, image), b"".join(parts), ())


def unread(img_dir: str | os.PathLike[str]) -> dict[int, int]:
    """Return the number of unread bytes of each non-empty pipe, by its ID. Raises ``ValueError`` for a truncated image."""
    return {number: len(p.data) for number, p in read(img_dir).items() if p.data}


def exists(img_dir: str | os.PathLike[str]) -> bool:
    """Return whether the tree has any named pipe open."""
    return Path(img_dir, NAMED).exists()


def without_readers(img_dir: str, externals: Collection[str]) -> dict[int, tuple[str, int]]:
    """Return the image and ID of each pipe that the tree only writes, by the ID of an open file. CRIU omits the data of those.

    ``externals`` are the targets that get a proxy.
    """
    files = images.read_entries(Path(img_dir, "files.img"), layout.image("fdinfo").file_entry)[1]
    named = {e.id: e.fifo.pipe_id for e in files if e.HasField("fifo")}
    saved = read(img_dir) if named else {}
    found = {file: (NAMED, number) for file, number in named.items() if number not in saved}
    ends = [e.pipe for e in files if e.HasField("pipe") and f"pipe:[{e.pipe.pipe_id}]" not in externals]
    read_here = {end.pipe_id for end in ends if end.flags & os.O_ACCMODE != os.O_WRONLY}
    return found | {end.id: (ANONYMOUS, end.pipe_id) for end in ends if end.pipe_id not in read_here}


def add(img_dir: str, pipes: Mapping[int, tuple[str, int]], pids: Iterable[int], owner: as_owner.Owner) -> None:
    """Add the pipes of :func:`without_readers`, which the frozen processes ``pids`` hold. Blocks, and raises ``OSError``."""
    found = {image: read(img_dir, image) for image in {image for image, _ in pipes.values()}}
    for pid in pids:
        for fd, file in images.descriptors(Path(img_dir), procfs.inner(pid)).items():
            image, number = pipes.get(file, ("", 0))
            if image and number not in found[image]:
                with pidfd.borrowed(pid, fd) as ours:
                    data = as_owner.if_denied(owner, fifo.peek_as_writer, ours)
                    found[image][number] = Pipe(data, fcntl.fcntl(ours, fcntl.F_GETPIPE_SZ), awaits_writer=False)
    for image, its in found.items():
        write(img_dir, its, image)


def mark_awaiting(img_dir: str | os.PathLike[str], pids: Iterable[int]) -> None:
    """Record which pipes of the frozen tree still await their first writer. Blocks, and raises ``OSError``."""
    if awaiting := {pipe_id(key) for key, (_, awaits) in fifo.survey(pids).items() if awaits}:
        write(img_dir, {n: Pipe(p.data, p.size, n in awaiting and not p.data) for n, p in read(img_dir).items()})


def forget(img_dir: str | os.PathLike[str], ids: Collection[int]) -> None:
    """Make the restore leave the contents and the size of these pipes alone."""
    if ids:
        write(img_dir, {n: p for n, p in read(img_dir).items() if n not in ids})


def list_awaiting(img_dir: str) -> None:
    """Write :data:`AWAITING` for a restore, if there are such pipes. Each path is followed by a NUL."""
    if ids := {n for n, p in read(img_dir).items() if p.awaits_writer}:
        files = images.read_entries(Path(img_dir, "files.img"), layout.image("fdinfo").file_entry)[1]
        named = {e.fifo.regf_id for e in files if e.HasField("fifo") and e.fifo.pipe_id in ids}
        Path(img_dir, AWAITING).write_bytes(b"".join({os.fsencode(e.reg.name) + b"\0" for e in files if e.id in named}))
