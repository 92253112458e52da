"""Makes an undo log what it would be if the file server had been killed, and not all of the machine, so that it can be undone as ever.

A power failure leaves more to doubt.  The log may end in records that are torn, or whose changes were not begun.  Changes of names that it
tells of may be missing on the disk: the last ones, as file systems keep their order.  How the guest has left its files is known for some
moment before; what has changed since then is taken for the guest's, unless somebody else may have written to the file
(:mod:`mig.homefs.undo.writer.other_writers`).  Such a file must have exactly the contents that the guest is known to have left.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.devices import Devices
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback import progress, rights, volatile_dirs
from mig.homefs.undo.rollback.dir_paths import Place
from mig.homefs.undo.rollback.history import NOTHING, History, Name, Step, is_told, path_of, without_failed
from mig.homefs.undo.writer import write_ordering
from mig.homefs.undo.writer.generation import GIVEN_UP, directory_of, is_there, numbers_in, read_seen, read_sums, remove_generation


@dataclass
class _Torn:
    """A generation as it was found."""

    number: int
    path: str
    head: bytes
    records: list[r.Record]
    """All that is whole, without what failed."""
    slots: bytearray
    settled: int
    """When all of ``slots`` was on the disk."""
    sums: bytearray = field(default_factory=bytearray)


def mend(directory: str, to: int, failed: int, *, booted: bool = False, user: rights.User = rights.ROOT) -> list[str]:
    """Mend the log from mark ``to`` on, after a power failure; returns why that is not possible.  Raises ``OSError``.

    ``failed``: when that was at the latest, ns since 1970.  What was changed later is not the guest's.  The rest: as in
    :func:`mig.homefs.undo.rollback.restore.undo`.
    """
    directory = os.path.realpath(directory)
    if (begun := progress.begun(directory)) is not None:
        to = min(to, begun)
        if progress.is_finished(directory):
            return []
    try:
        torn = _read(directory, to)
        if torn:
            _Mending(directory, torn, failed, booted).run(user)
    except r.Damaged as e:
        return [f"the log of what the job has changed since is damaged: {e}"]
    progress.begin_again(directory)
    return []


def _read(directory: str, to: int) -> list[_Torn]:
    found = [_generation(directory, n) for n in numbers_in(directory) if n >= to]
    while len(found) > 1 and not found[-1].head:  # nothing was changed after its mark
        remove_generation(directory, found.pop().number)
    if any(not g.head for g in found):
        raise r.Damaged("a part of it is missing")
    return found


def _generation(directory: str, number: int) -> _Torn:
    path = directory_of(directory, number)
    try:
        log = write_ordering.with_tail(path)
        given_up, slots = read_seen(path)
    except FileNotFoundError:
        return _Torn(number, path, b"", [], bytearray(), 0)
    slots = slots.ljust(r.SLOT_SIZE, b"\0")
    settled, length = (0, 0) if given_up else r.SETTLED.unpack_from(slots, r.SETTLED_AT)
    head = log[: r.BEGINNING.size]
    if not any(head):
        return _Torn(number, path, b"", [], bytearray(slots), settled)
    records, end = list[r.Record](), r.BEGINNING.size
    with open(f"{path}/data", "rb") as data:
        for record, end in r.whole(log):
            if isinstance(record, r.Old) and record.position >= 0 and not is_there(data.fileno(), record):
                if end <= length:
                    raise r.Damaged("old contents of a file have changed on the disk")
                continue  # they were not overwritten yet
            records.append(record)
    if end < length:
        raise r.Damaged("its end is missing")
    return _Torn(number, path, head, without_failed(records), bytearray(slots), settled, bytearray(read_sums(path)))


class _Mending:
    def __init__(self, directory: str, torn: list[_Torn], failed: int, booted: bool) -> None:
        self._booted = booted
        self._torn, self._again = torn, progress.came_back(directory)
        self._earlier, self._devices = progress.undone(directory), Devices()
        self._directory = os.fsencode(directory)
        self._begun = progress.begun(directory) is not None
        self._unsettled = range(max(g.settled for g in torn) - r.COARSE_NS, failed)

    def run(self, user: rights.User) -> None:
        with rights.acting_as(user):
            self._tell_last()
            history = self._history()
            if (done := self._done(history)) < len(history.steps):
                self._cut(history, done)
            self._see(self._history())
        for g in reversed(self._torn):  # so that the log is only shorter if power fails in between
            if g.slots[0] != GIVEN_UP:
                r.SETTLED.pack_into(g.slots, r.SETTLED_AT, g.settled, 0)
                r.WRITTEN.pack_into(g.slots, r.WRITTEN_AT, 0)
            _write(f"{g.path}/sums", bytes(g.sums))
            _write(f"{g.path}/seen", bytes(g.slots))
            head = r.BEGINNING.pack(r.MAGIC, r.begun(g.head) + 1)  # another log than that of the tail
            _write(f"{g.path}/log", head + b"".join(map(r.pack, g.records)))
            files.sync(g.path)

    def _history(self) -> History:
        history = History(self._directory, [u.when for u in self._earlier])
        for g in self._torn:
            self._devices.learn(g.records)
            records = list(progress.translated(g.head, g.records, self._earlier))
            try:
                history.add(g.number, self._devices.translated(records), lambda _: r.Seen(0, 0, 0), None)
            except KeyError as e:
                raise r.Damaged("a directory is missing in it") from e
        return history

    # -- names ---------------------------------------------------------------------------------------------------------------------------

    def _tell_last(self) -> None:
        """What the last change of names has made may not be told any more."""
        steps = [(step, g, n) for g, n, step in self._steps(self._history()) if isinstance(step.record, r.NAMES)]
        if not steps:
            return
        step, g, n = steps[-1]
        if isinstance(step.record, r.Make) and not is_told(g.records[n:]) and (st := _look(path_of(step.place, step.name))) is not None:
            g.records.append(r.New(0, self._devices.then((st.st_dev, st.st_ino))) if st.st_ctime_ns < self._unsettled.stop else r.Failed())
            g.records = without_failed(g.records)

    def _steps(self, history: History) -> Iterator[tuple[_Torn, int, Step]]:
        """Each with the place of its record."""
        steps = iter(history.steps)
        for g in self._torn:
            for n in range(len(g.records)):
                yield g, n, next(steps)

    def _done(self, history: History) -> int:
        """How many steps are on the disk: after them all names are as they are there.

        All, if others have changed some: that is found out later.  But if power has failed again while files were put back, one step may be
        half undone, and is to be undone once more.
        """
        wrong = {name for name in history.names if not self._is_right(history, name)}
        steps, best, fewest = len(history.steps), len(history.steps), len(wrong)
        for n in range(steps, 0, -1):
            if not wrong:
                return n
            step = history.steps[n - 1]
            history.take_back(step)
            changed = history.names if step.moved or step.replaced else {name for name, _ in step.named}
            wrong = (wrong - set(changed)) | {name for name in changed if not self._is_right(history, name)}
            if len(wrong) < fewest:
                best, fewest = n - 1, len(wrong)
        if not wrong or not self._begun:
            return steps if wrong else 0
        if fewest > 1:
            raise r.Damaged("power has failed again while files were put back")
        return next((n for n in range(best, steps) if isinstance(history.steps[n].record, r.NAMES)), steps - 1) + 1

    def _is_right(self, history: History, name: Name) -> bool:
        key = history.names[name]
        if self._booted and volatile_dirs.is_volatile(path_of(*name)) and _key(*name) == NOTHING:
            return True
        return not name[0].is_in(history.root) or _key(*name) in (key, self._again.get(key, key))

    def _cut(self, history: History, done: int) -> None:
        """Take the steps out of the log that are not on the disk.  Files that were noted later are where they were before, or nowhere."""
        names = {key: name for name, key in history.names.items() if key != NOTHING and name[1]}
        steps, missing = enumerate(history.steps), False
        never, nobody = set[Key](), set[tuple[int, int]]()
        for g in self._torn:
            left = list[r.Record]()
            for record in g.records:
                n, step = next(steps)
                if isinstance(record, r.NAMES):
                    missing = n >= done
                match step.record:
                    case r.New(key=key) if missing:
                        never.add(key)
                        continue
                    case r.Make() | r.Link() | r.Remove() | r.Rename() if missing:
                        continue
                    case r.Found(slot=slot, key=key) if key in never and key not in names:
                        nobody.add((g.number, slot))
                        continue
                    case r.Old(slot=slot) if (g.number, slot) in nobody:
                        continue
                if missing and isinstance(record, r.Found) and not record.path.startswith(self._directory):
                    assert isinstance(step.record, r.Found)
                    record = record._replace(path=path_of(*names.get(step.record.key, (step.place, step.name))))
                left.append(record)
            g.records = left

    # -- how files were left -------------------------------------------------------------------------------------------------------------

    def _see(self, history: History) -> None:
        """What has changed since it was noted how the guest had left its files."""
        slots, first = dict[Key, tuple[_Torn, int]](), list[tuple[_Torn, r.Found]]()
        all_slots = dict[Key, list[tuple[_Torn, int]]]()
        overwritten = {(g.number, record.slot) for g in self._torn for record in g.records if isinstance(record, r.Old)}
        for g, _, step in self._steps(history):
            match step.record:
                case r.Found(slot=slot, key=key) as found:
                    if not r.Seen.at(g.slots, slot).done:  # it has not reached the disk
                        _left(g, slot, found.ctime, found.links, found.mode, found.uid, found.gid)
                    if key in slots:
                        self._take(*slots[key], found.ctime, found.mtime, found.links, found.mode, found.uid, found.gid)
                    slots[key] = g, slot
                    first.append((g, found))
                    all_slots.setdefault(key, []).append((g, slot))
                case r.New(slot=slot, key=key) if slot:
                    slots[key] = g, slot
                    all_slots.setdefault(key, []).append((g, slot))
        for of_file in all_slots.values():
            _distrust(of_file)
        at_rest = set[Key]()
        for path in [path_of(*name) for name in history.names] + [place.path() for place in history.directories]:
            try:
                st = _look(path)
            except OSError:
                continue  # the undo reports it
            if st is not None and (slot_of := slots.get(key := (st.st_dev, st.st_ino))):
                self._take(*slot_of, st.st_ctime_ns, st.st_mtime_ns, st.st_nlink, st.st_mode, st.st_uid, st.st_gid)
                at_rest |= {key} if st.st_ctime_ns < self._unsettled.start and stat.S_ISREG(st.st_mode) else set()
        for g, found in first:
            if found.key not in at_rest or (g.number, found.slot) in overwritten:
                g.slots[found.slot * r.SLOT_SIZE + r.UNCHANGED_AT] = 0  # a request may have succeeded since that was on the disk

    def _take(self, g: _Torn, slot: int, ctime: int, mtime: int, links: int, mode: int, uid: int, gid: int) -> None:
        """The file is like this: the guest has left it so, if it may have."""
        later = [r.begun(other.head) for other in self._torn if other.number > g.number]
        done = r.Seen.at(g.slots, slot).done
        if later and later[0] < mtime <= ctime and not r.is_directory(mode):
            return  # written after the next mark, by somebody of whom that generation knows nothing
        if ctime in self._unsettled or ctime <= done:
            _left(g, slot, max(ctime, done), links, mode, uid, gid)


def _distrust(slots: list[tuple[_Torn, int]]) -> None:
    """The checksums of a file may be older or newer than its contents.  Where nobody else can have written they are not needed."""
    shared = any(r.Seen.at(g.slots, slot).shared for g, slot in slots)
    for g, slot in slots:
        if (contents := r.Contents.at(g.sums, slot)).state:
            r.CONTENTS.pack_into(g.sums, slot * r.SLOT_SIZE, *(contents._replace(xattrs=0) if shared else r.Contents()))
        elif r.Seen.at(g.slots, slot).shared:
            r.OTHERS.pack_into(g.slots, slot * r.SLOT_SIZE + r.SLOT.size - r.OTHERS.size, 1)


def _left(g: _Torn, slot: int, done: int, links: int, mode: int, uid: int, gid: int) -> None:
    at = slot * r.SLOT_SIZE
    g.slots.extend(bytes(max(0, at + r.SLOT_SIZE - len(g.slots))))
    r.SLOT.pack_into(g.slots, at, 0, done, links, mode, uid, gid, r.Seen.at(g.slots, slot).others)


def _look(path: bytes) -> os.stat_result | None:
    try:
        return rights.reading(lambda: os.lstat(path))
    except (FileNotFoundError, NotADirectoryError):
        return None


def _key(place: Place, name: bytes) -> Key:
    """What a name leads to."""
    st = _look(path_of(place, name))
    return NOTHING if st is None else (st.st_dev, st.st_ino)


def _write(file: str, content: bytes) -> None:
    with open(f"{file}-whole", "wb") as f:
        f.write(content)
        f.flush()
        os.fsync(f.fileno())
    os.replace(f"{file}-whole", file)
