"""Detect that a job looks for a file in /tmp that a boot has removed and that its checkpoint has no copy of.

A manifest lists the names of such files. After a boot, the file server gets those that are missing, and reports a job that looks one up or
lists its directory: the job would take the file for one that never existed.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Iterable, Iterator

from mig.checkpoints.files import own_files
from mig.checkpoints.files.entry import LISTING, Entry
from mig.homefs.undo.rollback.volatile_dirs import VOLATILE
from mig.kernel import pidfd

MOST_NAMES = 10_000
_SYSTEM = (b".X", b".ICE-unix", b".font-unix", b"systemd-private-")


def listings(directories: Iterable[bytes], covered: Container[bytes], uid: int) -> Iterator[Entry]:
    """Yield an entry for each of the temporary ``directories``, and for /tmp and its like, with the names that are not ``covered``.

    Its ``target`` has ``INODE/NAME`` for each, separated by NUL; an empty name stands for the whole directory. Its ``digest`` is the boot's
    ID.
    """
    room = MOST_NAMES
    for directory in sorted({*(d.rstrip(b"/") for d in VOLATILE), b"/run/user/%d" % uid, *directories}):
        names = []
        for _, f in uncovered(directory, covered):
            names.append(b"%d/%s" % (f.inode(), f.name))
            if len(names) > room:
                names = [b"0/"]
                break
        room -= len(names)
        if names:
            yield _listing(directory, names, pidfd.boot_id().encode())


def uncovered(directory: bytes, covered: Container[bytes]) -> Iterator[tuple[bytes, os.DirEntry[bytes]]]:
    """Yield the path and entry of each name in ``directory`` that a job might miss, and that is not ``covered``."""
    for path, f in own_files.scandir(directory):
        if path not in covered and not f.name.startswith(_SYSTEM) and (f.is_symlink() or f.is_file() or f.is_dir()):
            yield path, f


def _listing(directory: bytes, names: list[bytes], boot: bytes) -> Entry:
    return Entry(directory + b"/", 0, 0, 0, 0, 0, 0, 0, LISTING, boot, target=b"\0".join(names))


def listed_names(listing: Entry) -> Iterator[tuple[bytes, int]]:
    """Yield the path and inode number of each name in ``listing``."""
    for inode, _, name in (item.partition(b"/") for item in listing.target.split(b"\0")):
        yield listing.path + name, int(inode)


def missing(manifest: Iterable[Entry]) -> list[bytes]:
    """Return the paths in the manifest's listings that a boot has removed, or that another file has taken since."""
    boot, out = pidfd.boot_id().encode(), []
    for e in manifest:
        for path, inode in listed_names(e) if e.use == LISTING and e.digest != boot else ():
            try:
                is_same = os.lstat(path).st_ino == inode
            except OSError:
                is_same = False
            out += [] if is_same else [path.rstrip(b"/")]
    return out


class RemovedFiles:
    """The files that a boot has removed. ``report`` is called with a message when the job first looks for one."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self.paths: set[bytes] = set()

    def entries(self) -> list[Entry]:
        """Return the listing that passes these paths on to the next checkpoint."""
        return [_listing(b"", [b"0/" + path.lstrip(b"/") for path in sorted(self.paths)], b"")] if self.paths else []

    def looked_up(self, path: bytes) -> None:
        """Handle the job's lookup of ``path``."""
        if self._is_below(path) and not os.path.lexists(path):
            self._tell(f"it looked for {os.fsdecode(path)}, which home's boot has removed")

    def listed(self, directory: bytes) -> None:
        """Handle the job's listing of ``directory``."""
        lacks = (path for path in self.paths if os.path.dirname(path) == directory and not os.path.lexists(path))
        if path := directory if self._is_below(directory) else min(lacks, default=b""):
            self._tell(f"it listed {os.fsdecode(directory)}, where home's boot has removed {os.fsdecode(path)}")

    def _is_below(self, path: bytes) -> bool:
        while path and path not in self.paths:
            path = path.rpartition(b"/")[0]
        return bool(path)

    def _tell(self, text: str) -> None:
        self.paths = set()  # one report is enough
        self._report(f"{text}; its checkpoint has no copy, so keep a job's inputs outside of /tmp")
