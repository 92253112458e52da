"""The devices that a cell provides in a sandbox."""

from __future__ import annotations

import os
import re

DEVICES = {"/dev/null": os.makedev(1, 3), "/dev/zero": os.makedev(1, 5), "/dev/full": os.makedev(1, 7), "/dev/random": os.makedev(1, 8),
           "/dev/urandom": os.makedev(1, 9), "/dev/tty": os.makedev(5, 0), "/dev/ptmx": os.makedev(5, 2)}  # fmt: skip
"""The path and number of each device."""
_TERMINAL = re.compile(r"/dev/pts/(\d+|ptmx)")


def is_cells_device(name: str) -> bool:
    """Return whether the restore opens ``name`` in the cell's own /dev."""
    return name in DEVICES or _TERMINAL.fullmatch(name) is not None
