"""The file that receives the output of a job whose terminal and pipes are gone: ``mosrun-PID.out``."""

from __future__ import annotations

import errno
import itertools
import os
import stat

from mig.checkpoints.disk import About
from mig.kernel import syscalls

_FALLBACK = "/var/tmp"
"""The output directory for a job whose own directory is gone, is not writable, or is on another machine."""
DIVERTED = "its guard took it over, so the rest of its output is in "
"""The start of the warning that names the output file."""


def open_output(about: About, *, on_guard: bool = False) -> tuple[int, str]:
    """Open the job's output file for appending, and return the descriptor and path.  Call as the job's user; raises :class:`OSError`."""
    if not on_guard:
        try:
            return _open_in(about.directory, about)
        except OSError as e:
            if e.errno in (errno.ENOSPC, errno.EDQUOT):
                raise
    return _open_in(_FALLBACK, about)


def apart_directory(about: About) -> str:
    """Return the directory for the job's versions of conflicting files.  Call as the job's user."""
    directory = about.directory
    try:
        syscalls.access(directory, os.W_OK | os.X_OK)
    except OSError as e:  # EROFS may mean that the disk has failed: then the guard keeps the results until it is repaired
        directory = _FALLBACK if e.errno in (errno.EACCES, errno.ENOENT) else directory
    return f"{directory}/mosrun-{about.pid}.apart"


def _open_in(directory: str, about: About) -> tuple[int, str]:
    """Open the output file in ``directory``.  In a world-writable one the file is private, and names that other users have taken are
    skipped.
    """
    public = bool(os.stat(directory).st_mode & stat.S_IWOTH)
    flags = os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    for number in itertools.count():
        path = f"{directory}/mosrun-{about.pid}{f'.{number}' if number else ''}.out"
        try:
            return os.open(path, flags | os.O_CREAT | os.O_EXCL, 0o600 if public else 0o666), path
        except FileExistsError:
            st = os.lstat(path)
        if stat.S_ISREG(st.st_mode) and (st.st_uid, st.st_nlink) == (about.uid, 1):
            fd = os.open(path, flags)
            if os.path.samestat(st, os.fstat(fd)):
                return fd, path
            os.close(fd)
    raise AssertionError("unreachable")
