"""Directories that the guest made after a mark, and that an undo has left in place because others use them.

The restarted guest will make them again.  mkdir(2) must succeed as it did the first time: programs fail on EEXIST, or take it for a lock
that somebody else holds.  The host's kernel answers EEXIST by itself if it can look the name up, so such a directory is hidden from the
guest until its mkdir, which then takes it over.  A guest that goes another way this time sees it once the lost time has long passed.

The same holds for an empty file.  It may be a lock file, and a new one would not exclude those who have locked the old one.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections.abc import Iterable
from pathlib import Path

import msgpack

from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback import rights
from mig.kernel import procfs, syscalls
from mig.kernel.fullio import write_all
from mig.os_errors import suppress_unless_shortage

SLOWER, MARGIN_S = 4, 60.0
"""A retained directory stays hidden for ``SLOWER`` times the guest's lost run time, plus ``MARGIN_S`` seconds."""


def note(directory: str, path: bytes, inode: int, lost_s: float) -> None:
    """Record in the undo log's ``directory`` that ``path`` is retained and hidden; with ``inode`` 0, that it is no longer hidden."""
    with syscalls.as_root():
        fd = os.open(f"{directory}/stayed", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    try:
        size = os.fstat(fd).st_size
        try:
            write_all(fd, msgpack.packb((path, inode, lost_s)))
        except OSError:
            os.ftruncate(fd, size)  # a torn record would garble those that follow
            raise
        os.fsync(fd)
    finally:
        os.close(fd)


def forget(directory: str) -> None:
    """Remove the list of retained directories, once no marks are left."""
    Path(directory, "stayed").unlink(missing_ok=True)


def in_use(paths: Iterable[bytes]) -> set[bytes]:
    """Return those of ``paths`` that another process has open or as its working directory.  Needs root.

    This includes a directory that another guest has looked up, because its file server holds that open.
    """
    wanted, found = set(paths), set[bytes]()
    for pid in filter(str.isdigit, os.listdir("/proc") if wanted else ()):
        if int(pid) != os.getpid():
            tid = procfs.live_thread(int(pid))
            with suppress_unless_shortage():  # it has ended
                for link in ("cwd", *(f"fd/{fd}" for fd in os.listdir(f"/proc/{tid}/fd"))):
                    with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                        path = os.fsencode(procfs.readlink(its := f"/proc/{tid}/{link}"))
                        if path in wanted and (os.lstat(its).st_mode & 0o600 or not os.path.isfile(its)):  # O_PATH gives mode 0
                            found.add(path)
    return found


class RetainedDirs:
    """The retained directories of the log in ``directory`` ("" for none) that are hidden from the guest.  Raises ``OSError``."""

    def __init__(self, directory: str = "", user: rights.User = rights.ROOT) -> None:
        self._directory, self._since = directory, 0.0
        self.names: dict[Key, dict[bytes, tuple[bytes, int, float]]] = {}
        """The path, inode and lost seconds of each hidden directory, by parent and name."""
        records = msgpack.Unpacker(use_list=False, max_buffer_size=0)
        with contextlib.suppress(FileNotFoundError):
            records.feed(Path(directory, "stayed").read_bytes() if directory else b"")
        noted = {record[0]: record for record in records if isinstance(record, tuple)}
        with rights.acting_as(user):
            for path, inode, lost_s in noted.values():
                with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError):
                    above = rights.reading(lambda path=path: os.stat(os.path.dirname(path)))  # type: ignore[misc]
                    if inode:
                        self.names.setdefault((above.st_dev, above.st_ino), {})[os.path.basename(path)] = path, inode, lost_s

    def within(self, parent: Key, fd: int) -> list[bytes]:
        """Return the names that are still hidden in the directory ``parent``, which is open as ``fd``."""
        self._since = self._since or time.monotonic()
        for name, (_, inode, lost_s) in list(self.names.get(parent, {}).items()):
            try:
                st = os.stat(name, dir_fd=fd, follow_symlinks=False)
                is_there = st.st_ino == inode and (stat.S_ISDIR(st.st_mode) or not st.st_size)
            except FileNotFoundError:
                is_there = False
            except PermissionError:  # the request finds that out by itself
                is_there = True
            if not is_there or time.monotonic() - self._since > SLOWER * lost_s + MARGIN_S:
                self.reveal(parent, name)
        return list(self.names.get(parent, ()))

    def reveal(self, parent: Key, name: bytes) -> None:
        """Stop hiding the directory ``name`` in ``parent``."""
        if entry := self.names.get(parent, {}).pop(name, None):
            note(self._directory, entry[0], 0, 0.0)
