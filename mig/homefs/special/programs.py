"""Keep a program that the guest is executing from being overwritten, as by ``cp new prog``.

Linux fails such an open with ETXTBSY, but home's kernel does not know what runs on a host, where the process would continue in the new
code. So the server denies the open's permission event. Where there is none (system directories, network file systems, truncate(2)), it
reports the change before the host can read it.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

from mig import timeouts
from mig.homefs.coherence.file_state import FileState
from mig.homefs.guest import Key
from mig.homefs.locks.handover import Warn
from mig.homefs.node import version
from mig.kernel import procfs

_ANSWER_S = 1.0
"""Seconds for which a request waits for the keeper, whose answer may itself wait for a write that is queued behind that request."""


class RunningPrograms:
    """The checks on executable files that the guest has open.

    ``ask`` queries the keeper whether the guest executes an inode. ``report`` gets a message when the guest's result is in doubt.
    """

    def __init__(self, ask: Callable[[Key, Callable[[bool], None]], None], report: Warn) -> None:
        self._ask, self._report = ask, report

    def is_running(self, use: FileState, then: Callable[[bool], None]) -> None:
        """Call ``then``, in any thread, with whether a process of the guest executes the file."""
        self._ask(use.key, then)

    def opened(self, use: FileState, fd: int) -> None:
        """Note the version of a file that the guest has opened for reading, if it is executable. May block like :meth:`check`."""
        self.check(use, fd)
        st = os.fstat(fd)
        use.program = version(st) if st.st_mode & 0o111 else None

    def check(self, use: FileState, fd: int) -> None:
        """Report if the file has changed while the guest executes it. After a change, this waits for the keeper's answer."""
        if (known := use.program) is None or use.writers or (use.knowable and not use.who and not use.was_shared):
            return
        (mtime, ctime, size), st = known, os.fstat(fd)
        differs = (mtime, size) != (st.st_mtime_ns, st.st_size)
        if not differs and (st.st_ctime_ns == ctime or not st.st_nlink):  # replacing the file changes its ctime too
            return
        is_certain = differs or bool(use.who)  # without a known writer, a restored mtime looks like chmod or link
        path, is_answered = procfs.readlink(f"/proc/self/fd/{fd}"), threading.Event()

        def answered(is_running: bool) -> None:
            is_first, use.program = use.program is not None, None if is_certain else version(st)
            if is_running and is_first:
                verb = "was" if is_certain else "may have been"
                what = f"its program {path} {verb} overwritten while it ran, so it may have executed parts of two versions"
                self._report(f"{what}; run it again, and replace running programs with mv or install", unreliable=is_certain)
            is_answered.set()

        self.is_running(use, answered)
        is_answered.wait(_ANSWER_S * timeouts.factor())


def is_binary(fd: int) -> bool:
    """Return whether ``fd`` is an ELF file. A script may be written while it runs."""
    try:
        return os.pread(fd, 4, 0) == b"\x7fELF"
    except OSError:
        return False
