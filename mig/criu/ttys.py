"""Read the terminals in the images, and patch their entries so that CRIU uses the ones that the cell has created.

CRIU creates ptys itself if the kernel has their numbers free, and supports only one terminal with an external master, its own stdin.
That fails for two such terminals, a hung-up one, high numbers, and a process group whose leader has exited. So the cell creates all ptys
(:mod:`mig.cell.namespaces.ptys`), and :meth:`Images.lay_out` presents each to CRIU as a console: a device that it opens by path, once
for every open file description, with the original flags.
"""

from __future__ import annotations

import os
import termios
from collections.abc import Callable, Iterator
from dataclasses import field
from pathlib import Path
from typing import Any

from mig.criu import images, layout
from mig.kernel.tty_devices import DEV_CONSOLE, DEV_PTMX, DEV_TTY, pts_index
from mig.records import record

PLAIN = termios.B38400 | termios.CS8 | termios.CREAD
TERMIOS_NCC = 19
MODE_ID = 1 << 30
"""Added to a pty's number, the ID in ``tty-data.img`` of its closed slave's permissions, which CRIU omits. Older versions ignore it."""


def warm_up() -> None:
    """Import the image types that this module needs, so that no import happens during the pause. Raises ``ImportError``."""
    for name in ("tty", "fdinfo", "pstree"):
        layout.image(name)


@record()
class Pair:
    """A pseudo-terminal with both ends in the tree.

    ``to_slave``, ``to_master``: what was written and not yet read. ``mode``: the permissions of a closed slave, if they are known.
    """

    index: int
    flags: int = os.O_RDWR
    locked: bool = False
    packets: bool = False
    has_slave: bool = False
    to_slave: bytes = b""
    to_master: bytes = b""
    mode: int | None = None


@record()
class Found:
    """A summary of the terminals in the images.

    * ``pairs``: the ptys whose master is in the tree, by number. ``others``: the numbers of those whose master is elsewhere.
    * ``dead``: the number of descriptions of hung-up terminals. ``aliases``: the number opened as ``/dev/tty``.
    * ``leaders``: the controlling terminal's number for each session leader in the tree.
    """

    pairs: dict[int, Pair] = field(default_factory=dict)
    dead: int = 0
    others: set[int] = field(default_factory=set)
    aliases: int = 0
    leaders: dict[int, int] = field(default_factory=dict)


class Images:
    """The terminals of the images in ``img_dir``."""

    def __init__(self, img_dir: str | os.PathLike[str]) -> None:
        self._dir = Path(img_dir)
        self._infos_magic, self._infos = self._read("tty-info", "tty", "tty_info_entry")
        self._files_magic, self._files = self._read("files", "fdinfo", "file_entry") if self._infos else (b"", [])
        self._by_id = {e.id: e for e in self._infos}
        self._leaders: set[int] = set()
        self._groups: set[int] = set()

    def _read(self, name: str, module: str, message: str) -> tuple[bytes, list[Any]]:
        path = self._dir / f"{name}.img"
        return images.read_entries(path, getattr(layout.image(module), message)) if path.exists() else (b"", [])

    def _opened(self) -> Iterator[tuple[Any, Any]]:
        for e in self._files:
            if e.HasField("tty"):
                yield e.tty, self._by_id[e.tty.tty_info_id]

    def look(self) -> Found:
        """Return a summary of the terminals in the images."""
        found = Found()
        _, tree = self._read("pstree", "pstree", "pstree_entry") if self._infos else (b"", [])
        self._leaders = {e.pid for e in tree if e.pid == e.sid}
        self._groups = {e.pgid for e in tree}
        _, queues = self._read("tty-data", "tty", "tty_data_entry")
        data = {e.tty_id: bytes(e.data) for e in queues}
        for e in self._infos:
            if e.rdev == DEV_PTMX:
                pair = Pair(e.pty.index, locked=e.locked, packets=e.packet_mode)
                pair.to_master, pair.to_slave = data.get(e.id, b""), data.get(e.id - 1, b"")
                if mode := data.get(MODE_ID + pair.index):
                    pair.mode = int.from_bytes(mode) & 0o777
                found.pairs[pair.index] = pair
            index = e.pty.index if e.rdev == DEV_PTMX else pts_index(e.rdev)
            if e.sid in self._leaders and index >= 0:
                found.leaders[e.sid] = index
        for file, info in self._opened():
            index = pts_index(info.rdev)
            if info.rdev == DEV_PTMX:
                found.pairs[info.pty.index].flags = file.flags
            elif not info.HasField("termios"):
                found.dead += 1
            elif index in found.pairs:
                found.pairs[index].has_slave = True
            elif index >= 0:
                found.others.add(index)
            else:
                found.aliases += 1
        return found

    def lay_out(self, master: Callable[[int], str], dead: int) -> None:
        """Patch the images so that CRIU opens the cell's terminals.

        ``master`` returns the path of a pty's master from its number. ``dead`` is the number of a pty that replaces hung-up terminals,
        and that is hung up after the restore.
        """
        used = {e.id for e in self._files}
        fresh = iter(range(max(used, default=0) + 1, 1 << 32))
        regular = {e.reg.id: e.reg for e in self._files if e.HasField("reg")}
        kinds = layout.image("fdinfo").fd_types
        added = []
        for file, info in self._opened():
            alive = info.HasField("termios")
            if info.rdev == DEV_PTMX:
                path = master(info.pty.index)
            elif not alive:
                path = f"/dev/pts/{dead}"
            else:
                path = "/dev/tty" if info.rdev == DEV_TTY else f"/dev/pts/{pts_index(info.rdev)}"
            entry = regular.get(file.regf_id) if file.HasField("regf_id") else None
            if entry is None:
                new = layout.image("fdinfo").file_entry(type=kinds.Value("REG"), id=next(fresh))
                entry = new.reg
                entry.id, entry.flags, entry.pos = new.id, file.flags, 0
                entry.fown.CopyFrom(file.fown)
                file.regf_id = new.id
                added.append(new)
            if not (alive and path == entry.name):
                entry.ClearField("mode")
            entry.name = path
        pairs = {info.pty.index for info in self._infos if info.rdev == DEV_PTMX}
        for info in self._infos:
            self._as_console(info, pairs)
        images.write_entries(self._dir / "files.img", self._files_magic, [*added, *self._files])
        images.write_entries(self._dir / "tty-info.img", self._infos_magic, self._infos)
        (self._dir / "tty-data.img").unlink(missing_ok=True)  # the cell puts it back

    def _as_console(self, info: Any, pairs: set[int]) -> None:
        # a session's controlling terminal is restored once: by the master, if that is here
        if info.sid not in self._leaders or info.rdev == DEV_TTY or pts_index(info.rdev) in pairs:
            info.sid = info.pgrp = 0
        elif info.pgrp not in self._groups:
            info.pgrp = info.sid  # the last process of the group in the foreground has ended
        info.type, info.rdev, info.dev = layout.image("tty").TtyType.Value("CONSOLE"), DEV_CONSOLE, 0
        info.ClearField("pty")
        if not info.HasField("termios"):  # CRIU sets those that it had when it was made; it will be hung up
            for entry in (info.termios, info.termios_locked):
                entry.c_iflag = entry.c_oflag = entry.c_lflag = entry.c_line = entry.c_ispeed = entry.c_ospeed = 0
                entry.c_cflag = PLAIN if entry is info.termios else 0
                entry.c_cc.extend([0] * TERMIOS_NCC)
            size = info.winsize
            size.ws_row = size.ws_col = size.ws_xpixel = size.ws_ypixel = 0
