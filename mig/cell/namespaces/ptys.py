"""The terminals inside a moved tree, at the restore: made here, with home's numbers, and handed to CRIU by path (:mod:`mig.criu.ttys`).

Runs in the process that starts CRIU, in the cell, while the guest does not run yet.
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
"""A file beside the images: who leads the session of which terminal (read by mig/criu/shim.c)."""


class Terminals:
    """The terminals of one restore.  In a ``with`` block around it; :meth:`finish` before the guest runs."""

    def __init__(self, img_fd: int) -> None:
        self._dir = f"/proc/self/fd/{img_fd}"
        self._masters: dict[int, int] = {}
        self._pairs: dict[int, Pair] = {}
        self._dead = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, e: BaseException | None, trace: TracebackType | None) -> None:
        self._close()

    def make(self) -> None:
        """Make them, and lead CRIU to them.  Raises :class:`mig.errors.MigError`, ``OSError``."""
        image = Images(self._dir)
        found = image.look()
        if not (found.pairs or found.dead or found.others or found.aliases):
            return
        self._pairs = found.pairs
        for n in sorted(self._pairs):
            self._masters[n] = open_numbered("", n)
            fcntl.fcntl(self._masters[n], fcntl.F_SETFL, self._pairs[n].flags)
        if found.dead:
            self._dead, number = open_any()
        image.lay_out(lambda n: f"/.cell/master/{os.getpid()}/{self._masters[n]}", number if found.dead else -1)
        Path(self._dir, LEADERS).write_text("".join(f"{sid} {n}\n" for sid, n in found.leaders.items()))

    def finish(self) -> None:
        """The guest stands complete: what was unread is unread again, what was hung up is hung up, and nothing of it is open here."""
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
