"""Which marks hold after a power failure: all that the guest had changed before them is on the disk as well.

That takes time, and the guest runs on meanwhile.  Until it is noted, the mark before is the one to go back to.
"""

from __future__ import annotations

import contextlib
import logging
import os
import stat
import threading
from pathlib import Path

from mig.homefs.undo import files
from mig.kernel import syscalls
from mig.kernel.mounts import unescape

log = logging.getLogger(__name__)

REMOTE = ("nfs", "nfs4", "cifs", "smb3", "9p", "ceph", "afs", "gfs2", "ocfs2", "autofs", "fuse")
"""Types of file systems that are not asked to write all: one whose server is gone might never answer."""

_NOTE = "safe-"
"""An empty file of this name and the mark's number."""


class Safety:
    """Sees to it that marks become safe, in the background."""

    def __init__(self, root: str) -> None:
        """``root``: the tree that the guest sees."""
        self._root = root
        self._owed: set[int] | None = None
        """Devices with changes that may not be on the disk; None: any."""
        self._lock, self._writing = threading.Lock(), threading.Lock()
        self._valid = object()
        self._noted = -1

    def made(self, mark: int, directory: str, devices: set[int]) -> None:
        """There is a new mark, before which the guest has changed something on these devices."""
        with self._lock:
            if self._owed is not None:
                self._owed |= devices
        try:
            threading.Thread(target=self._write, args=(mark, directory, self._valid), name="safety", daemon=True).start()
        except RuntimeError as e:
            log.warning("mark %d would not hold after a power failure: %s", mark, e)

    def void(self) -> None:
        """Files are about to be put back: nothing is known of what is on the disk."""
        with self._lock:
            self._valid, self._noted, self._owed = object(), -1, None

    def _write(self, mark: int, directory: str, valid: object) -> None:
        with self._writing:
            with self._lock:
                owed, self._owed = self._owed, set()
            try:
                write_out(owed, self._root)
                with self._lock:
                    if self._valid is valid and mark > self._noted:
                        note(directory, mark)
                        self._noted = mark
            except FileNotFoundError:
                pass  # the job has ended
            except OSError as e:
                self._owed = None
                log.warning("mark %d would not hold after a power failure: %s", mark, e)


def write_out(devices: set[int] | None, root: str = "/") -> None:
    """Returns when all that was changed on these devices is on the disk; None: on any below ``root``.  Raises ``OSError``."""
    here, remote = _mounted()
    if far := (devices or set()) & remote:
        raise OSError(f"{len(far)} file system(s) with its files are on other machines")
    if devices is None or devices - here.keys():  # parts of a btrfs have numbers of their own
        devices = {device for device, path in here.items() if Path(path).is_relative_to(root)} | {os.stat(root).st_dev} & here.keys()
    for device in devices:
        fd = os.open(here[device], os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            syscalls.syncfs(fd)
        finally:
            os.close(fd)


def local(devices: set[int]) -> set[int]:
    """Those that :func:`write_out` takes.  Files on the others have to be synced one by one."""
    return devices - _mounted()[1]


def _mounted() -> tuple[dict[int, str], set[int]]:
    """Devices of this machine, with a directory on each; and those of others."""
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
    """In the undo log's ``directory``: this mark is safe, and those before it."""
    earlier = _notes(directory)
    os.close(os.open(f"{directory}/{_NOTE}{mark}", os.O_CREAT | os.O_CLOEXEC, 0o600))
    files.sync(directory)
    for n in earlier - {mark}:
        os.unlink(f"{directory}/{_NOTE}{n}")
    if max(earlier, default=0) > mark:
        files.sync(directory)


def noted(directory: str) -> int:
    """The last safe mark; -1: none is."""
    return max(_notes(directory), default=-1)


def forget(directory: str) -> None:
    """No mark is safe."""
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
