"""Restore a job's files in /tmp and similar directories after a boot has removed them, with the credentials of the job's user."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from collections import Counter
from collections.abc import Container, Sequence

import msgpack

from mig.checkpoints.files import own_files
from mig.checkpoints.files.copies import Copies
from mig.checkpoints.files.entry import APPENDED, LISTING, USED, WRITTEN, Entry, chunks
from mig.homefs.undo.files import by_handle
from mig.homefs.undo.rollback.rights import User, acting_as, located, owns, permitted
from mig.homefs.undo.rollback.volatile_dirs import is_volatile
from mig.kernel import openers
from mig.kernel.fullio import write_all
from mig.os_errors import shortage


def packed_xattrs(fd: int) -> bytes:
    """Return :attr:`Entry.xattrs` for a file: the extended attributes that an owner can set.  Raises ``OSError`` for a shortage."""
    try:
        if not (names := [n for n in os.listxattr(f"/proc/self/fd/{fd}") if n.startswith(("user.", "system.posix_acl_"))]):
            return b""
        with permitted((fd, os.R_OK)):
            return bytes(msgpack.packb({os.fsencode(name): os.getxattr(f"/proc/self/fd/{fd}", name) for name in names}))
    except OSError as e:  # it is gone or another's, or the file system has none
        if shortage(e):
            raise
        return b""


def restore(manifest: Sequence[Entry], copies: Copies, user: User) -> list[str]:
    """Recreate the missing temporary files of ``manifest``, and return a message for each that cannot be restored.

    Raises ``OSError`` for a shortage such as a full disk.
    """
    problems: list[str] = []
    made: dict[tuple[int, int], Entry] = {}
    barred: tuple[bytes, ...] = ()
    entries = [e for e in manifest if is_volatile(e.path) and e.use != LISTING]
    # directories first, then the names that the undo has restored, which their hard links need
    for e in sorted(entries, key=lambda e: (not stat.S_ISDIR(e.mode), not stat.S_ISDIR(e.mode) and not os.path.lexists(e.path), e.path)):
        if e.path.startswith(barred) or (stat.S_ISREG(e.mode) and e.use and not e.use & USED):  # the latter had no name any more
            continue
        try:
            why = _restore(e, copies, user, made)
        except OSError as error:
            if shortage(error):
                raise
            why = f"the boot has removed it, and it cannot be created again: {error.strerror}"
        if why:
            problems.append(f"{e.name}: {why}")
            barred += (e.path + b"/",)
    with acting_as(user):
        for e in reversed(made.values()):
            if stat.S_ISDIR(e.mode):
                with located(e.path) as fd:
                    _set_group_and_xattrs(e, path := b"/proc/self/fd/%d" % fd)  # last, so that its restored files inherit no default ACL
                    os.chmod(path, stat.S_IMODE(e.mode))
                    os.utime(path, ns=(e.mtime, e.mtime))
    return problems


def split_links(manifest: Sequence[Entry], changed: Container[tuple[int, int]], user: User) -> list[str]:
    """Return a message for each file that :func:`restore` has not linked to its names outside the job's temporary files.

    ``changed`` are the files that the job has written to since the checkpoint.
    """
    files = [e for e in manifest if stat.S_ISREG(e.mode) and is_volatile(e.path)]
    names = Counter((e.dev, e.ino) for e in files)

    def is_split(e: Entry) -> bool:
        is_written = bool(e.use & (WRITTEN | APPENDED)) or (e.dev, e.ino) in changed
        with by_handle(e.handle, e.path) as original, acting_as(user):
            if (st := own_files.lstat(e.path)) is None:
                return is_written
            if st.st_nlink > names[e.dev, e.ino] or (original >= 0 and os.path.samestat(st, os.stat(original))):
                return False
            with located(e.path) as fd:
                return is_written or openers.OWN.get(openers.filesystem(fd)) != "tmpfs"  # where no other name has survived

    why = "the boot has removed it, and its hard link elsewhere has changed or cannot be found"
    return [f"{e.name}: {why}" for e in files if e.links > names[e.dev, e.ino] and is_split(e)]


def inode_numbers(manifest: Sequence[Entry], user: User) -> dict[tuple[int, int], int]:
    """Return the inode numbers by which the job knows its restored files, by their present device and inode."""
    with acting_as(user):
        found = [(e, own_files.lstat(e.path)) for e in manifest if is_volatile(e.path) and e.ino]
    return {(st.st_dev, st.st_ino): e.shown or e.ino for e, st in found if st is not None and e.resembles(st)}


def _restore(e: Entry, copies: Copies, user: User, made: dict[tuple[int, int], Entry]) -> str:
    with contextlib.ExitStack() as stack:
        copy = None if os.path.lexists(e.path) or not stat.S_ISREG(e.mode) else copies.checked(e)
        source = stack.enter_context(open(copy, "rb")).fileno() if copy else None
        original = stack.enter_context(by_handle(e.handle, e.path)) if e.handle else -1
        stack.enter_context(acting_as(user))
        directory = stack.enter_context(located(os.path.dirname(e.path)))
        if own_files.lstat(e.path) is None:
            with contextlib.suppress(FileExistsError):  # another job has restored it just now
                if not stat.S_ISDIR(e.mode) and (first := made.get((e.dev, e.ino))):
                    with located(first.path) as fd:
                        _link(fd, directory, os.path.basename(e.path))
                elif not _relink(e, original, directory) and not _make(e, source, directory):
                    return "the boot has removed it, and the checkpoint has no copy: the job had too much there, or the disk was full"
                made.setdefault((e.dev, e.ino), e)
                return ""
        fd = stack.enter_context(located(e.path))
        if (st := os.stat(fd)).st_uid not in (e.uid, user.uid):
            return f"it belongs to user {st.st_uid} since the boot"
        if _is_placeholder(st, user) if stat.S_ISDIR(e.mode) else e.resembles(st):
            made.setdefault((e.dev, e.ino), e)
        # what the job has open is compared later, and a file that the boot has left is as the undo has left it
        replaced = e.use == USED and st.st_ino != e.ino
        return "another file has this name since the boot" if (replaced or stat.S_ISDIR(e.mode)) and not e.matches(fd) else ""


def _relink(e: Entry, original: int, directory: int) -> bool:
    """Restore ``e`` as a link to the ``original`` file, which another name has preserved.  Returns False if that is -1 or has changed."""
    if original < 0 or not e.resembles(st := os.stat(original)):
        return False
    if (st.st_ino, st.st_mode, st.st_uid, st.st_gid) != (e.ino, e.mode, e.uid, e.gid) or not e.matches(original):
        return False
    if _xattrs(packed_xattrs(original)) != _xattrs(e.xattrs):
        return False
    try:
        _link(original, directory, os.path.basename(e.path))
    except PermissionError:  # fs.protected_hardlinks
        return False
    return True


def _xattrs(packed: bytes) -> dict[bytes, bytes]:
    return dict(msgpack.unpackb(packed)) if packed else {}


def _link(fd: int, directory: int, name: bytes) -> None:
    # fs.protected_hardlinks must still apply to another's file, and the override of a directory's mode would lift it
    with permitted((directory, os.W_OK | os.X_OK)) if owns(fd) else contextlib.nullcontext():
        os.link(f"/proc/self/fd/{fd}", name, dst_dir_fd=directory)


def _make(e: Entry, source: int | None, directory: int) -> bool:
    """Create ``e`` in ``directory``.  Returns False if that takes a copy, and ``source`` is none."""
    name = os.path.basename(e.path)
    with permitted((directory, os.W_OK | os.X_OK)):
        if stat.S_ISDIR(e.mode):
            os.mkdir(name, 0o700, dir_fd=directory)
        elif stat.S_ISLNK(e.mode):
            os.symlink(e.target, name, dir_fd=directory)
        elif stat.S_ISFIFO(e.mode):
            os.mkfifo(name, 0o600, dir_fd=directory)
            os.chmod(name, e.mode & 0o777, dir_fd=directory, follow_symlinks=False)
        elif source is not None:
            _create(e, source, directory)
        else:
            return False
    return True


def _is_placeholder(st: os.stat_result, user: User) -> bool:
    """Return whether this is a directory as an undo recreates it after a boot, without knowing its attributes."""
    booted = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
    return stat.S_ISDIR(st.st_mode) and st.st_mode & 0o777 == 0o700 and st.st_uid == user.uid and st.st_mtime >= booted


def _set_group_and_xattrs(e: Entry, file: bytes | int) -> None:
    with contextlib.suppress(PermissionError):  # the user is not in that group
        os.chown(file, -1, e.gid)
    for name, value in sorted(_xattrs(e.xattrs).items(), reverse=True):  # an ACL may end the write access
        try:
            os.setxattr(file, name, value)
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:  # after an import, /tmp may be another kind of file system
                raise


def _create(e: Entry, source: int, directory: int) -> None:
    """Create the file ``e`` from ``source`` atomically: it gets its name only when it is complete."""
    temporary = b".mig-restored-" + os.urandom(8).hex().encode()
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=directory)
    try:
        for data in chunks(source, e.size):
            write_all(fd, data)
        _set_group_and_xattrs(e, fd)
        os.fchmod(fd, stat.S_IMODE(e.mode) & 0o777)
        os.utime(fd, ns=(e.mtime, e.mtime))
        os.link(f"/proc/self/fd/{fd}", os.path.basename(e.path), dst_dir_fd=directory)
    finally:
        os.close(fd)
        os.unlink(temporary, dir_fd=directory)
