"""Prepare a tree's terminals for a dump: list those that CRIU must treat as external, and save their unread data.

CRIU reads a pty's queues through the line discipline, which leaves an incomplete line behind, and writes them back with an echo. So the
queues are emptied before the dump, and their contents are added to the images in CRIU's format, which older destinations understand.
"""

from __future__ import annotations

import fcntl
import os
import stat
import struct
from pathlib import Path

from mig.channels import pty_queues
from mig.channels.tty_modes import TIOCGPTPEER
from mig.criu import images, layout
from mig.criu.log import CriuError
from mig.criu.ttys import MODE_ID
from mig.kernel import libc, procfs
from mig.kernel.tty_devices import DEV_PTMX, DEV_TTY, pts_index

_DELETED = " (deleted)"


class Terminals:
    """The terminals that the processes of the frozen tree under ``pid`` have open."""

    def __init__(self, pid: int, targets: procfs.Targets) -> None:
        self._masters: dict[int, tuple[int, int]] = {}  # number -> who holds it as which descriptor
        self._slaves: dict[int, set[str]] = {}  # number -> CRIU's names of it
        self._apart: set[str] = set()  # those that no number tells: hung up, or /dev/tty
        self._unread: dict[int, tuple[bytes, bytes]] = {}
        self._modes: dict[int, int] = {}  # of the slaves that are closed
        self._own = pts_index(procfs.stat(pid).tty_nr)
        for p, its in targets.items():
            self._look(p, its)

    def _look(self, pid: int, targets: dict[int, str]) -> None:
        for fd, target in targets.items():
            if not target.startswith("/dev/"):
                continue
            s = os.stat(f"/proc/{pid}/fd/{fd}")
            if not stat.S_ISCHR(s.st_mode):
                continue
            name = f"tty[{s.st_rdev:x}:{s.st_dev:x}]"
            if s.st_rdev == DEV_PTMX:
                n = int(procfs.descriptor(pid, fd).extra["tty-index"][0])
                self._masters[n] = pid, fd
            elif s.st_rdev == DEV_TTY:
                self._apart.add(name)
            elif (n := pts_index(s.st_rdev)) >= 0:
                names = self._apart if target.endswith(_DELETED) else self._slaves.setdefault(n, set())
                names.add(name)

    def external(self) -> list[str]:
        """Return the ``--external`` keys of the terminals that CRIU cannot dump.

        These are hung-up terminals, ``/dev/tty`` (CRIU accepts it only from a foreground session leader), and slaves whose master is
        outside the tree (CRIU accepts only one).
        """
        elsewhere = {name for n, names in self._slaves.items() if n not in self._masters and n != self._own for name in names}
        return sorted({*self._apart, *elsewhere})

    def take_unread(self) -> None:
        """Remove and save the unread data on both sides of each pty whose master is in the tree. Raises :class:`CriuError`."""
        for n, (pid, fd) in self._masters.items():
            master = libc.pidfd_getfd(pid, fd)
            try:
                if n not in self._slaves and _is_unopened(master):
                    raise CriuError(f"it has created the terminal /dev/pts/{n} and has not opened it yet; try again when it has")
                if n not in self._slaves:
                    self._modes[n] = _slave_mode(master)
                self._unread[n] = pty_queues.take(master)
            finally:
                os.close(master)

    def put_back(self) -> None:
        """Put the unread data back into the original ptys. Idempotent. Raises :class:`pty_queues.Overflow` if some of it is lost."""
        lost = []
        while self._unread:
            n, (to_slave, to_master) = self._unread.popitem()
            master = libc.pidfd_getfd(*self._masters[n])
            try:
                pty_queues.put_back(master, to_slave, to_master)
            except pty_queues.Overflow:
                lost.append(f"/dev/pts/{n}")
            finally:
                os.close(master)
        if lost:
            raise pty_queues.Overflow(f"its terminal {', '.join(lost)}")

    def write(self, img_dir: str) -> None:
        """Write the saved unread data and permissions into the images."""
        module = layout.image("tty")
        entries = [
            module.tty_data_entry(tty_id=2 * n + side, data=data)
            for n, unread in self._unread.items()
            for side, data in enumerate(unread)
            if data
        ]
        entries += [module.tty_data_entry(tty_id=MODE_ID + n, data=mode.to_bytes(2)) for n, mode in self._modes.items()]
        if entries:
            magic = struct.pack("<II", layout.magic("IMG_COMMON"), layout.magic("TTY_DATA"))
            images.write_entries(Path(img_dir, "tty-data.img"), magic, entries)


def _is_unopened(master: int) -> bool:
    """Return whether a slave that no descriptor names awaits its first open. A controlling terminal may be open as ``/dev/tty``."""
    return not (pty_queues.flag(master, pty_queues.TIOCGPTLCK) or pty_queues.is_hung_up(master) or os.tcgetpgrp(master))


def _slave_mode(master: int) -> int:
    slave = fcntl.ioctl(master, TIOCGPTPEER, os.O_PATH | os.O_CLOEXEC)  # O_PATH works for a locked one too
    try:
        return stat.S_IMODE(os.fstat(slave).st_mode)
    finally:
        os.close(slave)
