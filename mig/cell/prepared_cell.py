"""A cell together with what is set up for it before the guest arrives: the mount of home's files, prefetching and start times."""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from collections.abc import Sequence
from pathlib import Path

from mig import paths
from mig.cell.namespaces import start_times
from mig.cell.namespaces.cell import Cell
from mig.cell.namespaces.spec import CellSpec, Placeholders
from mig.cell.namespaces.start_times import StartTimes, proc_of
from mig.cell.resources.proxies import Proxies
from mig.homefs.client import mount, prefetch
from mig.kernel import cgroup, netlink, procfs, syscalls
from mig.model import ProcessFacts
from mig.os_errors import suppress_unless_shortage
from mig.pids.ranges import PidRange

log = logging.getLogger(__name__)

LOOKUP_THREADS = 4
"""Number of threads that look up file names at home in parallel."""
PREFETCH_WAIT_S = 0.5
"""Maximum number of seconds that a move waits for the guest's program to be prefetched."""
DEVICE_TRIES = 5
"""Number of mount attempts to get the same device number for a guest that depends on it."""
DENTRY_VALID_S = 0.9
"""Seconds for which a looked-up name stays valid in this kernel's dentry cache."""
PARK_S = 1.0
"""Seconds for which the processes of a killed cell may wait for home, before the mount is aborted instead of parked."""


def cell_cgroup(name: str) -> Path:
    """Return the cgroup path of a cell. Its ``name`` is the ID of the move that has created the group."""
    return cgroup.root() / f"{paths.CELL_GROUP}{name}"


class PreparedCell:
    """A cell that is ready for a restore. In mode ``remote`` home's files are mounted privately at ``work/root``.

    ``took_ms`` is the time that the preparation took.
    """

    def __init__(
        self,
        name: str,
        mode: str,
        facts: ProcessFacts,
        work: Path,
        files: mount.Connections | mount.FuseMount | None,
        proxies: Proxies,
        clocks: tuple[int, int],
        *,
        checked: bool = True,
        used: prefetch.Pieces | None = None,
        network: int = -1,
        unit: Path | None = None,
        pids: tuple[PidRange, int] | None = None,
        placeholders: Placeholders | None = None,
        view: int = -1,
        starts: bool = False,
        devices: Sequence[str] = (),
    ) -> None:
        """Mount home's files and start the cell. Blocking. Raises :class:`mig.errors.MigError`.

        ``files`` are the connections to home's file server (mode ``remote``) or a parked mount, and ``used`` is what to prefetch
        (:mod:`mig.homefs.client.prefetch`). See :class:`CellSpec` for ``clocks``, ``network``, ``unit``, ``pids``, ``placeholders``,
        ``view``, ``starts`` and ``devices``, and :class:`mig.homefs.client.mount.FuseMount` for ``checked``.
        """
        began = time.monotonic()
        self.root = ""
        self.files: mount.FuseMount | None = None
        self.device = 0
        """The device number of the mount of home's files, or 0 if the guest uses them directly."""
        self.start_times: StartTimes | None = None
        self.keeps_cgroup = False
        """Whether :meth:`park` has left the cell's cgroup for the next guest."""
        self._proc = -1
        self._looked_up_at = -DENTRY_VALID_S  # monotonic: when the names of the guest's files were looked up
        self.img_fd = os.open(work / "img", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        if files is not None:
            root = work / "root"
            root.mkdir()
            self.root = str(root)
            if isinstance(files, mount.FuseMount):
                files.unpark(root)
                self.files = files
            else:
                tries = DEVICE_TRIES if facts.compares else 1
                self.files = mount.FuseMount(root, *files, checked=checked, wanted=facts.device, tries=tries)
            self.device = self.files.device
        with netlink.entered(network) if network >= 0 else contextlib.nullcontext():  # a dump there finds only sockets that were made there
            given = proxies.given()
        spec = CellSpec(
            mode="home" if mode == "home" else "remote", root=self.root, work=work, img_fd=self.img_fd,
            cgroup=cell_cgroup(name), facts=facts, externals=given, clocks=clocks, network=network, unit=unit, pids=pids,
            placeholders=placeholders, view=view, starts=starts, devices=devices,
        )  # fmt: skip
        try:
            self.cell = Cell.start(spec)
            with suppress_unless_shortage():  # a home without FUSE cannot preserve start times
                self._proc = proc_of(self.cell.init_pid)
                self.start_times = StartTimes(self.cell.init_pid, self._proc, facts.tree)
        except BaseException:
            self.close()
            raise
        self._ahead = threading.Thread(target=prefetch.read, args=(self.root, used or {}), name="ahead", daemon=True)
        if self.root and used:
            self._ahead.start()
        self.took_ms = (time.monotonic() - began) * 1e3

    def look_up_now(self, names: Sequence[str]) -> None:
        """Look up these paths to fill the dentry cache just before the guest is frozen. Blocking.

        First wait a limited time for the prefetch, which runs beside the pre-copy and must not compete with the restore.
        """
        if self._ahead.is_alive():
            self._ahead.join(PREFETCH_WAIT_S)
        if self.root:
            self._looked_up_at = time.monotonic()
            prefetch.look_up(self.root, names)

    @property
    def needs_lookup(self) -> bool:
        """Whether the dentries of the guest's files are missing or expired, so that opening them needs a round trip to home."""
        return bool(self.root) and time.monotonic() - self._looked_up_at >= DENTRY_VALID_S

    def look_up(self, names: Sequence[str]) -> None:
        """Look up these paths in parallel background threads while CRIU starts. CRIU itself would look them up one at a time."""
        names = [name for name in names if prefetch.is_homes(name)]
        for i in range(min(LOOKUP_THREADS, len(names))):
            threading.Thread(target=prefetch.look_up, args=(self.root, names[i::LOOKUP_THREADS]), name="names", daemon=True).start()

    def withdraw_start_times(self, targets: procfs.Targets) -> dict[int, int]:
        """Return the frozen guest's start times, and unmount the overrides unless one is open in ``targets``."""
        if self.start_times is None:
            return {}
        times = self.start_times.current()
        if not self.start_times.is_open(targets):
            self.start_times.withdraw()
            self.start_times = None
        return times

    def restore_start_times(self, times: dict[int, int]) -> None:
        """Reinstall the start time overrides after an aborted move. A failure is a warning."""
        if not times or self.start_times is not None:
            return
        try:
            self.start_times = StartTimes(self.cell.init_pid, self._proc)
        except (OSError, RuntimeError) as e:  # the cell was killed, or no thread can be had
            start_times.report_failure(e)
        else:
            self.start_times.tell(times)

    def sync(self) -> None:
        """Flush the guest's writes to mapped files to home."""
        if self.root:
            fd = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                syscalls.syncfs(fd)
            finally:
                os.close(fd)

    def end(self) -> None:
        """Kill everything in the cell and abort the mount of home's files.

        The abort keeps dying processes from waiting for an unreachable home. It follows SIGKILL, so no running process sees an I/O
        error.
        """
        self.cell.begin_kill()
        if self.files is not None:
            self.files.abort()
        self.cell.kill()

    def park(self) -> mount.FuseMount | None:
        """Kill the cell of a guest that has exited, and take its mount for the next guest. Return None if the mount had to be aborted."""
        may_keep = self.cell.begin_vacate()
        files = self._park_files()
        if may_keep and files is not None:
            try:
                self.cell.cgroup.reset(self.cell.guest_cgroup)
                self.keeps_cgroup = True
            except OSError as e:
                log.warning("the cell's cgroup cannot be kept: %s", e)
        if may_keep and not self.keeps_cgroup:
            self.cell.cgroup.kill()
            self.cell.cgroup.remove()
        return files

    def _park_files(self) -> mount.FuseMount | None:
        if self.files is None or not self.cell.wait_for_exit(PARK_S):
            self.end()
            return None
        self.cell.kill()
        files, self.files = self.files, None
        try:
            files.park()
        except OSError as e:
            log.warning("the mount of home's files cannot be kept: %s", e)
            files.close()
            return None
        return files

    def close(self) -> None:
        """Unmount home's files and close all descriptors. The cell must have been killed. Idempotent."""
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
