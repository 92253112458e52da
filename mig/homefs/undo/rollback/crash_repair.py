"""Repair an undo log after a power failure, so that it looks as if only the file server had been killed and can be rolled back as usual.

The log may end in torn records, or in records whose changes never started.  The last logged namespace changes may be missing on disk
(:mod:`.lost_steps`).  The recorded state of the guest's files is some seconds old.  Later changes are attributed to the guest,
unless another process may have written to the file (:mod:`mig.homefs.undo.writer.other_writers`); such a file must have exactly the
contents that the guest is known to have left.  A new mode or owner is the guest's only if it has recorded that it changes them.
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
from mig.homefs.undo.rollback import progress, rights
from mig.homefs.undo.rollback.doubts import Doubt
from mig.homefs.undo.rollback.history import NOTHING, History, Step, has_result, path_of, without_failed
from mig.homefs.undo.rollback.lost_steps import LostSteps, look
from mig.homefs.undo.writer import write_ordering
from mig.homefs.undo.writer.generation import GIVEN_UP, directory_of, is_intact, numbers_in, read_seen, read_sums, remove_generation

_SET_ID = stat.S_ISUID | stat.S_ISGID  # a write clears them


@dataclass
class _Torn:
    """A generation as found on disk after a power failure."""

    number: int
    path: str
    head: bytes
    records: list[r.Record]
    """The complete records, without changes that failed."""
    slots: bytearray
    settled: int
    """The last time at which all of ``slots`` was synced, in ns since 1970."""
    sums: bytearray = field(default_factory=bytearray)


def repair(
    directory: str, to: int, failed: int, *, booted: bool = False, user: rights.User = rights.ROOT, doubts: list[Doubt] | None = None
) -> list[str]:
    """Repair the log from the mark ``to`` on, and return the reasons if that is impossible.  Raises ``OSError``.

    ``failed`` is the latest possible time of the power failure, in ns since 1970; later changes are not the guest's.  ``doubts`` gets
    each file whose last change is taken for the guest's but may be another's.  For the other arguments
    see :func:`mig.homefs.undo.rollback.restore.undo`.
    """
    directory = os.path.realpath(directory)
    if (begun := progress.begun(directory)) is not None:
        to = min(to, begun)
        if progress.is_finished(directory):
            return []
    try:
        torn = _read(directory, to)
        if torn:
            _Repair(directory, torn, failed, booted, [] if doubts is None else doubts).run(user)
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
            if isinstance(record, r.Old) and record.position >= 0 and not is_intact(data.fileno(), record):
                if end <= length:
                    raise r.Damaged("old contents of a file have changed on the disk")
                continue  # they were not overwritten yet
            records.append(record)
    if end < length:
        raise r.Damaged("its end is missing")
    return _Torn(number, path, head, without_failed(records), bytearray(slots), settled, bytearray(read_sums(path)))


class _Repair:
    def __init__(self, directory: str, torn: list[_Torn], failed: int, booted: bool, doubts: list[Doubt]) -> None:
        self._booted, self._doubts = booted, doubts
        self._torn, self._again = torn, progress.came_back(directory)
        self._earlier, self._devices = progress.undone(directory), Devices()
        self._directory = os.fsencode(directory)
        self._same_rights: set[tuple[int, int]] = set()
        """The generations and slots of files whose mode and owner the guest has not changed."""
        self._touched: set[tuple[int, int]] = set()
        """Those of files whose timestamps show another's change, which only a checksum can prove harmless."""
        self._begun = progress.begun(directory) is not None
        self._unsettled = range(max(g.settled for g in torn) - r.COARSE_NS, failed)

    def run(self, user: rights.User) -> None:
        with rights.acting_as(user):
            self._complete_last_change()
            history = self._history()
            if lost := LostSteps(history, self._again if self._begun else None, booted=self._booted).find():
                self._cut(history, lost)
            self._update_slots(self._history())
        for g in reversed(self._torn):  # so that the log is only shorter if power fails in between
            if g.slots[0] != GIVEN_UP:
                r.SETTLED.pack_into(g.slots, r.SETTLED_AT, g.settled, 0)
                r.WRITTEN.pack_into(g.slots, r.WRITTEN_AT, 0)
            files.write_atomically(f"{g.path}/sums", bytes(g.sums))
            files.write_atomically(f"{g.path}/seen", bytes(g.slots))
            head = r.BEGINNING.pack(r.MAGIC, r.begun(g.head) + 1)  # another log than that of the tail
            files.write_atomically(f"{g.path}/log", head + b"".join(map(r.pack, g.records)))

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

    def _complete_last_change(self) -> None:
        """Append the result of the last namespace change if the log lacks it: for a creation, and for a rename that got ``EXDEV``.

        The file that a creation finds may also be an older one whose removal has not reached the disk; :class:`LostSteps` finds that out.
        """
        steps = [(step, g, n) for g, n, step in self._steps(self._history()) if isinstance(step.record, r.NAMES)]
        if not steps:
            return
        step, g, n = steps[-1]
        if isinstance(step.record, r.Make) and not has_result(g.records[n:]) and (st := look(path_of(step.place, step.name))) is not None:
            is_made = st.st_ctime_ns < self._unsettled.stop and stat.S_ISDIR(st.st_mode) == step.record.is_directory
            g.records.append(r.New(0, self._devices.then((st.st_dev, st.st_ino))) if is_made else r.Failed())
        elif _crosses_devices(step):
            g.records.append(r.Failed())
        g.records = without_failed(g.records)

    def _steps(self, history: History) -> Iterator[tuple[_Torn, int, Step]]:
        """Yield each step with its generation and the index of its record."""
        steps = iter(history.steps)
        for g in self._torn:
            for n in range(len(g.records)):
                yield g, n, next(steps)

    def _cut(self, history: History, lost: set[int]) -> None:
        """Remove the ``lost`` changes of names from the log, and correct the paths of files that were logged later."""
        names = {key: name for name, key in history.names.items() if key != NOTHING and name[1]}
        steps = enumerate(history.steps)
        never, nobody = set[Key](), set[tuple[int, int]]()
        for g in self._torn:
            left = list[r.Record]()
            for record in g.records:
                n, step = next(steps)
                missing = n in lost
                match step.record:
                    case r.New(key=key) if missing:
                        never.add(key)
                        continue
                    case r.Make() | r.Link() | r.Remove() | r.Rename() if missing:
                        continue
                    case r.Found(slot=slot, key=key) if key in never:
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

    def _update_slots(self, history: History) -> None:
        """Update the slots with the changes that happened after they were last synced."""
        slots, first = dict[Key, tuple[_Torn, int]](), list[tuple[_Torn, r.Found]]()
        all_slots = dict[Key, list[tuple[_Torn, int]]]()
        overwritten = {(g.number, record.slot) for g in self._torn for record in g.records if isinstance(record, r.Old)}
        self._same_rights = self._with_same_rights(history)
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
        at_rest = set[Key]()
        for path in [path_of(*name) for name in history.names] + [place.path() for place in history.directories]:
            try:
                st = look(path)
            except OSError:
                continue  # the undo reports it
            if st is not None and (slot_of := slots.get(key := (st.st_dev, st.st_ino))):
                self._note_doubt(all_slots[key], path, st)
                self._take(*slot_of, st.st_ctime_ns, st.st_mtime_ns, st.st_nlink, st.st_mode, st.st_uid, st.st_gid)
                at_rest |= {key} if st.st_ctime_ns < self._unsettled.start and stat.S_ISREG(st.st_mode) else set()
        for of_file in all_slots.values():
            _discard_checksums(of_file, is_touched=any((g.number, slot) in self._touched for g, slot in of_file))
        for g, found in first:
            if found.key not in at_rest or (g.number, found.slot) in overwritten:
                g.slots[found.slot * r.SLOT_SIZE + r.UNCHANGED_AT] = 0  # a request may have succeeded since that was on the disk

    def _note_doubt(self, slots: list[tuple[_Torn, int]], path: bytes, st: os.stat_result) -> None:
        """Record if the last change of a file came too late for the log to tell whose it is."""
        g, slot = slots[-1]
        was = r.Seen.at(g.slots, slot)
        if st.st_ctime_ns >= self._unsettled.stop:
            return  # a conflict
        # However old its timestamps are: data that is overwritten in place may reach the disk without them.
        is_open = any(g.slots[(at := slot * r.SLOT_SIZE + r.OPEN_AT) : at + 1]) and not any(r.Seen.at(h.slots, n).shared for h, n in slots)
        has_new_rights = was.mode and (was.mode & ~_SET_ID, was.uid, was.gid) != (st.st_mode & ~_SET_ID, st.st_uid, st.st_gid)
        if is_open or (has_new_rights and st.st_ctime_ns in self._unsettled and (g.number, slot) not in self._same_rights):
            self._doubts.append(Doubt(path, st, is_open))

    def _with_same_rights(self, history: History) -> set[tuple[int, int]]:
        steps = [(g, step.record) for g, _, step in self._steps(history) if isinstance(step.record, r.Found | r.New)]
        own = {f.key for g, f in steps if isinstance(f, r.New) or any(g.slots[(at := f.slot * r.SLOT_SIZE + r.RIGHTS_AT) : at + 1])}
        return {(g.number, f.slot) for g, f in steps if f.key not in own}

    def _take(self, g: _Torn, slot: int, ctime: int, mtime: int, links: int, mode: int, uid: int, gid: int) -> None:
        """Record these attributes as the state that the guest left, if their timestamps allow that."""
        later = [r.begun(other.head) for other in self._torn if other.number > g.number]
        done = (was := r.Seen.at(g.slots, slot)).done
        is_file = not r.is_directory(mode)
        is_others = is_file and later and later[0] < mtime <= ctime  # written after the next mark, of which that generation knows nothing
        if is_file and not later and not was.may_be_written(mtime) and done < ctime < self._unsettled.start:
            _left(g, slot, ctime, links, was.mode, was.uid, was.gid)  # another's change of metadata, while writers were watched
        elif not is_others and (ctime in self._unsettled or ctime <= done):
            is_fixed = (g.number, slot) in self._same_rights and was.mode
            if is_fixed and (was.mode & ~_SET_ID, was.uid, was.gid) != (mode & ~_SET_ID, uid, gid):
                mode, uid, gid = was.mode, was.uid, was.gid
            _left(g, slot, max(ctime, done), links, mode, uid, gid)
        left = r.Seen.at(g.slots, slot)._replace(others=was.others & r.TOUCHED)
        is_rolled_back = self._begun or any(u.when[0] <= ctime <= u.when[1] for u in self._earlier)
        if is_file and left.is_changed(ctime, mtime, links) and not is_rolled_back:
            self._touched.add((g.number, slot))


def _crosses_devices(step: Step) -> bool:
    """Return whether ``step`` is a rename to another device, except of a btrfs subvolume, which has its own number and can move."""
    if not isinstance(step.record, r.Rename) or step.into is None or step.place.key is None or step.into.key is None:
        return False
    return step.record.key[0] == step.place.key[0] != step.into.key[0]


def _discard_checksums(slots: list[tuple[_Torn, int]], *, is_touched: bool) -> None:
    """Discard a file's checksums, which may be older or newer than its contents, unless another process may have written to it."""
    shared = is_touched or any(r.Seen.at(g.slots, slot).shared for g, slot in slots)
    for g, slot in slots:
        if (contents := r.Contents.at(g.sums, slot)).state:
            r.CONTENTS.pack_into(g.sums, slot * r.SLOT_SIZE, *(contents._replace(xattrs=0) if shared else r.Contents()))
        elif r.Seen.at(g.slots, slot).shared:
            r.OTHERS.pack_into(g.slots, slot * r.SLOT_SIZE + r.SLOT.size - r.OTHERS.size, r.CHANGED)


def _left(g: _Torn, slot: int, done: int, links: int, mode: int, uid: int, gid: int) -> None:
    at = slot * r.SLOT_SIZE
    g.slots.extend(bytes(max(0, at + r.SLOT_SIZE - len(g.slots))))
    r.SLOT.pack_into(g.slots, at, 0, done, links, mode, uid, gid, r.Seen.at(g.slots, slot).others)
