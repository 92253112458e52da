"""Clears away what agents and keepers left that were killed: image directories, cells, journals that nobody will ask about.

Stateless, so that a restarted omdiscd does it as well.  What a journal still has to decide (a first move whose agent died) is none of
this module's business: see :mod:`mig.agent.move.crash_recovery`.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import shutil
import time
from pathlib import Path

from mig import paths
from mig.agent.move import held_memory
from mig.kernel import cgroup, pidfd
from mig.kernel.cell_group import CellGroup
from mig.kernel.cgroup import Cgroup
from mig.migration import workdir
from mig.migration.journal import BEGIN, DAMAGED, PREPARED, RUNNING, Journal, keeper_lives
from mig.model import ProcessId

log = logging.getLogger(__name__)


_FORGOTTEN_S = 10.0
"""Age of an empty cell without a directory from which on nobody is about to use it."""


def has_leftovers() -> bool:
    """Whether there is anything to look at.  As a rule there is not, and a thread for :func:`sweep` would cost more than this look."""
    with contextlib.suppress(FileNotFoundError):
        if workdir.existing() or os.listdir(paths.JOURNAL):
            return True
    return any(n.startswith((held_memory.PREFIX, paths.CELL_GROUP)) for n in os.listdir(_root()))


@functools.cache
def _root() -> Path:
    """The cgroup file system, which does not move while we run."""
    return cgroup.root()


def sweep() -> list[str]:
    """Remove all of it; returns what was removed.  Blocking, milliseconds as a rule."""
    removed = []
    for d in workdir.existing():
        if (maker := workdir.owner(d)) is not None and not pidfd.still(maker):
            _drop(d)
            removed.append(d.name)
    for group in sorted(_root().glob(f"{paths.CELL_GROUP}*")):
        with contextlib.suppress(FileNotFoundError):
            if _forgotten(group):
                CellGroup(group).remove()
                removed.append(group.name)
    for group in sorted(_root().glob(f"{held_memory.PREFIX}*")):
        if (owner := held_memory.owner(group.name)) is not None and not pidfd.still(owner):
            log.warning("members of a tree that has left outlived their agent %d: they are ended", owner.pid)
            held_memory.end_group(Cgroup(group))
            removed.append(group.name)
    for f in sorted(paths.JOURNAL.glob("*.destination")):
        if _unneeded(Journal(f.stem, "destination")):
            f.unlink(missing_ok=True)
            removed.append(f.name)
    for f in sorted(paths.JOURNAL.glob("*.source")):
        if _ended_with_keeper(Journal(f.stem, "source")):
            f.unlink(missing_ok=True)
            removed.append(f.name)
    return removed


def _drop(d: Path) -> None:
    mid, _, side = d.name.rpartition(".")
    if side == "destination":
        cell = CellGroup(cgroup.root() / f"{paths.CELL_GROUP}{mid}")
        if cell.exists():
            log.warning("the cell of move %s outlived its keeper: it is ended", mid)
            cell.kill()
            cell.remove()
    shutil.rmtree(d, ignore_errors=True)


def _forgotten(cell: Path) -> bool:
    """Whether its keeper has gone, and could not remove it: what was killed there did not end in time."""
    name = f"{cell.name.removeprefix(paths.CELL_GROUP)}.destination"
    if any(d.name == name for d in workdir.existing()):
        return False
    return time.time() - cell.stat().st_mtime > _FORGOTTEN_S and not CellGroup(cell).populated()


def _unneeded(journal: Journal) -> bool:
    """Whether the destination's keeper is dead and never accepted GO: no journal at all says the same, ``aborted``."""
    records = {r.name: r.data for r in journal.read()}
    return PREPARED in records and not {RUNNING, DAMAGED} & records.keys() and not keeper_lives(records[PREPARED])


def _ended_with_keeper(journal: Journal) -> bool:
    """Whether it is of a move on from here whose keeper is dead, and its guest with it: nothing is left that could go on."""
    begin = next((r.data for r in journal.read() if r.name == BEGIN), {})
    if "keeper" not in begin:
        return False
    return not pidfd.still(ProcessId(int(begin["keeper"]), int(begin["keeper_start"]), pidfd.boot_id()))
