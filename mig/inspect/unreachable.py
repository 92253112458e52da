"""Find the files that root cannot reach at home, in a tree for which CRIU cannot act as one user (:mod:`mig.kernel.as_owner`)."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping

from mig.inspect.against.obstacle import Obstacle
from mig.inspect.snapshot import Member
from mig.kernel import procfs
from mig.model import Sandbox
from mig.sandbox import mount_table


def obstacles(members: Mapping[int, Member], sandbox: Sandbox | None) -> Iterator[Obstacle]:
    """Yield an obstacle for each such path of the ``members``, which are given by their PIDs in our namespace."""
    why = "its processes do not all have one ordinary user and the same groups" if sandbox is None else "it is in a sandbox"
    seen = set[str]()
    for pid, m in members.items():
        with contextlib.suppress(ProcessLookupError, FileNotFoundError, PermissionError):  # it is exiting
            names = {m.cwd, *(f.target for f in m.files), *(v.path for v in procfs.maps(pid))} - seen
            seen |= names
            root = procfs.readlink(f"/proc/{pid}/root")
            for name in sorted(n for n in names if n.startswith("/") and not n.startswith("/proc/") and not n.endswith(" (deleted)")):
                path = f"/proc/{pid}/root{mount_table.relative(name, root)}" if mount_table.is_below(name, root) else name
                if _is_denied(path) and not procfs.is_exiting(pid):
                    yield Obstacle("unreachable", m, name, why)


def _is_denied(path: str) -> bool:
    try:
        os.lstat(path)
    except OSError as e:
        return isinstance(e, PermissionError)
    return False
