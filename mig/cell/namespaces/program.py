"""Replaces a process of a cell by ``mig-cell`` (``program.c``), the small program that does its remaining work."""

from __future__ import annotations

import os
from typing import NamedTuple, NoReturn

from mig import binaries, installation, paths
from mig.cell.namespaces.spec import CellError
from mig.kernel import libc, syscalls


class Duties(NamedTuple):
    """The descriptors and PIDs with which ``mig-cell`` works. ``struct duties`` explains them, and has the same order."""

    control: int
    guest: int = 0
    leader: int = 0
    terminal: int = -1
    slave: int = -1
    foreground: int = 0
    background: int = 0
    pids: int = -1
    cursor: int = -1
    first: int = 0
    last: int = 0
    reports: int = -1
    spawns: int = 0
    launches: int = -1
    signals: int = -1
    users_parent: int = 0
    uid: int = 0

    def descriptors(self) -> set[int]:
        """Return the descriptors among the fields."""
        return {self.control, self.terminal, self.slave, self.pids, self.cursor, self.reports, self.launches, self.signals} - {-1}


def check() -> None:
    """Raise :class:`CellError` if the program is missing or of another version."""
    if problem := binaries.problem(paths.CELL):
        raise CellError("prepare", problem, hint=installation.remedy("helpers"))


class Program:
    """A handle on the program that stays valid after the cell's root has changed."""

    def __init__(self) -> None:
        self._directory = os.open(paths.libexec(), os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)

    def execute(self, name: str, duties: Duties) -> NoReturn:
        """Execute the program under ``name``, with only the descriptors of ``duties``. Raises ``OSError``."""
        libc.close_range(3, flags=libc.CLOSE_RANGE_CLOEXEC)
        for fd in duties.descriptors():
            os.set_inheritable(fd, True)
        # by its file name, which the kernel shows until the program has named itself: guests recognize a cell by the name of its init
        syscalls.execveat(self._directory, paths.CELL, [paths.CELL, name, *map(str, duties)])
