"""The empty cgroup that a keeper holds during its standby, because the kept tracepoint events belong to it.

A cgroup cannot be renamed, so the next cell and its work directory take its name. Until then an empty work directory of that name tells
omdiscd whose it is (:mod:`mig.agent.cleanup`).
"""

from __future__ import annotations

import contextlib
import os
import shutil

from mig.cell.prepared_cell import cell_cgroup
from mig.errors import MoveFailed
from mig.kernel.cell_group import CellGroup
from mig.migration import workdir


class KeptCgroup:
    """The cgroup of the cell ``name``. The holder calls :meth:`take` or :meth:`remove`."""

    def __init__(self, name: str) -> None:
        self._name, self._group, self._work = name, CellGroup(cell_cgroup(name)), None
        with contextlib.suppress(MoveFailed, OSError):  # then omdiscd removes the group, and the next cell makes a new one
            self._work = workdir.make(name, "destination", 0)

    def take(self) -> str:
        """Hand the group over to the next cell, and return that cell's name."""
        with contextlib.suppress(FileNotFoundError):
            os.utime(self._group.path)  # without a work directory, an old group counts as abandoned
        self._remove_work()
        return self._name

    def remove(self) -> None:
        """Remove the group."""
        self._group.remove()
        self._remove_work()

    def _remove_work(self) -> None:
        if self._work is not None:
            shutil.rmtree(self._work, ignore_errors=True)
