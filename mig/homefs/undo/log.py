"""Notes what the guest is about to change of home's files, so that it can be undone (:mod:`mig.homefs.undo.restore`).

What was there is saved once in each generation, before the first change to it.  Nothing here fails the guest's own operation: what cannot
be written (no room) has the generation given up.

A power failure may leave a change on the disk, but never without what undoes it: a request waits for the disk if it is the first to change
something, unless the file system keeps that order by itself (:mod:`mig.homefs.undo.ordered`).
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from mig.homefs import syscalls
from mig.homefs.undo import files, progress, safe
from mig.homefs.undo import records as r
from mig.homefs.undo.early import Early
from mig.homefs.undo.generation import CHUNK, INLINE, Generation, clear_generation, kept_as, numbers_in, remove_generation
from mig.homefs.undo.records import Key, Seen
from mig.homefs.undo.restore import Result, undo

log = logging.getLogger(__name__)

BLOCK = 1 << 14
"""Bytes of old contents that are saved together."""
AHEAD = 8 << 20
"""Of a file that is overwritten from one end to the other so much at most is saved at a time, as the disk is waited for each time."""
SETTLE_S = 2.0
"""Between two notes of how the guest has left its files.  What others have changed after the last one before a power failure is taken for
the guest's."""


@dataclass(slots=True, eq=False)
class File:
    """A file or directory that the guest has touched in this generation."""

    slot: int
    size: int
    """Bytes of contents that existed at the mark."""
    new: bool
    """It did not."""
    times: memoryview
    """``busy`` and ``done`` of its :class:`Seen`, as they are on the disk."""
    links: int
    others: int = 0
    saved: bytearray = field(default_factory=bytearray)
    """By block: 1 when it was saved."""
    peace: int = 0
    """When the guest changed it last; see :meth:`mig.homefs.sharing.Sharing.peace`."""
    changing: int = 0
    """Requests that change it right now."""
    ordered: bool = False
    """Whether nothing but contents can overtake the log on its way to the disk."""
    noted: int = 0
    """How much of the log tells of it: what must be on the disk before it changes, unless that is ordered."""
    text: int = 0
    """Likewise, before old contents are overwritten in place."""
    beside: int = 0
    """Likewise, before it changes at all: old contents are not in the log itself."""
    ahead: int = 0
    """Bytes that were saved at a time, as it is overwritten from one end to the other."""
    early: Early | None = None
    """What comes after them."""
    lock: threading.Lock = field(default_factory=threading.Lock)


class UndoLog:
    """That of one guest.  ``names`` is held while names change, so that they are written down in the order in which they do."""

    def __init__(self, hidden: Counter[Key], root: str = "/") -> None:
        """``hidden``: gets links to deleted files that only the log has.  ``root``: the tree that the guest sees."""
        self.files: dict[Key, File] = {}
        self.names = threading.RLock()
        self.hidden = hidden
        self.directory = ""
        self._kept: dict[int, dict[Key, int]] = {}
        """By generation: deleted files, with the numbers of their links."""
        self._generation: Generation | None = None
        self._noting: Generation | None = None
        """The same, unless it was given up."""
        self._lock = threading.RLock()
        self._devices = set[int]()
        """Where the guest has changed something in this generation."""
        self._safety = safe.Safety(root)
        self._over: list[Generation] = []
        """To be closed, which may take until the disk has answered."""
        self._end = threading.Event()
        self._settler: threading.Thread | None = None
        self._changed = False
        """Since the last :meth:`Generation.settle`."""
        self._settling = threading.Lock()
        """While it is under way no generation may be removed, or it would be given up as if the disk had failed."""

    # -- generations -----------------------------------------------------------------------------------------------------------------

    @property
    def on(self) -> bool:
        """Whether there is a mark."""
        return self._generation is not None

    def mark(self, number: int, directory: str) -> None:
        """Changes belong to generation ``number`` from now on; the guest stands still.  Raises ``OSError``."""
        if self._settler is None:  # first: there may be no thread to be had
            (settler := threading.Thread(target=self._settle, name="settling", daemon=True)).start()
            self._settler = settler
        directory = os.path.realpath(directory)
        fresh = Generation(directory, number, self._generation)
        if self._generation is not None:
            self._over.append(self._generation)
        self.directory, self.files = directory, {}
        self._generation = self._noting = fresh
        self._changed = True  # the end of the one before
        self._kept[number] = {}
        self._safety.made(number, directory, self._devices)
        self._devices = set()

    def forget(self, before: int) -> None:
        """The marks before that one are not needed any more."""
        self._remove([n for n in self._numbers() if n < before])

    def off(self) -> None:
        """Note nothing any more, and leave ``directory`` empty."""
        self._safety.void()
        if self._generation is not None:
            self._over.append(self._generation)
        self._generation = self._noting = None
        self._close_over()
        self.files = {}
        self._remove(self._numbers())
        if self.directory:
            progress.forget(self.directory)
            safe.forget(self.directory)

    def close(self) -> None:
        """Leave all as it is."""
        self._safety.void()
        self._end.set()
        if self._settler is not None:
            self._settler.join()

    def _settle(self) -> None:
        while not self._end.wait(SETTLE_S):
            with self._settling:
                self._close_over()
                changed, self._changed = self._changed, False
                if changed and (noting := self._noting) is not None:
                    try:
                        noting.settle()
                    except OSError as e:
                        self._failed(e)

    def _close_over(self) -> None:
        with contextlib.suppress(IndexError):  # there is none left
            while True:
                self._over.pop().close()

    def undo(self, to: int, directory: str = "") -> Result:
        """Undo all changes since mark ``to``; the guest has no mount.  ``directory``: of the log that another process has left, where there
        is no mark yet.  Raises ``OSError``."""
        self.directory = self.directory or (os.path.realpath(directory) if directory else "")
        if not self.directory:
            return Result(["nothing was noted"])
        self._safety.void()
        with self._settling:
            safe.forget(self.directory)
            done = undo(self.directory, to)
            if not done.conflicts:
                self._remove([n for n in self._numbers() if n > to])
                if to in self._kept:  # its empty log stays until the next is there, for which there may be no room
                    self._expose(to)
                self.mark(to, self.directory)
        return done

    def _numbers(self) -> list[int]:
        """Those of an earlier file server, too."""
        return sorted({*self._kept, *(numbers_in(self.directory) if self.directory else ())})

    def _remove(self, generations: list[int]) -> None:
        for number in generations:
            if number in self._kept:
                self._expose(number)
                del self._kept[number]
            remove_generation(self.directory, number)

    def _expose(self, number: int) -> None:
        """The links of a generation go."""
        kept, self._kept[number] = self._kept[number], {}
        for key in kept:
            self.hidden[key] -= 1
            if not self.hidden[key]:
                del self.hidden[key]

    def _failed(self, e: OSError) -> None:
        self.give_up("there was no room on home's disk" if e.errno in (errno.ENOSPC, errno.EDQUOT) else str(e.strerror or e))

    def give_up(self, why: str) -> None:
        """This generation cannot be undone, nor can be those before it: what was saved for them makes room."""
        with self._lock:
            noting, self._noting, self.files = self._noting, None, {}
            if noting is None:
                return
            log.error("what the guest changes in home's files cannot be undone until its next checkpoint: %s", why)
            noting.give_up(why)
            with syscalls.as_root():
                for number in self._kept:
                    self._expose(number)
                    with contextlib.suppress(OSError):  # the guest's own request must not fail for it
                        clear_generation(self.directory, number)

    # -- what is there before a change ---------------------------------------------------------------------------------------------------

    def touch(self, key: Key, fd: int) -> File | None:
        """The file, whose attributes are saved now if they were not yet; None when there is nothing to note of it."""
        known = self.files.get(key)
        if known is not None or self._noting is None:
            return known
        with self._lock:
            if (known := self.files.get(key)) is not None or (noting := self._noting) is None:
                return known
            try:
                st = os.stat(fd)
                if st.st_nlink == 0:
                    return None  # it had gone before the mark, or is of the guest's own making
                with syscalls.as_root():
                    path, xattrs = self._path(key, fd), files.xattrs(fd)
                slot = noting.slot()
                found = r.Found(
                    slot, key, st.st_mode, st.st_uid, st.st_gid, st.st_size, st.st_atime_ns, st.st_mtime_ns, st.st_ctime_ns, st.st_nlink,
                    path, xattrs,
                )  # fmt: skip
                noted = noting.append(found)
                size = st.st_size if stat.S_ISREG(st.st_mode) else 0
                seen = Seen(0, st.st_ctime_ns, st.st_nlink, st.st_mode, st.st_uid, st.st_gid)
                return self._know(key, slot, False, size, seen, noted)
            except OSError as e:
                self._failed(e)
                return None

    def _path(self, key: Key, fd: int) -> bytes:
        """By which the file is found again.  What is open by a name that is gone has a link of ours."""
        path = os.readlink(os.fsencode(f"/proc/self/fd/{fd}"))
        if not path.endswith(b" (deleted)"):
            return path
        for number, kept in self._kept.items():
            if key in kept:
                return os.fsencode(kept_as(self.directory, number, kept[key]))
        return os.fsencode(kept_as(self.directory, *self._keep(key, lambda path: files.link(fd, path))))

    def _know(self, key: Key, slot: int, new: bool, size: int, seen: Seen, noted: int = 0) -> File:
        noting = self._noting
        assert noting is not None
        noting.see(slot, seen)
        self._devices.add(key[0])
        saved, is_ordered = bytearray(-(-size // BLOCK)), key[0] == noting.ordered
        file = self.files[key] = File(slot, size, new, noting.times(slot), seen.links, saved=saved, ordered=is_ordered, noted=noted)
        return file

    def save(self, file: File, fd: int, start: int, end: int) -> None:
        """The contents from ``start`` to ``end`` are about to go: save what existed at the mark and was not saved yet."""
        end = min(end, file.size)
        if start >= end or (noting := self._noting) is None or file.saved.find(0, start // BLOCK, -(-end // BLOCK)) < 0:
            return
        with file.lock:
            first = start // BLOCK
            if first and file.saved[first - 1]:
                file.ahead = min(max(2 * file.ahead, CHUNK), AHEAD)
                end = min(max(end, start + file.ahead), file.size)
            else:
                file.ahead = 0
            if file.early is not None and start <= file.early.offsets.start < end:
                end = max(end, file.early.offsets.stop)
            try:
                with files.readable(fd) as source:
                    self._save(file, noting, source, first, -(-end // BLOCK))
                    if file.ahead > CHUNK:
                        self._save_early(file, noting, source, -(-end // BLOCK))
            except OSError as e:
                self._failed(e)

    def _save_early(self, file: File, noting: Generation, fd: int, block: int) -> None:
        at = block * BLOCK
        end = at + min(2 * file.ahead, AHEAD, file.size - at) // CHUNK * CHUNK
        if end > at and file.saved.find(1, block, end // BLOCK) < 0 and not files.hole(fd, at, end):
            file.early = noting.early(file.slot, fd, range(at, end, CHUNK))

    def _save(self, file: File, noting: Generation, fd: int, first: int, end: int) -> None:
        while (first := file.saved.find(0, first, end)) >= 0:
            last = file.saved.find(1, first, end)
            last = end if last < 0 else last
            at, until = first * BLOCK, min(last * BLOCK, file.size)
            while at < until:
                if until - at > CHUNK and (hole := files.hole(fd, at, until)):
                    file.noted = noting.append(r.Old(file.slot, at, hole, r.HOLE, 0))
                    at += hole
                elif file.early is not None and (old := file.early.piece(at, until)):
                    file.text = file.beside = noting.append(old)
                    at += old.size
                elif saved := noting.append_old(file.slot, fd, at, min(CHUNK, until - at)):
                    at += saved
                    file.text = noting.length
                    if saved > INLINE:
                        file.beside = file.text
                else:
                    break  # somebody has made it shorter
            file.saved[first:last] = b"\1" * (last - first)

    # -- around a change -----------------------------------------------------------------------------------------------------------------

    def begins(self, file: File, fd: int, peace: int, *, empties: bool = False) -> None:
        """A request is about to change the file; returns when the disk has what undoes it.

        ``peace``: see :attr:`File.peace`; what others do in a directory does not matter.  ``empties``: it takes all contents away, and
        overwrites none.
        """
        if (noting := self._noting) is not None:
            is_ordered = file.ordered and noting.in_order
            needed = max(file.beside, 0 if empties and is_ordered else file.text, 0 if is_ordered else file.noted)
            try:
                noting.secure(needed)
            except OSError as e:
                self._failed(e)
        with file.lock:
            if not file.changing:
                if not peace or peace != file.peace:
                    self._look_for_others(file, fd)
                    file.peace = peace
                file.times[0] = time.time_ns()
            file.changing += 1

    def _look_for_others(self, file: File, fd: int) -> None:
        st = os.stat(fd)
        if Seen(0, file.times[1], file.links).is_changed(st.st_ctime_ns, st.st_nlink) and self._noting is not None and not file.others:
            file.others = 1
            self._noting.others(file.slot)

    def ended(self, file: File) -> None:
        """Its contents, or names in it, have changed; or nothing."""
        self._changed = True
        with file.lock:
            file.changing -= 1
            now = file.times[1] = time.time_ns()
            file.times[0] = now if file.changing else 0

    def ended_all(self, file: File, fd: int) -> None:
        """Its attributes may have changed as well."""
        with file.lock:  # before it is said that nothing changes any more: we may be killed in between
            if self._noting is not None:
                st = os.stat(fd)
                file.links, (busy, done) = st.st_nlink, file.times
                self._noting.see(file.slot, Seen(busy, done, st.st_nlink, st.st_mode, st.st_uid, st.st_gid, file.others))
        self.ended(file)

    # -- names, while `names` is held ------------------------------------------------------------------------------------------------------

    def note(self, record: r.Record, directory: File) -> None:
        """A change of names, before it is done, or that it failed."""
        try:
            if self._noting is not None:
                directory.noted = self._noting.append(record)
        except OSError as e:
            self._failed(e)

    def made(self, key: Key, fd: int, *, is_directory: bool) -> None:
        """What the guest has just made."""
        with self._lock:
            noting = self._noting
            if noting is None:
                return
            try:
                slot = noting.slot()
                noting.append(r.New(slot, key))
                now = time.time_ns()
                if is_directory:
                    st = os.stat(fd)
                    self._know(key, slot, True, 0, Seen(0, now, st.st_nlink, st.st_mode, st.st_uid, st.st_gid))
                else:
                    self._know(key, slot, True, 0, Seen(0, now, 1))
            except OSError as e:
                self._failed(e)

    def keep(self, directory: int, name: bytes, st: os.stat_result) -> int:
        """A name that is about to be taken away: keep its file, if it existed at the mark; returns the number for the record."""
        key = st.st_dev, st.st_ino
        known = self.files.get(key)
        if self._noting is None or stat.S_ISDIR(st.st_mode) or (known is not None and known.new):
            return 0
        try:
            with self._lock, syscalls.as_root():
                return self._keep(key, lambda path: files.keep(directory, name, path))[1]
        except OSError as e:
            self._failed(e)
            return 0

    def _keep(self, key: Key, keep: Callable[[str], bool]) -> tuple[int, int]:
        """In which generation, and under which number.  ``keep`` tells whether it is a link."""
        noting = self._noting
        if noting is None:
            return 0, 0
        generation = noting.number
        links = self._kept[generation]
        if key not in links:
            number = noting.keep()
            is_link = keep(kept_as(self.directory, generation, number))
            noting.has_kept()
            if not is_link:
                return generation, number
            links[key] = number
            self.hidden[key] += 1
        return generation, links[key]

    def gone(self, key: Key, links: int) -> None:
        """A name was taken away; ``links``: how many names the file had before.  Its number may be another file's soon."""
        if links <= 1 and key not in self.hidden:
            self.files.pop(key, None)
