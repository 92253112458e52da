"""Detect another process that gets a part of a write lock while the lock changes owner.

No system call transfers a record lock, so :func:`mig.kernel.filelocks.hand_over` briefly downgrades each part. A lock that is granted at
that moment may be released again before anybody can look, but it passes a tracepoint.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import threading
from collections.abc import Collection, Iterable, Iterator

from mig.kernel import filelocks, portable, procfs, tracepoints
from mig.kernel.filelocks import F_UNLCK, F_WRLCK, Lock
from mig.kernel.tracepoints import Recorder

log = logging.getLogger(__name__)

_EVENT = "filelock/posix_lock_inode"
_RANGES = 32
"""The number of ranges that fit into one filter."""
_PAGES = 16
"""Room for some 500 hits. The frozen owner causes up to four for each range, and the filter omits those of this process."""
_File = tuple[int, int]
"""A device and an inode number, as the tracepoint shows them."""
Place = tuple[int, int]
"""A process or thread, and its descriptor that has a lock."""


class LockWatch:
    """A watch on the write locks among ``locks``, each with the process and descriptor that have it now.

    The locks that this process and ``owners`` take do not count. If the watch cannot be set up, ``failure`` is a warning for the user.
    Many files share an event, because the kernel evaluates the filters of all events at each hit.
    """

    def __init__(self, locks: Iterable[tuple[int, int, Lock]], owners: Collection[int]) -> None:
        ranges = [((pid, fd), lock) for pid, fd, lock in locks if lock[0] == F_WRLCK]
        self.failure = ""
        self._owners = owners
        self._paths = {(pid, fd): procfs.readlink(f"/proc/{pid}/fd/{fd}") for pid, fd in dict(ranges)}  # of those that are still watched
        self._breached: set[Place] = set()
        self._recorders: list[tuple[Recorder, dict[Place, _File]]] = []
        if not ranges:
            return
        try:
            files = {place: _file(*place) for place in self._paths}
            with _global_pid() as own:
                for some in (ranges[at : at + _RANGES] for at in range(0, len(ranges), _RANGES)):
                    condition = _condition(((files[place], lock) for place, lock in some), own)
                    recorder = Recorder(_EVENT, condition, ["s_dev", "i_ino"], pages=_PAGES, keeps_first=True)
                    self._recorders.append((recorder, {place: files[place] for place, _ in some}))
        except OSError as e:
            what = f"its write lock on {self._paths[ranges[len(self._recorders) * _RANGES][0]]}"
            self.failure = f"its home cannot check that {what} stays exclusive during a move ({e}); run mosctl doctor there"
            log.warning("%s", self.failure)

    def finish(self, places: Iterable[Place] | None = None) -> list[str]:
        """Stop watching these places, or all. Return a message for each of whose locks another process has got a part, and for each
        overflow of a buffer that may hide this.
        """
        overflows = [message for recorder, files in self._recorders if (message := self._read(recorder, files))]
        ended = {place: self._paths.pop(place) for place in list(self._paths if places is None else places) if place in self._paths}
        while self._recorders and not self._paths:
            self._recorders.pop()[0].close()
        breached = [path for place, path in ended.items() if place in self._breached]
        return [f"another process got a part of its write lock on {path} during a move" for path in breached] + overflows

    def _read(self, recorder: Recorder, files: dict[Place, _File]) -> str:
        """Record the new breaches. Return a message if some may be missing, or else ""."""
        hits, is_overrun = recorder.take()
        for device, inode in {hit.values for hit in hits if hit.pid not in self._owners}:  # only their low 32 bits
            self._breached.update(place for place, file in files.items() if not (file[0] ^ device | file[1] ^ inode) & 0xFFFFFFFF)
        if not is_overrun or not (unsure := (files.keys() & self._paths.keys()) - self._breached):
            return ""
        what = self._paths[min(unsure)] + " or another file" * (len(unsure) > 1)
        return f"another process may have got a part of its write lock on {what} during a move (too many locks were taken to check)"


@contextlib.contextmanager
def _global_pid() -> Iterator[int]:
    """Yield this process's PID in the initial namespace, which filters compare. In a container, only a tracepoint shows it.

    The event stays open for the block, because no other can be opened while a tracepoint's last one is being closed.
    """
    with contextlib.closing(Recorder(_EVENT, "ret == 0", [_field("pid")], thread=threading.get_native_id(), pages=1)) as recorder:
        with open(portable.memfd_create("lock-watch"), "rb", buffering=0) as file:
            fcntl.lockf(file, fcntl.LOCK_SH)
        if not (hits := recorder.take()[0]):
            raise OSError(errno.ENODATA, f"{_EVENT} records nothing")
        yield hits[0].values[0]


def _field(name: str) -> str:
    return name if tracepoints.has_field(_EVENT, name) else f"fl_{name}"  # renamed in Linux 6.9


def _file(pid: int, fd: int) -> _File:
    major, minor, inode = filelocks.file_of(pid, fd).split(":")
    return tracepoints.kernel_device(os.makedev(int(major, 16), int(minor, 16))), int(inode)


def _condition(ranges: Iterable[tuple[_File, Lock]], but_pid: int) -> str:
    each = (f"(i_ino=={inode} && s_dev=={device} && fl_start<={end} && fl_end>={start})" for (device, inode), (_, start, end) in ranges)
    return f"ret == 0 && {_field('pid')} != {but_pid} && {_field('type')} != {F_UNLCK} && ({' || '.join(each)})"
