"""Make checkpoint marks durable: sync everything that the guest changed before a mark, so that the mark survives a power failure.

The guest keeps running during the sync.  Until it is recorded as finished, recovery uses the previous mark.
"""

from __future__ import annotations

import contextlib
import logging
import os
import stat
import threading
from pathlib import Path

from mig.homefs.undo import files
from mig.kernel import openers, syscalls
from mig.kernel.mounts import unescape

log = logging.getLogger(__name__)

REMOTE = frozenset({"autofs"}).union(*openers.REMOTE.values())
"""File system types that are never synced as a whole, because that could hang forever if their server is gone."""

_NOTE = "safe-"
"""Prefix of the empty file whose name records the last durable mark."""


class MarkSyncer:
    """The background syncer that makes marks durable."""

    def __init__(self, root: str) -> None:
        """``root``: the tree that the guest sees."""
        self._root = root
        self._owed: set[int] = set()
        """Devices with changes that may not be on the disk."""
        self._owes_all = True
        """Whether any other local device may have such changes too."""
        self._lock, self._writing = threading.Lock(), threading.Lock()
        self._valid = object()
        self._noted = -1

    def schedule(self, mark: int, directory: str, devices: set[int]) -> None:
        """Start making ``mark`` durable.  ``devices`` are those on which the guest changed something before it."""
        with self._lock:
            self._owed |= devices
        try:
            threading.Thread(target=self._write, args=(mark, directory, self._valid), name="safety", daemon=True).start()
        except RuntimeError as e:
            log.warning("mark %d would not survive a power failure: %s", mark, e)

    def invalidate(self) -> None:
        """Cancel the effect of running syncs and treat all devices as dirty, because files are about to be rolled back or logging ends."""
        with self._lock:
            self._valid, self._noted, self._owed, self._owes_all = object(), -1, set(), True

    def _write(self, mark: int, directory: str, valid: object) -> None:
        with self._writing:
            with self._lock:
                owed, owes_all, self._owed, self._owes_all = self._owed, self._owes_all, set(), False
            try:
                write_out(owed, self._root, everything=owes_all)
                with self._lock:
                    if self._valid is valid and mark > self._noted:
                        note(directory, mark)
                        self._noted = mark
            except OSError as e:
                with self._lock:
                    self._owed, self._owes_all = self._owed | owed, True
                if os.path.isdir(directory):  # or the job has ended
                    log.warning("mark %d would not survive a power failure: %s", mark, e)


def write_out(devices: set[int], root: str = "/", *, everything: bool = False) -> None:
    """Sync the file systems on ``devices``, or with ``everything`` all below ``root``.  Raises ``OSError``."""
    here, remote = _mounted()
    if far := devices & remote:
        raise OSError(f"{len(far)} file system(s) with its files are on other machines")
    if everything or devices - here.keys():  # parts of a btrfs have numbers of their own
        devices = {device for device, path in here.items() if Path(path).is_relative_to(root)} | {os.stat(root).st_dev} & here.keys()
    for device in devices:
        fd = os.open(here[device], os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            syscalls.syncfs(fd)
        finally:
            os.close(fd)


def local(devices: set[int]) -> set[int]:
    """Return those of ``devices`` that :func:`write_out` accepts.  Files on the others must be synced one by one."""
    return devices - _mounted()[1]


def _mounted() -> tuple[dict[int, str], set[int]]:
    """Return the local devices, each with a directory on it, and the devices of remote file systems."""
    here, remote = dict[int, str](), set[int]()
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        about, _, kind = line.partition(b" - ")
        _, _, device, _, name, *_ = about.split(b" ")
        if os.fsdecode(kind).partition(" ")[0].partition(".")[0] in REMOTE:
            major, minor = map(int, device.split(b":"))
            remote.add(os.makedev(major, minor))
            continue
        with contextlib.suppress(OSError):  # it is below another mount
            path = unescape(name)
            st = os.stat(path)
            if stat.S_ISDIR(st.st_mode):
                here[st.st_dev] = path
    return here, remote


def note(directory: str, mark: int) -> None:
    """Record in the undo log's ``directory`` that ``mark`` and all earlier marks are durable."""
    earlier = _notes(directory)
    os.close(os.open(f"{directory}/{_NOTE}{mark}", os.O_CREAT | os.O_CLOEXEC, 0o600))
    files.sync(directory)
    for n in earlier - {mark}:
        os.unlink(f"{directory}/{_NOTE}{n}")
    if max(earlier, default=0) > mark:
        files.sync(directory)


def noted(directory: str) -> int:
    """Return the last durable mark, or -1."""
    return max(_notes(directory), default=-1)


def forget(directory: str) -> None:
    """Record that no mark is durable."""
    notes = _notes(directory)
    for n in notes:
        os.unlink(f"{directory}/{_NOTE}{n}")
    if notes:
        files.sync(directory)


def _notes(directory: str) -> set[int]:
    try:
        return {int(name.removeprefix(_NOTE)) for name in os.listdir(directory) if name.startswith(_NOTE)}
    except FileNotFoundError:
        return set()
