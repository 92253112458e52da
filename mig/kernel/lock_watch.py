"""Detect another process that gets a part of a write lock while the lock changes owner.

No system call transfers a record lock, so :func:`mig.kernel.filelocks.hand_over` briefly downgrades each part. A lock that is granted at
that moment may be released again before anybody can look, but it passes a tracepoint.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable

from mig.kernel import filelocks, procfs, tracepoints
from mig.kernel.filelocks import F_UNLCK, F_WRLCK, Lock
from mig.kernel.tracepoints import Recorder

log = logging.getLogger(__name__)

_EVENT = "filelock/posix_lock_inode"
_RANGES = 32
"""The number of ranges that fit into one filter."""
_PAGES = 16
"""Room for some 500 hits. The handover of a range causes six."""
_File = tuple[int, int]
"""A device and an inode number, as the tracepoint shows them."""


class LockWatch:
    """A watch on the write locks among ``locks``, each with the descriptor of process ``holder`` that has it now.

    The locks that this process and ``owner`` take do not count. If the watch is incomplete, ``failure`` says why. Many files share an
    event, because the kernel evaluates the filters of all events at each hit.
    """

    def __init__(self, holder: int, locks: Iterable[tuple[int, Lock]], owner: int) -> None:
        ranges = [(fd, lock) for fd, lock in locks if lock[0] == F_WRLCK]
        self.failure = ""
        self._own = os.getpid(), owner
        self._paths = {fd: procfs.readlink(f"/proc/{holder}/fd/{fd}") for fd in dict(ranges)}  # of those that are still watched
        self._breached: set[int] = set()
        self._recorders: list[tuple[Recorder, dict[int, _File]]] = []
        try:
            files = {fd: _file(holder, fd) for fd in self._paths}
            for some in (ranges[at : at + _RANGES] for at in range(0, len(ranges), _RANGES)):
                condition = _condition((files[fd], lock) for fd, lock in some)
                recorder = Recorder(_EVENT, condition, ["s_dev", "i_ino"], pages=_PAGES, keeps_first=True)
                self._recorders.append((recorder, {fd: files[fd] for fd, _ in some}))
        except OSError as e:
            self._fail(ranges[len(self._recorders) * _RANGES][0], str(e))

    def finish(self, fds: Iterable[int] | None = None) -> list[str]:
        """Stop watching these descriptors, or all. Return a message for each of whose locks another process has got a part."""
        for recorder, files in self._recorders:
            self._read(recorder, files)
        ended = {fd: self._paths.pop(fd) for fd in list(self._paths if fds is None else fds) if fd in self._paths}
        while self._recorders and not self._paths:
            self._recorders.pop()[0].close()
        return [f"another process got a part of its write lock on {ended[fd]} during a move" for fd in ended if fd in self._breached]

    def _read(self, recorder: Recorder, files: dict[int, _File]) -> None:
        hits, is_overrun = recorder.take()
        for device, inode in {hit.values for hit in hits if hit.pid not in self._own}:  # only their low 32 bits
            self._breached.update(fd for fd, file in files.items() if not (file[0] ^ device | file[1] ^ inode) & 0xFFFFFFFF)
        if is_overrun and (unsure := (files.keys() & self._paths.keys()) - self._breached):
            self._fail(min(unsure), "too many locks were taken meanwhile")

    def _fail(self, fd: int, why: str) -> None:
        self.failure = f"its home cannot check that its write lock on {self._paths[fd]} stays exclusive during a move ({why})"
        log.warning("%s", self.failure)


def _file(pid: int, fd: int) -> _File:
    major, minor, inode = filelocks.file_of(pid, fd).split(":")
    return tracepoints.kernel_device(os.makedev(int(major, 16), int(minor, 16))), int(inode)


def _condition(ranges: Iterable[tuple[_File, Lock]]) -> str:
    kind = "type" if tracepoints.has_field(_EVENT, "type") else "fl_type"  # renamed in Linux 6.9
    each = (f"(i_ino=={inode} && s_dev=={device} && fl_start<={end} && fl_end>={start})" for (device, inode), (_, start, end) in ranges)
    return f"ret == 0 && {kind} != {F_UNLCK} && ({' || '.join(each)})"
