"""How far an undoing has come, in a file beside the generations: if its process is killed, the next one goes on from there."""

from __future__ import annotations

import contextlib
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
from mig.homefs.undo.records import Key
from mig.kernel.fullio import pread_all, pwrite_all, write_all

_HEAD = Struct("=qqq")  # the mark; steps that are undone, or FINISHED; when it began (ns since 1970)
_ENDED = Struct("=qqq")  # when it began and ended; how many of _AGAIN follow
_AGAIN = Struct("=QQQQ")  # a file, and what came back in its place; or GONE
FINISHED = -1
GONE: Key = (0, 0)
NOBODY: Key = (0, 1)


class Progress:
    """Of one undoing in ``directory``."""

    def __init__(self, directory: str, to: int) -> None:
        self.fd = os.open(_path(directory), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self.steps = 0
        self.again: dict[Key, Key] = {}
        """What could not come back as the same inode."""
        self._taken: dict[Key, Key] = {}
        """By the inode that it has now: what came back as that one."""
        written = pread_all(self.fd, os.fstat(self.fd).st_size, 0)
        self.goes_on = len(written) >= _HEAD.size
        """It was broken off."""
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
        """So many are undone, or all (``FINISHED``)."""
        self.steps = steps
        pwrite_all(self.fd, steps.to_bytes(8, sys.byteorder, signed=True), 8)

    def finished(self) -> None:
        """All is undone; that is on the disk when this returns."""
        self.done(FINISHED)
        os.fsync(self.fd)

    def came_back(self, was: Key, now: Key) -> None:
        """As another inode."""
        if self.again.get(was, was) != now or self._taken.get(now, was) != was:
            self._note(was, now)

    def gone(self, was: Key) -> None:
        """It came back only on the way, and its inode may be another file's next."""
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
        """The present inode of what was this one; one that nothing has where its number is another file's."""
        now = self.again.get(key, key)
        return now if self._taken.get(now, key) == key else NOBODY

    def close(self) -> None:
        """Keep the file."""
        os.close(self.fd)


def begun(directory: str) -> int | None:
    """The mark of an undoing that has not ended."""
    head = _head(directory)
    return None if head is None else head[0]


def is_finished(directory: str) -> bool:
    """Whether an undoing that has begun has only its log to remove."""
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
    """Of what an undoing has done, if one has begun, a part may be missing."""
    if begun(directory) is not None:
        _forget_checked(directory)
        steps = Progress(directory, 0)
        steps.done(0)
        os.fsync(steps.fd)
        steps.close()


Checked = dict[Key, tuple[int, int]]
"""Size and mtime that regular files had when they were found to be as the guest has left them."""


def note_checked(directory: str, files: Checked, stopped: str = "") -> None:
    """For whoever goes on.  ``stopped``: why nobody may."""
    fresh = Path(directory, "checked.new")
    fresh.write_bytes(msgpack.packb((list(files.items()), os.fsencode(stopped))))
    fresh.rename(f"{directory}/checked")


def checked(directory: str) -> tuple[Checked, str]:
    """What :func:`note_checked` was given."""
    try:
        files, stopped = msgpack.unpackb(Path(directory, "checked").read_bytes(), use_list=False)
    except FileNotFoundError:
        return {}, ""
    return dict(files), os.fsdecode(stopped)


def _forget_checked(directory: str) -> None:
    Path(directory, "checked").unlink(missing_ok=True)


def came_back(directory: str) -> dict[Key, Key]:
    """See :attr:`Progress.again`."""
    if begun(directory) is None:
        return {}
    steps = Progress(directory, 0)
    steps.close()
    return steps.again


@dataclass(frozen=True)
class Undone:
    """An undoing that has ended: its own changes are not those of others.  ``again``: see :class:`Progress`."""

    began: int
    ended: int
    again: dict[Key, Key]

    @property
    def when(self) -> tuple[int, int]:
        """Between which times of files it has changed them."""
        return self.began - r.COARSE_NS, self.ended

    def now(self, key: Key) -> Key:
        """The present inode of what was this one."""
        return self.again.get(key, key)


def end(directory: str) -> None:
    """The undoing has ended."""
    with open(_path(directory), "rb") as f:
        (_, _, began), again = _HEAD.unpack(f.read(_HEAD.size)), f.read()
    if all(u.began != began for u in undone(directory)):
        with open(_undone(directory), "ab", 0) as f:
            size, again = f.tell(), again[: len(again) - len(again) % _AGAIN.size]
            try:
                write_all(f.fileno(), _ENDED.pack(began, time.time_ns(), len(again) // _AGAIN.size) + again)
            except OSError:
                f.truncate(size)  # the next attempt appends all of it again
                raise
            os.fsync(f.fileno())
    _forget_checked(directory)
    os.unlink(_path(directory))


def undone(directory: str) -> list[Undone]:
    """All of them, in the order in which they were."""
    try:
        with open(_undone(directory), "rb") as f:
            written = f.read()
    except FileNotFoundError:
        return []
    out, at = list[Undone](), 0
    while at + _ENDED.size <= len(written):
        began, ended, count = _ENDED.unpack_from(written, at)
        pairs = written[at + _ENDED.size : (at := at + _ENDED.size + count * _AGAIN.size)]
        again = {(a, b): (c, d) for a, b, c, d in _AGAIN.iter_unpack(pairs)}
        out.append(Undone(began, ended, _exchanged({was: now for was, now in again.items() if now != GONE})))
    return out


def translated(head: bytes, log: Iterable[r.Record], earlier: list[Undone]) -> Iterable[r.Record]:
    """The records of a log that begins with ``head``, with the inodes that came back after it was begun."""
    for u in earlier:
        if u.again and r.begun(head) < u.began:
            log = map(partial(r.translated, now=u.now), log)
    return log


def _exchanged(again: dict[Key, Key]) -> dict[Key, Key]:
    """So that no two files become one: a log may know the new inode as that of another file, which is gone, and gets one that is free."""
    changed = {was: now for was, now in again.items() if was != now}
    free = [was for was in changed if was not in changed.values()]
    return changed | dict(zip([now for now in changed.values() if now not in changed], free, strict=False))


def forget(directory: str) -> None:
    """There are no marks any more."""
    _forget_checked(directory)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(_undone(directory))


def _undone(directory: str) -> str:
    return f"{directory}/undone"


def _path(directory: str) -> str:
    return f"{directory}/undoing"
