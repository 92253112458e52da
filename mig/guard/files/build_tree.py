"""Build from the guard's replica the directory tree in which a job resumes after a takeover.

A file whose contents were not replicated becomes a *blank*: it has the right size, times, mode and owner, and a marker.  So does a
directory whose entries are unknown.  Only a file server that knows the marker (:mod:`mig.guard.files.partial`) may serve the tree.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Callable
from pathlib import Path

from mig.checkpoints.files.marks import BLANK, MADE, shown_as
from mig.errors import MigError
from mig.guard.files import attributes
from mig.guard.files.table import Entry, Key, Table


def build(table: Table, contents: Callable[[Key], str], tree: Path) -> None:
    """Recreate the tree of ``table`` at ``tree``, hard-linking each file from the path that ``contents`` returns.  Raises
    :class:`MigError`.
    """
    shutil.rmtree(tree, ignore_errors=True)
    paths = [os.fsencode(tree) + path for path in table.paths()]
    first = dict[Key, bytes]()
    try:
        for entry, path in zip(table.entries, paths, strict=True):
            if stat.S_ISDIR(entry.mode):
                os.mkdir(path, 0o700)
            elif entry.key in first:
                os.link(first[entry.key], path, follow_symlinks=False)
            else:
                first[entry.key] = path
                _make(entry, path, contents)
                _set_attributes(entry, path)
        for entry, path in reversed(list(zip(table.entries, paths, strict=True))):
            if stat.S_ISDIR(entry.mode):
                _set_attributes(entry, path)  # its times change with the names in it
    except OSError as e:
        raise MigError(f"the job's files cannot be laid out in {tree}: {e}") from e


def _make(entry: Entry, path: bytes, contents: Callable[[Key], str]) -> None:
    if stat.S_ISLNK(entry.mode):
        os.symlink(entry.target, path)
    elif not stat.S_ISREG(entry.mode):
        os.mknod(path, shown_as(entry.mode))
    elif entry.known and entry.size:
        os.link(contents(entry.key), path)
    else:
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        os.truncate(path, entry.size)


def _set_attributes(entry: Entry, path: bytes) -> None:
    os.chown(path, entry.uid, entry.gid, follow_symlinks=False)
    if not stat.S_ISLNK(entry.mode):
        os.chmod(path, entry.mode & 0o7777)  # chown may have cleared bits
        for name, value in entry.xattrs.items():
            if attributes.is_portable(name):
                os.setxattr(path, name, value)
        if not entry.known and (stat.S_ISREG(entry.mode) or stat.S_ISDIR(entry.mode)):
            os.setxattr(path, BLANK, MADE.pack(entry.size, entry.mode, entry.mtime))
    os.utime(path, ns=(entry.atime, entry.mtime), follow_symlinks=False)
