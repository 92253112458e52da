"""File operations that the undo log's writer and the rollback share."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import stat
from collections.abc import Iterator

from mig.homefs import nfs
from mig.homefs.undo import aliases
from mig.homefs.undo import records as r
from mig.homefs.undo.rollback import rights
from mig.kernel import handles, syscalls
from mig.kernel.fullio import pread_all, pwrite_all
from mig.os_errors import shortage, suppress_unless_shortage

_PUNCH = 0x3
"""The fallocate(2) mode FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE."""


def xattrs(fd: int) -> dict[bytes, bytes]:
    """Return all extended attributes of a file, including ACLs.  ``fd`` may be O_PATH."""
    path = f"/proc/self/fd/{fd}"
    try:
        names = os.listxattr(path)
    except OSError as e:
        if e.errno in (errno.EOPNOTSUPP, errno.EPERM):  # EPERM: a symbolic link
            return {}
        raise
    return {os.fsencode(name): rights.reading(functools.partial(os.getxattr, path, name)) for name in names}


def reopen(fd: int) -> int:
    """Open the regular file ``fd`` again for reading, as root if necessary."""
    return rights.reading(lambda: os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC))


@contextlib.contextmanager
def readable(fd: int) -> Iterator[int]:
    """Provide a readable descriptor for the file ``fd``, reopening it if necessary."""
    try:
        os.pread(fd, 0, 0)
    except OSError as e:
        if e.errno != errno.EBADF:
            raise
    else:
        yield fd
        return
    mine = reopen(fd)
    try:
        yield mine
    finally:
        os.close(mine)


def hole(fd: int, start: int, end: int) -> int:
    """Return the length of the hole at ``start``, up to ``end``; 0 if there is data."""
    try:
        return min(os.lseek(fd, start, os.SEEK_DATA), end) - start
    except OSError as e:
        if e.errno == errno.ENXIO:  # up to the end of the file
            return end - start
        return 0  # this file system cannot tell


def keep(fd: int, path: str) -> bool:
    """Preserve the file ``fd`` (O_PATH) at ``path`` in the log, as a hard link or else a copy.  Returns whether it is a link."""
    try:
        return link(fd, path)
    except OSError as e:
        if e.errno not in (errno.EXDEV, errno.EPERM, errno.EMLINK):
            raise
    with contextlib.ExitStack() as held:
        if stat.S_ISREG(os.stat(fd).st_mode):
            with rights.permitted((fd, os.R_OK)):  # the copy may come back as the user's own
                held.callback(os.close, fd := os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC))
        with syscalls.as_root():
            copy(fd, None, os.fsencode(path))
            if os.stat(fd).st_nlink > 1:
                with contextlib.suppress(OSError):  # this file system has no handles; the rollback reports it if it needs one
                    os.symlink(handles.of(fd).hex(), f"{path}.handle")
    return False


def open_kept(kept: str, key: r.Key, near: bytes) -> int:
    """Open with O_PATH what :func:`keep` has preserved at ``kept``; instead of a copy the file ``key`` itself, if it still has a name.

    ``near`` is an absolute path on the file's mount, which need not exist.
    """
    with syscalls.as_root():
        try:
            with by_handle(bytes.fromhex(os.readlink(f"{kept}.handle")), near) as fd:
                if fd >= 0 and ((st := os.stat(fd)).st_dev, st.st_ino) == key:
                    return os.dup(fd)
        except (OSError, ValueError) as e:  # there is no handle, or it is torn
            if shortage(e):
                raise
        return os.open(kept, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)


@contextlib.contextmanager
def by_handle(handle: bytes, near: bytes) -> Iterator[int]:
    """Provide an O_PATH descriptor of a file that still has a name, or else -1.  ``near`` is as in :func:`open_kept`.

    Needs root.  Raises ``OSError`` for a shortage.
    """
    with contextlib.ExitStack() as held:
        while near != os.path.dirname(near) and not os.path.isdir(near):
            near = os.path.dirname(near)
        fd = -1
        try:
            held.callback(os.close, mount := os.open(near, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
            held.callback(os.close, fd := handles.opened(handle, mount))
        except OSError as e:  # the handle is stale
            if shortage(e):
                raise
        yield fd if fd >= 0 and os.stat(fd).st_nlink else -1


def link(fd: int, path: str) -> bool:
    """Preserve the open file ``fd``, which still has another name, as a hard link at ``path``."""
    with syscalls.as_root():
        _link(fd, fd, os.fsencode(path))
    return True


def find_name(key: r.Key, likely: bytes, directory: bytes) -> bytes | None:
    """Return the canonical path of the file ``key``, if it is at ``likely`` or in ``directory``."""

    def candidates() -> Iterator[bytes]:
        yield likely
        with suppress_unless_shortage():  # it is gone too, or unreadable
            yield from (os.path.join(directory, name) for name in os.listdir(directory))

    for path in candidates():
        with contextlib.suppress(OSError):
            if ((st := os.lstat(path)).st_dev, st.st_ino) == key and not nfs.SILLY.search(path):
                return os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    return None


def _link(fd: int, directory: int, name: bytes) -> None:
    os.link(f"/proc/self/fd/{fd}", name, dst_dir_fd=directory, follow_symlinks=True)  # without a descriptor Python would not follow


def copy(source: int, directory: int | None, name: bytes) -> None:
    """Copy a file's contents, symlink target or special file, without attributes.  ``source`` must be readable if it is a regular file."""
    st = os.stat(source)
    if stat.S_ISLNK(st.st_mode):
        os.symlink(os.readlink(b"", dir_fd=source), name, dir_fd=directory)
    elif not stat.S_ISREG(st.st_mode):
        os.mknod(name, stat.S_IFMT(st.st_mode) | 0o600, st.st_rdev, dir_fd=directory)
    else:
        made = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=directory)
        with open(made, "wb", buffering=0) as to:
            at = 0
            while (at := at + hole(source, at, st.st_size)) < st.st_size and (data := pread_all(source, 1 << 20, at)):
                pwrite_all(made, data, at)
                at += len(data)
            to.truncate(st.st_size)
            os.fsync(made)


def give_name(fd: int, directory: int, name: bytes) -> None:
    """Link the file ``fd`` (O_PATH) back under a name that the guest has removed.

    fs.protected_hardlinks forbids that for most files of other users.  But a user who may remove a name could also rename the file away
    and back, with the same result; so root makes the link if the user may write to the directory.
    """
    aliases.on_one_mount(functools.partial(_give_name, name), fd, directory)


def _give_name(name: bytes, fd: int, directory: int) -> None:
    with rights.permitted((directory, os.W_OK | os.X_OK)):
        try:
            _link(fd, directory, name)
            return
        except PermissionError as e:
            if e.errno != errno.EPERM or rights.owns(fd) or (os.stat(directory).st_mode & stat.S_ISVTX and not rights.owns(directory)):
                raise
    with syscalls.as_root():
        _link(fd, directory, name)


def bring_back(kept: str, key: r.Key, directory: int, name: bytes) -> None:
    """Restore the file ``key``, which :func:`keep` preserved at ``kept``, as ``name`` in ``directory``."""
    with contextlib.ExitStack() as held:
        held.callback(os.close, fd := open_kept(kept, key, b"/proc/self/fd/%d" % directory))
        st = os.stat(fd)
        if (st.st_dev, st.st_ino) == key or st.st_uid or rights.owns(fd):  # else it is a copy, and root's
            try:
                return give_name(fd, directory, name)
            except OSError as e:
                if e.errno not in (errno.EXDEV, errno.EPERM, errno.EMLINK):
                    raise
        if stat.S_ISREG(st.st_mode):
            with syscalls.as_root():
                held.callback(os.close, fd := os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC))
        with rights.permitted((directory, os.W_OK | os.X_OK)):
            copy(fd, directory, name)


def old_bytes(piece: r.Old, start: int, end: int, data: int) -> bytes:
    """Return the old contents from ``start`` to ``end`` within ``piece``.  ``data`` is the data file of its generation."""
    if piece.position == r.HOLE:
        return bytes(end - start)
    if piece.position == r.INLINE:
        return piece.text[start - piece.offset : end - piece.offset]
    if len(old := pread_all(data, end - start, piece.position + start - piece.offset)) < end - start:
        raise OSError(errno.EIO, "old contents are missing in the undo log")
    return old


def has_contents(fd: int, size: int, old: list[r.Old], data: int) -> bool:
    """Return whether the file already has the old size and contents, so that :func:`write_back` would change nothing."""
    if os.stat(fd).st_size != size:
        return False
    with readable(fd) as file:
        parts = ((p, at, min(at + (1 << 20), p.offset + p.size)) for p in old for at in range(p.offset, p.offset + p.size, 1 << 20))
        return all(pread_all(file, end - start, start) == old_bytes(piece, start, end, data) for piece, start, end in parts)


def writable(fd: int, *, granted: bool) -> int:
    """Open the file ``fd`` for writing.  ``granted``: use root if necessary, because the guest had inherited a writable descriptor (a
    service's log).
    """
    try:
        with rights.permitted((fd, os.W_OK)):
            return os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_CLOEXEC)
    except PermissionError:
        if not granted:
            raise
    with syscalls.as_root():
        return os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_CLOEXEC)


def write_back(fd: int, size: int, old: list[r.Old], data: int, *, granted: bool = False) -> int:
    """Restore the old size and contents of the file ``fd`` (O_PATH) from ``data``.  Returns the number of bytes written."""
    try:
        file = writable(fd, granted=granted)
    except PermissionError:
        if has_contents(fd, size, old, data):  # logs of version 0.1 have what was refused, too
            return 0
        raise
    done = 0
    try:
        os.ftruncate(file, size)
        for piece in old:
            if piece.position == r.HOLE:
                _punch(file, piece.offset, piece.size)
            else:
                pwrite_all(file, old_bytes(piece, piece.offset, piece.offset + piece.size, data), piece.offset)
                done += piece.size
    finally:
        os.close(file)  # NFS writes back now, and reports errors
    return done


def _punch(fd: int, offset: int, size: int) -> None:
    try:
        syscalls.fallocate(fd, _PUNCH, offset, size)
    except OSError as e:
        if e.errno != errno.EOPNOTSUPP:
            raise
        for at in range(offset, offset + size, 1 << 20):
            pwrite_all(fd, bytes(min(1 << 20, offset + size - at)), at)


def set_attributes(fd: int, found: r.Found, *, times: bool) -> None:
    """Restore the attributes in ``found`` to the file ``fd`` (O_PATH), skipping those that the thread, and hence the guest, may not set."""
    path, st = f"/proc/self/fd/{fd}", os.stat(fd)
    if (st.st_uid, st.st_gid) != (found.uid, found.gid):
        for uid in (found.uid, -1):
            with contextlib.suppress(PermissionError):
                os.chown(path, uid, found.gid)
                break
    if not stat.S_ISLNK(found.mode):
        st, now = os.stat(fd), xattrs(fd)
        for name in now.keys() | found.xattrs.keys():
            if now.get(name) != (value := found.xattrs.get(name)):
                with contextlib.suppress(PermissionError), rights.permitted((fd, os.W_OK)):
                    os.removexattr(path, name) if value is None else os.setxattr(path, name, value)
        others = stat.S_ISUID * (st.st_uid != found.uid) | stat.S_ISGID * (st.st_gid != found.gid)
        if rights.owns(fd) and stat.S_IMODE(os.stat(fd).st_mode) != (mode := stat.S_IMODE(found.mode) & ~others):
            os.chmod(path, mode)
    if times:
        with contextlib.suppress(PermissionError):
            os.utime(path, ns=(os.stat(path).st_atime_ns, found.mtime))  # some FUSE daemons ignore a call that omits one


def sync(path: str) -> None:
    """Flush a file or directory to disk with fsync(2)."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def write_atomically(path: str | os.PathLike[str], data: bytes) -> None:
    """Replace the file ``path`` on disk.  A power failure leaves the old or the new contents.  Raises ``OSError``."""
    with open(fresh := f"{os.fspath(path)}.tmp", "wb") as f:
        f.write(data)
        f.flush()
        os.fsync(f.fileno())
    os.replace(fresh, path)
    sync(os.path.dirname(path))
