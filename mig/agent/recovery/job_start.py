"""Checkpoint 0: the images with which a job of ``mosrun -A`` leaves home before its first instruction.

They cover the loss of its host until its first real checkpoint. Only the running agent knows them: they are not synced, listed or
replicated, so they add little to the start.
"""

from __future__ import annotations

import dataclasses
import os
import shutil
import time
from pathlib import Path

from mig.agent.move.home_source import HomeSource
from mig.checkpoints.disk import State
from mig.criu import images
from mig.migration import workdir

NUMBER = 0


def is_restorable(source: HomeSource) -> bool:
    """Return whether the images of this move are the whole job, and nothing in them depends on a peer that cannot be rolled back."""
    facts = source.facts
    has_peers = facts.connected or facts.semaphores or any(e.is_service for e in facts.externals)
    return source.carrier.mode == "full" and not (has_peers or source.has_links)


def describe(source: HomeSource) -> State:
    """Return the metadata of the move's images, without the manifest."""
    facts = dataclasses.replace(source.facts, compares=[])  # the program has not called stat yet
    return State(facts, time.time(), source.node.name, source.prefixes, [s.to_map() for s in source.forgotten], source.used)


def copy_images(source: str, to: Path) -> None:
    """Copy the images in ``source`` into the new directory ``to``. Blocks; raises ``OSError`` or :class:`MigError`."""
    files = [f for f in os.scandir(source) if f.name.endswith(".img")]
    workdir.room_on_disk(to.parent, sum(f.stat().st_size for f in files))
    to.mkdir(mode=0o700)
    for f in files:
        shutil.copyfile(f, to / f.name)
    images.forget_sizes(to)
