"""A tree of files as something that can be compared."""

from __future__ import annotations

import os
import stat
from pathlib import Path

Picture = dict[bytes, tuple[object, ...]]


def picture(top: str | bytes) -> Picture:
    """All but ctime, atime and inode numbers, by path; names of one file tell of each other."""
    found: dict[bytes, os.stat_result] = {b"": os.lstat(top)}
    for directory, directories, files in os.walk(os.fsencode(top)):
        for name in directories + files:
            path = os.path.join(directory, name)
            found[os.path.relpath(path, os.fsencode(top))] = os.lstat(path)
    first: dict[tuple[int, int], bytes] = {}
    for path in sorted(found):
        first.setdefault((found[path].st_dev, found[path].st_ino), path)
    return {path: _of(os.path.join(os.fsencode(top), path), st, first[st.st_dev, st.st_ino]) for path, st in found.items()}


def _of(path: bytes, st: os.stat_result, same_as: bytes) -> tuple[object, ...]:
    content: object = None
    if stat.S_ISREG(st.st_mode):
        content = Path(os.fsdecode(path)).read_bytes()
    elif stat.S_ISLNK(st.st_mode):
        content = os.readlink(path)
    names = os.listxattr(path, follow_symlinks=False)
    xattrs = {name: os.getxattr(path, name, follow_symlinks=False) for name in names}
    return st.st_mode, st.st_uid, st.st_gid, st.st_mtime_ns, st.st_rdev, st.st_nlink, xattrs, same_as, content
