"""Named blocks (``mosctl expel --for NAME``), with which a batch queue keeps guests off this node while it has jobs here.

Each name is set and lifted by itself, independently of the administrator's block. A name may have a suffix, as in ``slurm:4711``, so that
each job has its own block and the hooks keep no state.
"""

from __future__ import annotations

import re

from mig import paths
from mig.errors import BadInput
from mig.kernel import strictfs
from omdiscd.events import Events
from omdiscd.moves.evict import QUEUE, Evictor
from omdiscd.owner.blocks import Blocks

_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,31}(:[\w.-]{1,64})?", re.ASCII)


class QueueBlocks:
    """The named blocks of this node. They survive a restart of omdiscd, but not a reboot, as the jobs that they stand for."""

    def __init__(self, blocks: Blocks, evictor: Evictor, events: Events, node: str) -> None:
        self._blocks, self._evictor, self._events, self._node = blocks, evictor, events, node
        self._directory = paths.RUN / "blocked-for"

    def names(self) -> list[str]:
        """Return the names of all blocks."""
        return sorted(f.name for f in strictfs.glob(self._directory, "*"))

    def add(self, name: str, *, fast: bool) -> None:
        """Block the node for ``name``, and start to evict its guests. Raises :class:`BadInput` for an invalid name."""
        _check(name)
        self._directory.mkdir(exist_ok=True)
        (self._directory / name).touch()
        self.apply(fast=fast)
        self._events.add("block", home=self._node, reason=f"for {name}")

    def remove(self, name: str) -> None:
        """Lift the block ``name`` and all blocks ``name:…``, if there are any. Raises :class:`BadInput` for an invalid name."""
        _check(name)
        for found in self.names():
            if name in (found, _queue_of(found)):
                (self._directory / found).unlink()
                self._events.add("noblock", home=self._node, reason=f"for {found}")
        self.apply()

    def apply(self, *, fast: bool = False) -> None:
        """Close and empty the node if there is a block, and otherwise withdraw both requests."""
        queues = ", ".join(dict.fromkeys(map(_queue_of, self.names())))
        why = f"reserved for {queues}" if queues else ""
        self._blocks.set(QUEUE, why)
        if why:
            self._evictor.start(QUEUE, f"it is {why}", fast=fast)
        else:
            self._evictor.stop(QUEUE)


def _queue_of(name: str) -> str:
    return name.partition(":")[0]


def _check(name: str) -> None:
    if not _NAME.fullmatch(name):
        hint = "use up to 32 letters, digits, dots, dashes and underscores, as in slurm, or slurm:4711 for one job"
        raise BadInput(f"{name[:100]!r} is not a valid name for a block; nothing was done", hint=hint)
