"""Orphans in CRIU's images: the processes of a guest that the cell's init has adopted, because their parents have exited.

CRIU dumps and restores a single tree. So the shim shows it the orphans as children of the root during a dump, and at a restore creates
each one through an intermediate process that exits at once, which leaves the orphan to init again. The file :data:`IMAGE` tells the shim
which they are, in lines of ``ROOT ORPHAN``, and travels with the images.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path

from mig.criu.log import CriuError

IMAGE = "orphans.img"


def write(img: str, root: int, orphans: Collection[int]) -> None:
    """List the orphans for the dump of ``root`` into the directory ``img``. All PIDs are the cell's."""
    if orphans:
        Path(img, IMAGE).write_text("".join(f"{root} {pid}\n" for pid in orphans))


def read(img: str) -> set[int]:
    """Return the PIDs of the orphans in these images. Raises ``ValueError`` if the list is malformed."""
    try:
        lines = [line.split() for line in Path(img, IMAGE).read_text().splitlines()]
    except FileNotFoundError:
        return set()
    return {int(pid) for _, pid in lines}


def check_dumped(img: str, orphans: Collection[int]) -> None:
    """Raise :class:`CriuError` if the images lack an orphan, as they would with an outdated shim."""
    if missing := [pid for pid in orphans if not os.path.exists(f"{img}/core-{pid}.img")]:
        raise CriuError(f"CRIU has not dumped process {missing[0]}, whose parent has exited", hint="see: mosctl doctor")
