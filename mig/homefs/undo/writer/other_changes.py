"""Detect what other processes have done to a file since the guest's last change, before its next one masks that."""

from __future__ import annotations

import os
import stat

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.writer.touched import File


def of_contents(file: File, fd: int) -> int:
    """Return the bits of :attr:`r.Seen.others` that the size and timestamps of the file ``fd`` call for."""
    if file.others & r.CHANGED or file.contents.remote:
        return 0
    st, left = os.stat(fd), r.Seen(0, file.times[1], file.links, shared=file.seen[r.SHARED_AT])
    if stat.S_ISREG(st.st_mode) and st.st_size != file.contents.size:
        return r.CHANGED
    if not left.is_changed(st.st_ctime_ns, st.st_mtime_ns, st.st_nlink):
        return 0
    return r.CHANGED if stat.S_ISDIR(st.st_mode) else r.TOUCHED * left.may_be_written(st.st_mtime_ns)


def of_attributes(file: File, fd: int) -> int:
    """Return the bits of :attr:`r.Seen.others` that the mode, owner and extended attributes of the file ``fd`` call for."""
    if file.others & r.ATTRIBUTES or not file.attributes[0]:
        return 0
    st = os.stat(fd)
    is_same = (st.st_mode, st.st_uid, st.st_gid) == file.attributes and file.contents.xattrs in (0, r.xattr_digest(files.xattrs(fd)))
    return 0 if is_same else r.ATTRIBUTES
