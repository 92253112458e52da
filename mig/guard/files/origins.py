"""Relate the files in a guard's tree to those at home, whatever names the job has given them since the takeover."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator

from mig.checkpoints.files.marks import BLANK, LISTED
from mig.guard.files.store import Replica
from mig.guard.files.table import Key
from mig.kernel import libc

_NEW_DEVICE = 1 << 48
"""Marks a device that the checkpoint does not know, and that has got the number of one that it knows."""


def home_keys(tree: str) -> dict[Key, Key]:
    """Map the key of each file that was laid out in ``tree`` to its key at home: in a checkpoint's tree, the one that the job knows."""
    store, device = Replica(os.path.dirname(tree)), os.stat(tree).st_dev
    keys = (store.table.first_keys.get(entry.key, entry.key) for entry in store.table.entries)
    return {(device, inode): key for key, inode in zip(keys, store.laid().inodes, strict=True)}


class Origins:
    """A snapshot of what has come from home into ``tree``.  Needs root."""

    def __init__(self, tree: str) -> None:
        self._tree = tree
        self._size = self._listed_size()
        table, self._laid = Replica(os.path.dirname(tree)).given()
        self.paths = dict(zip(self._laid.inodes, table.paths(), strict=True))
        """A path at home for each inode of the tree."""
        self._inodes = {(e.key, e.mode, e.size, e.mtime): inode for e, inode in zip(table.entries, self._laid.inodes, strict=True)}
        self._directories = {inode: e.key for e, inode in zip(table.entries, self._laid.inodes, strict=True) if stat.S_ISDIR(e.mode)}
        self._mount_points = table.mount_points()

    def mount_point(self, path: bytes) -> bytes:
        """Return the root of home's file system that contains ``path``; b"" for that of /."""
        while path and path not in self._mount_points:
            path = path.rpartition(b"/")[0]
        return path

    def keys_of(self, fetched: str) -> dict[Key, Key]:
        """Return :func:`home_keys` of a later fetch, with the device numbers of the checkpoint: home's boot may have changed them."""
        table, devices = Replica(os.path.dirname(fetched)).table, dict[int, int]()
        known = {self.paths[inode]: key for inode, key in self._directories.items()}
        for e, path in zip(table.entries, table.paths(), strict=True):
            if (key := known.get(path)) and key[1] == e.key[1]:
                devices.setdefault(e.key[0], key[0])
        taken = set(devices.values())
        return {its: (devices.get(dev, dev | _NEW_DEVICE * (dev in taken)), ino) for its, (dev, ino) in home_keys(fetched).items()}

    def filled_alias(self, inode: int) -> bytes | None:
        """Return another path at home of the blank directory ``inode``, under which the job may have changed its entries; or None."""
        key = self._directories.get(inode, (0, 0))  # as in the records of an older version
        others = (other for other, its in self._directories.items() if its == key != (0, 0) and other != inode)
        return next((self.paths[other] or b"/" for other in others if not self._is_blank(other)), None)

    def _is_blank(self, inode: int) -> bool:
        path = os.fsencode(self._tree) + self.paths[inode]
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # the job has renamed it
            return os.lstat(path).st_ino == inode and BLANK in os.listxattr(path, follow_symlinks=False)
        return False

    @property
    def is_stale(self) -> bool:
        """Whether a directory has been filled since the snapshot."""
        return self._size != self._listed_size()

    def _listed_size(self) -> int:
        with contextlib.suppress(FileNotFoundError):
            return os.stat(os.path.join(os.path.dirname(self._tree), LISTED)).st_size
        return 0

    def link(self, key: Key, st: os.stat_result, directory: int, name: str) -> bool:
        """If the tree has home's file ``key``, whose attributes there are ``st``, give it a further name and return True."""
        if (inode := self._inodes.get((key, st.st_mode, st.st_size, st.st_mtime_ns))) is None:
            return False
        for path in self._candidates(inode):
            with contextlib.suppress(FileNotFoundError, NotADirectoryError), contextlib.ExitStack() as held:  # the job runs
                held.callback(os.close, fd := os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
                is_same = os.stat(fd).st_ino == inode and not self._laid.is_reused(inode, libc.birth_time(path))
                if is_same and os.readlink(f"/proc/self/fd/{fd}").startswith(f"{self._tree}/"):  # not through a symbolic link of the job's
                    with contextlib.suppress(FileExistsError):  # of an earlier try
                        os.link(f"/proc/self/fd/{fd}", name, dst_dir_fd=directory)
                    return True
        return False

    def _candidates(self, inode: int) -> Iterator[str]:
        yield self._tree + os.fsdecode(self.paths[inode])
        yield from (f"{directory}/{name}" for directory, _, names in os.walk(self._tree) for name in names)
