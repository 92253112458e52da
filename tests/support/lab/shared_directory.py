"""A directory that all nodes of a lab share, as a cluster's nodes share their users' directories."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

SHARED = "/srv/shared"
_BIND = """
import ctypes, os, sys
libc, (source, namespace, target) = ctypes.CDLL(None, use_errno=True), map(os.fsencode, sys.argv[1:])
OPEN_TREE, MOVE_MOUNT, AT_FDCWD, OPEN_TREE_CLONE, MOVE_MOUNT_F_EMPTY_PATH = 428, 429, -100, 1, 4
tree = libc.syscall(OPEN_TREE, AT_FDCWD, source, OPEN_TREE_CLONE)
if tree < 0 or libc.setns(os.open(namespace, os.O_RDONLY), 0):
    sys.exit(os.strerror(ctypes.get_errno()))
os.makedirs(target, exist_ok=True)
if libc.syscall(MOVE_MOUNT, tree, b"", AT_FDCWD, target, MOVE_MOUNT_F_EMPTY_PATH):
    sys.exit(os.strerror(ctypes.get_errno()))
"""


def share(lab: Any, directory: Path, *nodes: str) -> Path:
    """Create ``directory`` for user 1000, and mount it at :data:`SHARED` in ``nodes``, or all, until that node goes down."""
    directory.mkdir(exist_ok=True)
    os.chown(directory, 1000, 1000)
    mount_in(lab, directory, *nodes)
    return directory


def mount_in(lab: Any, directory: Path, *nodes: str) -> None:
    """Mount ``directory`` at :data:`SHARED` in ``nodes``, or all."""
    for node in map(lab.lab.node, nodes) if nodes else lab.lab.nodes:
        namespace = f"/proc/{lab.lab.pid_file(node).read_text().strip()}/ns/mnt"
        subprocess.run([sys.executable, "-S", "-c", _BIND, directory, namespace, SHARED], check=True)


def periodic(directory: Path) -> int:
    """Return the number of the last periodic checkpoint in a directory of ``mosbatch run``, or 0."""
    return max((int(file.name.rpartition("-")[2]) for file in directory.glob("run-*/checkpoint-*")), default=0)
