"""Converts between a checkpoint on home's disk and the records of an exported one.

The first record has the job's description (``about``), the checkpoint's ``number`` and the total of data ``bytes``. Each further record is
a piece of a file: its ``name`` and ``size``, and the ``data`` at offset ``at``. Holes are omitted. There is no undo log, because the job's
files are rolled back to the checkpoint before it is imported.
"""

from __future__ import annotations

import dataclasses
import errno
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mig.checkpoints.disk import About, CheckpointDir
from mig.checkpoints.export.sealed import CHUNK, damaged
from mig.checkpoints.files import COPIES
from mig.checkpoints.files.entry import Entry
from mig.homefs.undo.writer.generation import Generation
from mig.kernel import strictfs
from mig.kernel.fullio import pread_all, pwrite_all
from mig.migration import workdir

Records = Iterator[dict[str, Any]]
_NAME = re.compile(rf"\d+/(state|sums|(img|memory)/\w[\w.-]*)|{COPIES}/[0-9a-f]+", re.ASCII)


def pack(kept: CheckpointDir, number: int) -> Records:
    """Yield the records of the checkpoint ``number``. Blocks; raises ``OSError``, also if a running job drops the checkpoint."""
    copies = {kept.directory / COPIES / Entry.from_map(m).digest.hex() for m in kept.state(number).files or ()}
    files = sorted([*strictfs.files_below(kept.directory / str(number)), *filter(strictfs.is_file, copies)])
    pieces = {f: list(_pieces(f)) for f in files if _NAME.fullmatch(str(f.relative_to(kept.directory)))}
    yield {"about": dataclasses.asdict(kept.about()), "number": number, "bytes": sum(n for found in pieces.values() for _, n in found)}
    for path, found in pieces.items():
        with open(path, "rb", buffering=0) as f:
            what = {"name": str(path.relative_to(kept.directory)), "size": os.fstat(f.fileno()).st_size}
            for at, size in found or [(0, 0)]:
                yield what | {"at": at, "data": pread_all(f.fileno(), size, at)}
    (kept.directory / str(number) / "sums").stat()  # a later checkpoint renames this directory before it reuses the memory


def _pieces(path: Path) -> Iterator[tuple[int, int]]:
    """Yield the offset and size of each piece of a sparse file's data."""
    with open(path, "rb", buffering=0) as f:
        end = 0
        while True:
            try:
                start = f.seek(end, os.SEEK_DATA)
            except OSError as e:
                if e.errno == errno.ENXIO:  # only a hole follows
                    return
                raise
            end = f.seek(start, os.SEEK_HOLE)
            yield from ((at, min(CHUNK, end - at)) for at in range(start, end, CHUNK))


def description(head: dict[str, Any], replica: str = "") -> About:
    """Return the job's description from the first record, without what applies only to the node that wrote it.

    The job counts as failed, so that omdiscd never starts it by itself. Its undo log will be replicated to ``replica``.
    """
    about = About.from_map(head["about"])
    return dataclasses.replace(about, guarded={}, root="", placement={}, agent=[], failed=True, flags=about.flags | {"replica": replica})


def unpack(head: dict[str, Any], records: Records, into: CheckpointDir, about: About) -> int:
    """Create the checkpoint of the first record ``head`` and the following ``records``, verify it, and return its number.

    Blocks; raises :class:`MigError` or ``OSError``.
    """
    number, left = int(head["number"]), int(head["bytes"])
    into.open(about)
    workdir.room_on_disk(into.directory, left)
    for r in records:
        left -= len(r["data"])
        if left < 0 or not _NAME.fullmatch(r["name"]):
            raise damaged(f"it contains {r['name'][:100]!r}, which does not belong to it")
        (path := into.directory / r["name"]).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600), "wb", buffering=0) as f:
            f.truncate(r["size"])
            pwrite_all(f.fileno(), r["data"], r["at"])
    _, state = into.load(number)
    os.utime(into.directory / str(number), (state.taken, state.taken))  # the time that `mosctl checkpoints` shows
    Generation(str(into.undo), number).close()  # nothing was changed since
    into.record_shutdown()
    return number
