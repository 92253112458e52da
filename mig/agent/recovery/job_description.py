"""Reads the description of a job that is stored beside its checkpoints (:class:`mig.checkpoints.disk.About`) from its process at home."""

from __future__ import annotations

import os
import time

from mig.agent.cgroups import Placement
from mig.checkpoints.disk import About
from mig.kernel import procfs
from mig.model import ProcessFacts, ProcessId


def read(who: ProcessId, facts: ProcessFacts, every: float) -> About:
    """Describe the job whose process at home is ``who``. Raises ``OSError`` if that has exited."""
    with open(f"/proc/{who.pid}/cmdline", "rb") as file:
        command = [os.fsdecode(w) for w in file.read().rstrip(b"\0").split(b"\0")]
    directory = os.readlink(f"/proc/{who.pid}/cwd")
    s = procfs.status(who.pid)
    began = time.time() - facts.age_s
    about = About(who.pid, who.start, who.boot, facts.comm, s.uids[0], s.gids[0], list(s.groups), command, directory, began, every)
    assign(about, who)
    return about


def assign(about: About, who: ProcessId) -> None:
    """Make ``about`` name ``who`` as the job's process, with its cgroups, and this process as its agent."""
    about.pid, about.start, about.boot = who.pid, who.start, who.boot
    about.placement, about.agent = Placement.of(who.pid).to_map(), [os.getpid(), procfs.stat(os.getpid()).start]
