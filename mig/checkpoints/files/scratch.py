"""Restore a job's files in /tmp and similar directories after a boot has removed them, with the credentials of the job's user."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Sequence

from mig.checkpoints.files.copies import Copies
from mig.checkpoints.files.entry import LISTING, USED, Entry, chunks
from mig.homefs.undo.rollback.rights import User, acting_as
from mig.homefs.undo.rollback.volatile_dirs import is_volatile
from mig.kernel import syscalls
from mig.kernel.fullio import write_all
from mig.os_errors import shortage

_PATH = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC


def restore(manifest: Sequence[Entry], copies: Copies, user: User) -> list[str]:
    """Recreate the missing temporary files of ``manifest``, and return a message for each that cannot be restored.

    Raises ``OSError`` for a shortage such as a full disk.
    """
    problems: list[str] = []
    made: dict[tuple[int, int], Entry] = {}
    barred: tuple[bytes, ...] = ()
    for e in sorted((e for e in manifest if is_volatile(e.path) and e.use != LISTING), key=lambda e: e.path):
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
                os.chmod(e.path, stat.S_IMODE(e.mode))
                os.utime(e.path, ns=(e.mtime, e.mtime))
    return problems


def _restore(e: Entry, copies: Copies, user: User, made: dict[tuple[int, int], Entry]) -> str:
    name = os.path.basename(e.path)
    with contextlib.ExitStack() as stack:
        copy = None if os.path.lexists(e.path) or not stat.S_ISREG(e.mode) else copies.checked(e)
        source = stack.enter_context(open(copy, "rb")) if copy else None
        stack.enter_context(acting_as(user))
        stack.callback(os.close, directory := syscalls.open_directly(os.path.dirname(e.path), _PATH))
        if not os.path.lexists(e.path):
            with contextlib.suppress(FileExistsError):  # another job has restored it just now
                if stat.S_ISDIR(e.mode):
                    os.mkdir(name, 0o700, dir_fd=directory)
                elif stat.S_ISLNK(e.mode):
                    os.symlink(e.target, name, dir_fd=directory)
                elif stat.S_ISFIFO(e.mode):
                    os.mkfifo(name, stat.S_IMODE(e.mode), dir_fd=directory)
                elif first := made.get((e.dev, e.ino)):
                    os.link(first.path, name, dst_dir_fd=directory, follow_symlinks=False)
                elif source is not None:
                    _create(e, source.fileno(), directory)
                else:
                    return "the boot has removed it, and the checkpoint has no copy: the job had too much there, or the disk was full"
                made.setdefault((e.dev, e.ino), e)
                return ""
        stack.callback(os.close, fd := os.open(name, _PATH, dir_fd=directory))
        if (st := os.stat(fd)).st_uid not in (e.uid, user.uid):
            return f"it belongs to user {st.st_uid} since the boot"
        # what the job has open is compared later, and a file that the boot has left is as the undo has left it
        replaced = e.use == USED and st.st_ino != e.ino
        return "another file has this name since the boot" if (replaced or stat.S_ISDIR(e.mode)) and not e.matches(fd) else ""


def _create(e: Entry, source: int, directory: int) -> None:
    """Create the file ``e`` from ``source`` atomically: it gets its name only when it is complete."""
    temporary = b".mig-restored-" + os.urandom(8).hex().encode()
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=directory)
    try:
        for data in chunks(source, e.size):
            write_all(fd, data)
        os.fchmod(fd, stat.S_IMODE(e.mode) & 0o777)
        os.utime(fd, ns=(e.mtime, e.mtime))
        os.link(temporary, os.path.basename(e.path), src_dir_fd=directory, dst_dir_fd=directory)
    finally:
        os.close(fd)
        os.unlink(temporary, dir_fd=directory)
