"""The progress of a rollback, stored beside the generations so that another process can resume it after a kill."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from struct import Struct

import msgpack

from mig.homefs.undo import records as r
from mig.homefs.undo.files import write_atomically
from mig.homefs.undo.records import Key
from mig.kernel.fullio import pread_all, pwrite_all, write_all

_HEAD = Struct("=qqq")  # the mark; steps that are undone, or FINISHED; when it began (ns since 1970)
_ENDED = Struct("=qqq")  # when it began and ended; how many of _AGAIN follow
_AGAIN = Struct("=QQQQ")  # a file, and what came back in its place; or GONE
FINISHED = -1
DEVICES = "devices"
"""See :mod:`mig.homefs.undo.rollback.renumbering`."""
GONE: Key = (0, 0)
NOBODY: Key = (0, 1)


class Progress:
    """The progress file of one rollback in ``directory``."""

    def __init__(self, directory: str, to: int) -> None:
        self.fd = os.open(_path(directory), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self.steps = 0
        self.again: dict[Key, Key] = {}
        """Maps the old key of each file that was restored as a different inode to its new key."""
        self._taken: dict[Key, Key] = {}
        """The inverse of :attr:`again`."""
        written = pread_all(self.fd, os.fstat(self.fd).st_size, 0)
        self.is_resumed = len(written) >= _HEAD.size
        """Whether this rollback resumes an interrupted one."""
        if len(written) < _HEAD.size:
            pwrite_all(self.fd, _HEAD.pack(to, 0, time.time_ns()), 0)
            os.fsync(self.fd)
            self._end = _HEAD.size
            return
        _, self.steps, _ = _HEAD.unpack_from(written)
        self._end = len(written) - (len(written) - _HEAD.size) % _AGAIN.size
        for a, b, c, d in _AGAIN.iter_unpack(written[_HEAD.size : self._end]):
            self._take((a, b), (c, d))

    def done(self, steps: int) -> None:
        """Record that ``steps`` steps are undone, or all (``FINISHED``)."""
        self.steps = steps
        pwrite_all(self.fd, steps.to_bytes(8, sys.byteorder, signed=True), 8)

    def finished(self) -> None:
        """Record that all steps are undone, and sync that to disk."""
        self.done(FINISHED)
        os.fsync(self.fd)

    def record_restored(self, was: Key, now: Key) -> None:
        """Record that the file ``was`` has been restored as the inode ``now``."""
        if self.again.get(was, was) != now or self._taken.get(now, was) != was:
            self._note(was, now)

    def record_removed(self, was: Key) -> None:
        """Record that the restored file ``was`` has been removed again, so that its inode may be reused."""
        if was in self.again:
            self._note(was, GONE)

    def _note(self, was: Key, now: Key) -> None:
        self._take(was, now)
        pwrite_all(self.fd, _AGAIN.pack(*was, *now), self._end)
        self._end += _AGAIN.size

    def _take(self, was: Key, now: Key) -> None:
        before = self.again.pop(was, was)
        if self._taken.get(before) == was:
            del self._taken[before]
        if now != GONE:
            self.again[was] = now
            self._taken[now] = was

    def now(self, key: Key) -> Key:
        """Return the current key of the logged file ``key``, or ``NOBODY`` if its inode now belongs to another restored file."""
        now = self.again.get(key, key)
        return now if self._taken.get(now, key) == key else NOBODY

    def close(self) -> None:
        """Close the progress file without removing it."""
        os.close(self.fd)


def begun(directory: str) -> int | None:
    """Return the target mark of an unfinished rollback, or None."""
    head = _head(directory)
    return None if head is None else head[0]


def is_finished(directory: str) -> bool:
    """Return whether an unfinished rollback has undone all steps and only has to remove its log."""
    head = _head(directory)
    return head is not None and head[1] == FINISHED


def _head(directory: str) -> tuple[int, int] | None:
    try:
        with open(_path(directory), "rb") as f:
            written = f.read(_HEAD.size)
    except FileNotFoundError:
        return None
    to, steps, began = _HEAD.unpack(written.ljust(_HEAD.size, b"\0"))
    return (int(to), int(steps)) if began else None


def begin_again(directory: str) -> None:
    """Reset an unfinished rollback to its first step, because a power failure may have lost part of its work."""
    if begun(directory) is not None:
        _forget_checked(directory)
        steps = Progress(directory, 0)
        steps.done(0)
        os.fsync(steps.fd)
        steps.close()


Checked = dict[Key, tuple[int, int]]
"""The size and mtime of each regular file at the time when it passed the conflict check."""
RETAINED = (-1, -1)
"""The value in :data:`Checked` for an empty file that stays for others (:mod:`.retained_dirs`)."""


def note_checked(directory: str, files: Checked, stopped: str = "", warnings: Iterable[str] = ()) -> None:
    """Store the result of the conflict check for a resumed rollback.  ``stopped`` is the reason why it must not resume."""
    write_atomically(f"{directory}/checked", msgpack.packb((list(files.items()), os.fsencode(stopped), *warnings)))


def checked(directory: str) -> tuple[Checked, str, list[str]]:
    """Return what :func:`note_checked` has stored."""
    try:
        files, stopped, *warnings = msgpack.unpackb(Path(directory, "checked").read_bytes(), use_list=False)
    except FileNotFoundError:
        return {}, "", []
    return dict(files), os.fsdecode(stopped), warnings


def _forget_checked(directory: str) -> None:
    Path(directory, "checked").unlink(missing_ok=True)


def came_back(directory: str) -> dict[Key, Key]:
    """Return :attr:`Progress.again` of the unfinished rollback, if any."""
    if begun(directory) is None:
        return {}
    steps = Progress(directory, 0)
    steps.close()
    return steps.again


@dataclass(frozen=True)
class PastRollback:
    """A completed rollback, whose changes must not be taken for conflicts later.  ``again``: see :class:`Progress`."""

    began: int
    ended: int
    again: dict[Key, Key]

    @property
    def when(self) -> tuple[int, int]:
        """The range of timestamps that the rollback may have given to files."""
        return self.began - r.COARSE_NS, self.ended

    def now(self, key: Key) -> Key:
        """Return the key that the file ``key`` has had since this rollback."""
        return self.again.get(key, key)


def end(directory: str) -> None:
    """Add the current rollback to the list of completed ones, and remove its progress file."""
    with open(_path(directory), "rb") as f:
        (_, _, began), again = _HEAD.unpack(f.read(_HEAD.size)), f.read()
    if all(u.began != began for u in undone(directory)):
        _append(directory, began, time.time_ns(), again[: len(again) - len(again) % _AGAIN.size])
    _forget_checked(directory)
    os.unlink(_path(directory))


def _append(directory: str, began: int, ended: int, again: bytes) -> None:
    with open(_undone(directory), "ab", 0) as f:
        size = f.tell()
        try:
            write_all(f.fileno(), _ENDED.pack(began, ended, len(again) // _AGAIN.size) + again)
        except OSError:
            f.truncate(size)  # the next attempt appends all of it again
            raise
        os.fsync(f.fileno())


def first_keys(directory: str) -> dict[Key, Key]:
    """Return a permutation that maps each file which a rollback has recreated to the key that it had before all rollbacks."""
    first: dict[Key, Key] = {}
    for u in undone(directory):
        first |= {now: first.get(was, was) for was, now in u.again.items()}
    return {now: was for now, was in first.items() if now != was}


def record_recreated(directory: str, numbers: dict[Key, int]) -> None:
    """Make :func:`first_keys` give these inode ``numbers`` to files that were recreated outside of a rollback."""
    holders = {first: now for now, first in first_keys(directory).items()}
    again = {holders.get((now[0], number), (now[0], number)): now for now, number in numbers.items()}
    if pairs := b"".join(_AGAIN.pack(*was, *now) for was, now in again.items() if was != now):
        _append(directory, 0, 0, pairs)  # older than any log, so that it translates none


def undone(directory: str) -> list[PastRollback]:
    """Return all completed rollbacks, oldest first."""
    try:
        with open(_undone(directory), "rb") as f:
            written = f.read()
    except FileNotFoundError:
        return []
    out, at = list[PastRollback](), 0
    while at + _ENDED.size <= len(written):
        began, ended, count = _ENDED.unpack_from(written, at)
        pairs = written[at + _ENDED.size : (at := at + _ENDED.size + count * _AGAIN.size)]
        again = {(a, b): (c, d) for a, b, c, d in _AGAIN.iter_unpack(pairs)}
        out.append(PastRollback(began, ended, _as_permutation({was: now for was, now in again.items() if now != GONE})))
    return out


def translated(head: bytes, log: Iterable[r.Record], earlier: list[PastRollback]) -> Iterable[r.Record]:
    """Translate the records of the log with the header ``head`` to the inodes that later rollbacks have restored its files as."""
    for u in earlier:
        if u.again and r.begun(head) < u.began:
            log = map(partial(r.translated, now=u.now), log)
    return log


def _as_permutation(again: dict[Key, Key]) -> dict[Key, Key]:
    """Extend ``again`` to a permutation, so that no two files get the same key: a log may know a new inode as that of a deleted file."""
    changed = {was: now for was, now in again.items() if was != now}
    taken = set(changed.values())
    free = [was for was in changed if was not in taken]
    return changed | dict(zip([now for now in changed.values() if now not in changed], free, strict=False))


def forget(directory: str) -> None:
    """Remove the records of completed rollbacks, once no marks are left."""
    _forget_checked(directory)
    for path in (Path(_undone(directory)), Path(directory, DEVICES)):
        path.unlink(missing_ok=True)


def _undone(directory: str) -> str:
    return f"{directory}/undone"


def _path(directory: str) -> str:
    return f"{directory}/undoing"
