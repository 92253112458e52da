"""The list of checkpoints on this node's disk, for ``mosctl checkpoints``."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterable
from typing import Any

from mig.checkpoints.disk import CheckpointDir, Damaged, everything
from mig.kernel import pidfd
from mig.model import ProcessId


def rows(guarded: Iterable[CheckpointDir] = ()) -> list[dict[str, Any]]:
    """Return one row per checkpoint, oldest first.  ``guarded`` adds jobs of other nodes that are guarded here.  Blocks."""
    out = []
    for kept in everything():
        with contextlib.suppress(Damaged):
            out += _of(kept)
    for kept in guarded:
        with contextlib.suppress(Damaged):
            out += [row | {"guarded": True} for row in _of(kept)]
    return sorted(out, key=lambda r: float(r["taken"]))


def _of(kept: CheckpointDir) -> list[dict[str, Any]]:
    a = kept.about()
    nodes = {number: name for number, name, *_ in a.guarded.get("nodes", ())}
    names = {who: nodes[a.guarded[who]] for who in ("home", "guard") if a.guarded}
    runs = pidfd.still(ProcessId(a.pid, a.start, a.boot))
    return [
        {
            "checkpoint": f"{kept.name}/{n}", "pid": a.pid, "uid": a.uid, "comm": a.comm, "command": shlex.join(a.command),
            "taken": taken, "bytes": size, "runs": runs,
            "guarded": False, "elsewhere": bool(kept.elsewhere), "waits": "", **names,
        }
        for n, taken, size in kept.sizes()
    ]  # fmt: skip
