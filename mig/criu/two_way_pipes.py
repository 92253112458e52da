"""Restore an anonymous pipe that is open for reading and writing, as after bash's ``exec 3<> <(:)``.

CRIU hands the read end of a new pipe to the first open file in the images that is not write-only, and reopens the pipe for the others. So
such a file is listed first, and the pipe's size is made odd, which tells the shim to reopen the read end (``two_way_pipes.c``).
"""

from __future__ import annotations

import dataclasses
import os
from pathlib import Path
from typing import Any

from mig.criu import images, layout, pipe_data


def adjust(img_dir: str) -> None:
    """Patch the images for a restore."""
    if exist(img_dir):
        magic, files = _read(img_dir)
        ids = {e.pipe.pipe_id for e in files if _is_two_way(e)}
        images.write_entries(Path(img_dir, "files.img"), magic, sorted(files, key=lambda e: not _is_two_way(e)))
        pipes = pipe_data.read(img_dir, pipe_data.ANONYMOUS)
        pipes |= {n: dataclasses.replace(p, size=(p.size - 1) | 1) for n, p in pipes.items() if n in ids}  # the kernel rounds it up
        pipe_data.write(img_dir, pipes, pipe_data.ANONYMOUS)


def exist(img_dir: str) -> bool:
    """Return whether the images have such a pipe."""
    return Path(img_dir, pipe_data.ANONYMOUS).exists() and any(map(_is_two_way, _read(img_dir)[1]))


def _read(img_dir: str) -> tuple[bytes, list[Any]]:
    return images.read_entries(Path(img_dir, "files.img"), layout.image("fdinfo").file_entry)


def _is_two_way(entry: Any) -> bool:
    return bool(entry.HasField("pipe") and entry.pipe.flags & os.O_ACCMODE == os.O_RDWR)
