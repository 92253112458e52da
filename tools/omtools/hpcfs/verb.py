"""The ``hpcfs`` verb of mosctl."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from omtools import output

if TYPE_CHECKING:
    import argparse


def add_verbs(verb: Callable[..., None]) -> None:
    """Register ``hpcfs`` through mosctl's ``verb`` function."""
    verb(
        "hpcfs", _hpcfs, "mount openMosix's /proc/hpc on a directory, until it is unmounted or this command is ended",
        ("directory", {"metavar": "DIR", "type": Path, "help": "an empty directory"}),
    )  # fmt: skip


def _hpcfs(a: argparse.Namespace) -> int:
    from omtools.hpcfs.server import Server, mounted

    server = Server()
    server.find(())  # fails before the mount if omdiscd does not answer
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt), mounted(a.directory) as fuse:
        if a.json:
            output.print_json({"directory": str(a.directory)})
        server.serve(fuse)
    return 0
