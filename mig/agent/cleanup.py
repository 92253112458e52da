"""Removal of what killed agents and keepers have left: image directories, cells, and journals that nobody will ask about.

It keeps no state, so it also works in a restarted omdiscd. A first move whose agent has died is resolved elsewhere, from its journal:
:mod:`mig.agent.move.crash_recovery`.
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
from mig.kernel import cgroup, fuse_abort, pidfd, procfs, strictfs
from mig.kernel.cell_group import CellGroup
from mig.kernel.cgroup import Cgroup
from mig.migration import workdir
from mig.migration.journal import BEGIN, DAMAGED, PREPARED, RUNNING, Journal, keeper_lives
from mig.model import ProcessId

log = logging.getLogger(__name__)


_ABANDONED_S = 10.0
"""Seconds after which an empty cell cgroup without a work directory counts as abandoned."""


def has_leftovers() -> bool:
    """Return whether :func:`sweep` may have work to do. This check is cheaper than starting a thread for it."""
    with contextlib.suppress(FileNotFoundError):
        if names_in(paths.WORK) or workdir.existing() or os.listdir(paths.JOURNAL):
            return True
    return bool(_stale_conversions()) or any(n.startswith((held_memory.PREFIX, paths.CELL_GROUP)) for n in os.listdir(_root()))


@functools.cache
def _root() -> Path:
    """Return the root of the cgroup file system, which does not change while we run."""
    return cgroup.root()


def sweep() -> list[str]:
    """Remove all leftovers, and return their names. Blocks, usually for milliseconds."""
    removed, owned = [], set()
    for d in workdir.existing():
        if workdir.has_dead_owner(d) or (workdir.is_ownerless(d) and not _has_guest(d)):
            _drop(d)
            removed.append(d.name)
        else:
            owned.add(paths.CELL_GROUP + d.name)
            _unblock_killed_keeper(d)
    groups, journals = names_in(_root()), names_in(paths.JOURNAL)
    for group in (_root() / n for n in groups if n.startswith(paths.CELL_GROUP) and f"{n}.destination" not in owned):
        with contextlib.suppress(FileNotFoundError):
            if _is_abandoned(group):
                CellGroup(group).remove()
                removed.append(group.name)
    for group in (_root() / n for n in groups if n.startswith(held_memory.PREFIX)):
        if (owner := held_memory.owner(group.name)) is not None and not pidfd.still(owner):
            log.warning("the frozen descendants of a migrated process outlived their agent %d, and are killed", owner.pid)
            held_memory.end_group(Cgroup(group))
            removed.append(group.name)
    for f in (paths.JOURNAL / n for n in journals if n.endswith(".destination")):
        if _is_obsolete(Journal(f.stem, "destination")):
            f.unlink(missing_ok=True)
            removed.append(f.name)
    for f in (paths.JOURNAL / n for n in journals if n.endswith(".source")):
        if _has_dead_keeper(Journal(f.stem, "source")):
            f.unlink(missing_ok=True)
            removed.append(f.name)
    for f in _stale_conversions():
        f.unlink(missing_ok=True)
        removed.append(f.name)
    return removed


def names_in(directory: Path) -> list[str]:
    """Return the sorted names in a directory that may not exist, at a fraction of the cost of ``Path.glob``."""
    try:
        return sorted(os.listdir(directory))
    except FileNotFoundError:
        return []


def _stale_conversions() -> list[Path]:
    """Return the conversion journals of processes that have exited. One remains if its agent or keeper is killed during the conversion."""
    files = (paths.CONVERSIONS / name for name in names_in(paths.CONVERSIONS))
    return [f for f in files if f.stem.isdigit() and procfs.state(int(f.stem)) in (None, "Z")]


def _has_guest(d: Path) -> bool:
    """Return whether the work directory ``d`` may be a guest's. A cleaner of temporary files may delete its owner file.

    A stored guest has no cell, and nothing else leads from the directory to its keeper. But it has an agent on this node.
    """
    if d.parent == workdir.DISK:
        return any(strictfs.glob(paths.AGENTS, "*.sock"))
    try:
        return CellGroup(_root() / f"{paths.CELL_GROUP}{d.name.removesuffix('.destination')}").populated()
    except FileNotFoundError:
        return False


def _unblock_killed_keeper(d: Path) -> None:
    """Let the keeper of ``d`` exit if it was killed together with its relay, which would have aborted its mount (``watchdog.c``)."""
    mid, _, side = d.name.rpartition(".")
    if side != "destination" or (keeper := workdir.owner(d)) is None or procfs.state(keeper.pid) != "Z":
        return
    with contextlib.suppress(FileNotFoundError):  # first, so that the guest sees no I/O error
        CellGroup(_root() / f"{paths.CELL_GROUP}{mid}").begin_to_kill()
    with contextlib.suppress(ProcessLookupError):
        if any(map(fuse_abort.abort_held, procfs.threads(keeper.pid)[1:])):
            log.warning("the killed keeper of move %s was waiting for home's files; their mount is aborted", mid)


def _drop(d: Path) -> None:
    mid, _, side = d.name.rpartition(".")
    if side == "destination":
        cell = CellGroup(cgroup.root() / f"{paths.CELL_GROUP}{mid}")
        if cell.exists():
            log.warning("the cell of move %s outlived its keeper, and is killed", mid)
            cell.kill()
            cell.remove()
    shutil.rmtree(d, ignore_errors=True)


def _is_abandoned(cell: Path) -> bool:
    """Return whether this cell cgroup is empty and its keeper has exited without removing it, because its processes died too slowly."""
    name = f"{cell.name.removeprefix(paths.CELL_GROUP)}.destination"
    if any(d.name == name for d in workdir.existing()):
        return False
    return time.time() - cell.stat().st_mtime > _ABANDONED_S and not CellGroup(cell).populated()


def _is_obsolete(journal: Journal) -> bool:
    """Return whether this destination journal's keeper is dead and never accepted GO. A missing journal also means ``aborted``."""
    records = {r.name: r.data for r in journal.read()}
    return PREPARED in records and not {RUNNING, DAMAGED} & records.keys() and not keeper_lives(records[PREPARED])


def _has_dead_keeper(journal: Journal) -> bool:
    """Return whether this source journal belongs to a dead keeper. Its guest died with it, so nothing is left to resume."""
    begin = next((r.data for r in journal.read() if r.name == BEGIN), {})
    if "keeper" not in begin:
        return False
    return not pidfd.still(ProcessId(int(begin["keeper"]), int(begin["keeper_start"]), pidfd.boot_id()))
