"""The record of one file in a manifest, and the check whether a file still has the recorded contents."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterator

import xxhash

from mig.kernel import openers
from mig.kernel.fullio import pread_all
from mig.kernel.timestamps import settle_ns
from mig.model import Mapped
from mig.records import record

READ, WRITTEN, APPENDED, USED = 1, 2, 4, 8
"""Bits of :attr:`Entry.use`: the file is open for reading; for writing at an offset; for appending; it is in /tmp and the job has used
it.  No bit is set for a file that only lies beside such files.
"""
LISTING = 16
"""The ``use`` of an entry that stands for the other names in a directory (:mod:`mig.checkpoints.files.removed`)."""
OFFSETS = 32
"""The ``use`` of an entry for the offsets of the names in an open directory (:mod:`mig.checkpoints.files.dir_offsets`)."""
MOUNT = 64
"""The ``use`` of an entry for the root of a mount (:mod:`mig.checkpoints.files.mount_points`)."""
SMALL = 4 << 20
"""Bytes up to which every file is hashed at once.  A larger one has only samples until it is copied, or hashed in the background."""
_CHUNK, _SAMPLE = 1 << 20, 64 << 10


@record()
class Entry(Mapped):
    """A file, directory or symbolic link; times are nanoseconds."""

    path: bytes
    mode: int
    uid: int
    dev: int
    ino: int
    size: int
    mtime: int
    ctime: int  # 0: too recent to tell a later change by it
    use: int = 0
    digest: bytes = b""  # empty: the user may not read it
    whole: bool = False  # the digest is of all contents, not of samples
    target: bytes = b""
    gid: int = -1  # this and xattrs only for temporary files, and not from older versions
    xattrs: bytes = b""  # a msgpack map, with the ACLs; empty: there are none
    shown: int = 0  # the inode number by which the job knows the file; 0: ino
    links: int = 0  # st_nlink; 0 from older versions
    handle: bytes = b""  # the file handle of a temporary file with several names, if its file system has handles
    is_guess: bool = False  # it counts as USED only because its user changed it while the job ran untracked

    @classmethod
    def of(cls, path: bytes, st: os.stat_result, use: int = 0) -> Entry:
        """Return an entry with the attributes ``st`` and no digest."""
        ctime = st.st_ctime_ns if abs(time.time_ns() - st.st_ctime_ns) > settle_ns(st.st_ctime_ns) else 0
        return cls(path, st.st_mode, st.st_uid, st.st_dev, st.st_ino, st.st_size, st.st_mtime_ns, ctime, use, links=st.st_nlink)

    @classmethod
    def settled(cls, path: bytes, fd: int, use: int = 0) -> Entry:
        """Return an entry for the file ``fd``.  If it is large and has just changed, first wait until its ctime can tell a later change."""
        st = os.fstat(fd)
        if st.st_size > SMALL and 0 <= (age := time.time_ns() - st.st_ctime_ns) <= (needed := settle_ns(st.st_ctime_ns)):
            time.sleep((needed - age) / 1e9 + 1e-3)
            st = os.fstat(fd)
        return cls.of(path, st, use)

    def is_certain(self, fd: int) -> bool:
        """Whether a match with the file ``fd`` proves that all its contents are the same, rather than only samples."""
        st = os.stat(fd)
        is_untouched = (st.st_ino, st.st_size, st.st_mtime_ns, st.st_ctime_ns) == self.version[1:]
        return self.whole or is_untouched or not stat.S_ISREG(self.mode) or not self.digest

    def resembles(self, st: os.stat_result) -> bool:
        """Whether ``st`` has the recorded type and, for a regular file, size and mtime."""
        is_as_old = not stat.S_ISREG(self.mode) or (st.st_size, st.st_mtime_ns) == (self.size, self.mtime)
        return is_as_old and stat.S_IFMT(st.st_mode) == stat.S_IFMT(self.mode)

    def is_sampled(self, fd: int) -> bool:
        """Whether only samples could show a write to the file ``fd`` through a mapping, which changes no timestamp on a tmpfs."""
        return bool(self.digest) and not self.whole and not _has_timestamps(fd)

    @property
    def name(self) -> str:
        """The path, for a message."""
        return self.path.decode(errors="replace")

    @property
    def version(self) -> tuple[int, ...]:
        """A tuple that changes whenever the contents do, unless ``ctime`` is 0."""
        return self.dev, self.ino, self.size, self.mtime, self.ctime

    def matches(self, fd: int, *, may_grow: bool = False) -> bool:
        """Whether the file of this O_PATH descriptor has the recorded contents; ``may_grow``: or begins with them."""
        st = os.stat(fd)
        if stat.S_IFMT(st.st_mode) != stat.S_IFMT(self.mode):
            return False
        if stat.S_ISLNK(self.mode):
            return os.readlink(b"", dir_fd=fd) == self.target
        if not stat.S_ISREG(self.mode):
            return True
        is_untouched = (st.st_dev, st.st_ino, st.st_size, st.st_mtime_ns, st.st_ctime_ns) == self.version
        if is_untouched and (not self.digest or _has_timestamps(fd)):
            return True
        grown = may_grow and st.st_size > self.size
        as_old = (st.st_size, st.st_mtime_ns) == (self.size, self.mtime)
        if st.st_size != self.size and not grown:
            return False
        try:
            with open(f"/proc/self/fd/{fd}", "rb", buffering=0) as f:
                now = digest(f.fileno(), self.size, whole=self.whole)
        except PermissionError:
            return as_old
        return now == self.digest and (self.whole or grown or as_old) if self.digest else as_old


def _has_timestamps(path_fd: int) -> bool:
    """Whether the file's timestamps show a write through a mapping.  True if it cannot be read: nothing else would show one."""
    try:
        with open(f"/proc/self/fd/{path_fd}", "rb", buffering=0) as f:
            return openers.has_timestamps(f.fileno())
    except PermissionError:
        return True


def chunks(fd: int, size: int) -> Iterator[bytes]:
    """Yield the first ``size`` bytes of a file in chunks, or fewer if it is shorter."""
    return (pread_all(fd, min(_CHUNK, size - at), at) for at in range(0, size, _CHUNK))


def digest(fd: int, size: int, *, whole: bool) -> bytes:
    """Hash the first ``size`` bytes of a file: all of them with ``whole``, else samples from the start, middle and end."""
    samples = (pread_all(fd, min(_SAMPLE, size), max(0, at)) for at in (0, (size - _SAMPLE) // 2, size - _SAMPLE))
    h = xxhash.xxh3_128()
    for data in chunks(fd, size) if whole else samples:
        h.update(data)
    return h.digest()
