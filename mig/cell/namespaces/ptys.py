"""Recreate the ptys that are internal to a moved tree, with their original numbers, and pass them to CRIU by path
(:mod:`mig.criu.ttys`).

This code runs in CRIU's parent process inside the cell, before the guest resumes.
"""

from __future__ import annotations

import fcntl
import os
import struct
from pathlib import Path
from types import TracebackType
from typing import Self

from mig.cell.namespaces.terminal import TIOCSPTLCK, open_any, open_numbered
from mig.channels import pty_queues
from mig.channels.tty_modes import open_slave, packet_mode
from mig.criu.ttys import Images, Pair

LEADERS = "leaders"
"""Name of a file in the image directory that lists each terminal's session leader, for mig/criu/shim.c."""


class Terminals:
    """The ptys of one restore. Use it as a context manager around the restore, and call :meth:`finish` before the guest resumes."""

    def __init__(self, img_fd: int) -> None:
        self._dir = f"/proc/self/fd/{img_fd}"
        self._masters: dict[int, int] = {}
        self._pairs: dict[int, Pair] = {}
        self._dead = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, e: BaseException | None, trace: TracebackType | None) -> None:
        self._close()

    def make(self, uid: int) -> None:
        """Create the ptys for user ``uid`` and patch the images to refer to them. Raises :class:`mig.errors.MigError` or ``OSError``."""
        image = Images(self._dir)
        found = image.look()
        if not (found.pairs or found.dead or found.others or found.aliases):
            return
        self._pairs = found.pairs
        for n in sorted(self._pairs):
            self._masters[n] = open_numbered("", n)
            os.chown(f"/dev/pts/{n}", uid, -1)  # CRIU restores the owner only of a slave that is open
            if (mode := self._pairs[n].mode) is not None:
                os.chmod(f"/dev/pts/{n}", mode)
            fcntl.fcntl(self._masters[n], fcntl.F_SETFL, self._pairs[n].flags)
        if found.dead:
            self._dead, number = open_any()
        image.lay_out(lambda n: f"/.cell/master/{os.getpid()}/{self._masters[n]}", number if found.dead else -1)
        Path(self._dir, LEADERS).write_text("".join(f"{sid} {n}\n" for sid, n in found.leaders.items()))

    def finish(self) -> None:
        """After the restore, put back each pty's unread data, hangup state and modes, and close our descriptors."""
        for n, pair in self._pairs.items():
            master = self._masters[n]
            pty_queues.put_back(master, pair.to_slave, pair.to_master)
            if not pair.has_slave and not pair.locked:
                os.close(open_slave(master))  # whoever reads from the master learns that the other side has ended
            if pair.packets:
                packet_mode(master)
            if pair.locked:
                fcntl.ioctl(master, TIOCSPTLCK, struct.pack("i", 1))
        self._close()

    def _close(self) -> None:
        for fd in self._masters.values():
            os.close(fd)
        self._masters.clear()
        if self._dead >= 0:
            os.close(self._dead)
            self._dead = -1
