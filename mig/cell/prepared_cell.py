"""A cell with everything that is put around it before the guest comes: home's files, cgroups, the guest's ends of what is proxied."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from mig import paths
from mig.cell.namespaces.cell import Cell
from mig.cell.namespaces.spec import CellSpec
from mig.cell.namespaces.start_times import StartTimes, proc_of
from mig.cell.resources.proxies import Proxies
from mig.homefs.client import mount, prefetch
from mig.kernel import cgroup, libc, netlink, procfs
from mig.model import ProcessFacts

log = logging.getLogger(__name__)

LOOK_UP = 4
"""Threads that do nothing but wait for home."""
READ_AHEAD = 0.5
"""Seconds for which a move waits until the guest's program is here."""
INSIST = 5
"""Tries for the device number of a guest that depends on it."""
KNOWN = 0.9
"""Seconds for which this kernel does not ask home again about a name."""


def cell_cgroup(mid: str) -> Path:
    """The cgroup of the cell of move ``mid``."""
    return cgroup.root() / f"{paths.CELL_GROUP}{mid}"


class House:
    """One prepared cell; ``took_ms`` for all of it.  In mode ``remote`` home's files are mounted at ``work/root``, seen by nobody else."""

    def __init__(
        self,
        mid: str,
        mode: str,
        facts: ProcessFacts,
        work: Path,
        files: mount.Connections | None,
        proxies: Proxies,
        clocks: tuple[int, int],
        *,
        checked: bool = True,
        used: prefetch.Pieces | None = None,
        network: int = -1,
        unit: Path | None = None,
    ) -> None:
        """Blocking.  ``files``: connections to home's file server (mode ``remote``); ``clocks``, ``network``, ``unit``: as in
        :class:`CellSpec`; ``checked``: as in :class:`mig.homefs.client.mount.FuseMount`; ``used``: what is read of home's files from now
        on, see
        :mod:`mig.homefs.client.prefetch`.

        Raises :class:`mig.errors.MigError`.
        """
        began = time.monotonic()
        self.root = ""
        self.files: mount.FuseMount | None = None
        self.device = 0
        """The device number of the guest's files; 0: they are home's own."""
        self.start_times: StartTimes | None = None
        self._proc = -1
        self._known = -KNOWN  # monotonic: when the names of the guest's files were looked up
        self.img_fd = os.open(work / "img", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        if files is not None:
            root = work / "root"
            root.mkdir()
            self.root = str(root)
            self.files = mount.FuseMount(root, *files, checked=checked, wanted=facts.device, tries=INSIST if facts.compares else 1)
            self.device = self.files.device
        with netlink.entered(network) if network >= 0 else contextlib.nullcontext():  # a dump there finds only sockets that were made there
            given = proxies.given()
        spec = CellSpec(
            mode="home" if mode == "home" else "remote", root=self.root, work=work, img_fd=self.img_fd,
            cgroup=cell_cgroup(mid), facts=facts, externals=given, clocks=clocks, network=network, unit=unit,
        )  # fmt: skip
        try:
            self.cell = Cell.start(spec)
            with contextlib.suppress(OSError):  # a home without FUSE: its guests' processes seem to have been started when they came back
                self._proc = proc_of(self.cell.init_pid)
                self.start_times = StartTimes(self.cell.init_pid, self._proc, facts.tree)
        except BaseException:
            self.close()
            raise
        self._ahead = threading.Thread(target=prefetch.read, args=(self.root, used or {}), name="ahead", daemon=True)
        if self.root and used:
            self._ahead.start()
        self.took_ms = (time.monotonic() - began) * 1e3

    def read_ahead(self) -> None:
        """Returns when what the guest uses of its program and libraries is here, or after a while: in the pause it would take CPU time and
        the line from what the guest waits for.  Blocking."""
        if self._ahead.is_alive():
            self._ahead.join(READ_AHEAD)

    def know(self, names: Sequence[str]) -> None:
        """Have this kernel ask home for these names, as the guest is about to be frozen.  Blocking."""
        if self.root:
            self._known = time.monotonic()
            prefetch.look_up(self.root, names)

    @property
    def must_ask(self) -> bool:
        """Whether this kernel has to ask home for the names of the guest's files."""
        return bool(self.root) and time.monotonic() - self._known >= KNOWN

    def look_up(self, names: Sequence[str]) -> None:
        """Have it ask for these side by side, while CRIU starts, which would wait for one answer after the other."""
        names = [name for name in names if prefetch.is_homes(name)]
        for i in range(min(LOOK_UP, len(names))):
            threading.Thread(target=prefetch.look_up, args=(self.root, names[i::LOOK_UP]), name="names", daemon=True).start()

    def withdraw_start_times(self, targets: procfs.Targets) -> dict[int, int]:
        """What the guest, which stands still with these descriptors, was told; see :meth:`StartTimes.withdraw`."""
        if self.start_times is None:
            return {}
        times = self.start_times.told()
        if not self.start_times.is_open(targets):
            self.start_times.withdraw()
            self.start_times = None
        return times

    def tell_start_times(self, times: dict[int, int]) -> None:
        """The same processes go on here, also where this cannot be done."""
        if not times or self.start_times is not None:
            return
        try:
            self.start_times = StartTimes(self.cell.init_pid, self._proc)
        except (OSError, RuntimeError) as e:  # the cell was killed, or no thread can be had
            log.warning("the guest's processes seem to have been started when they came here: %s", e)
        else:
            self.start_times.tell(times)

    def sync(self) -> None:
        """What the guest wrote to mapped files is at home when this returns."""
        if self.root:
            fd = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                libc.syncfs(fd)
            finally:
                os.close(fd)

    def end(self) -> None:
        """Kill everything in the cell.  A dying process would wait for a silent home to flush its files, so home's files go meanwhile, but
        not before: a process that still ran would take that for an error."""
        self.cell.doom()
        if self.files is not None:
            self.files.abort()
        self.cell.kill()

    def close(self) -> None:
        """Unmount and let go; the cell must have been ended.  Idempotent."""
        if self.start_times is not None:
            self.start_times.close()
            self.start_times = None
        if self._proc >= 0:
            os.close(self._proc)
            self._proc = -1
        if self.files is not None:
            self.files.close()
            self.files = None
        if self.img_fd >= 0:
            os.close(self.img_fd)
            self.img_fd = -1
