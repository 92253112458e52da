"""Undoes what a guest has done to home's files since a mark, by its undo log alone.

First it is checked whether all is as the guest has left it.  Then the steps are undone, the newest first, each so that it may be done
again; how far it has come is written down, so that another process can go on if this one is killed.
"""

from __future__ import annotations

import logging
import os
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from mig.homefs.undo import emptied, files, progress, safe
from mig.homefs.undo import records as r
from mig.homefs.undo.conflicts import conflicts
from mig.homefs.undo.devices import Devices
from mig.homefs.undo.generation import Generation, check, directory_of, kept_as, numbers_in, read_seen, remove_generation
from mig.homefs.undo.history import NOTHING, History, Look, Name, Step
from mig.homefs.undo.places import Place
from mig.homefs.undo.progress import Progress
from mig.homefs.undo.records import Key
from mig.homefs.undo.tree import Tree

log = logging.getLogger(__name__)


@dataclass
class Result:
    """``conflicts``: why nothing at all was undone.  ``files``: how many files and directories are as they were again; ``bytes``: of
    contents written back."""

    conflicts: list[str] = field(default_factory=list)
    files: int = 0
    bytes: int = 0


def undo(directory: str, to: int, *, lasting: bool = False, trust: bool = False, booted: bool = False) -> Result:
    """Undo all since mark ``to``, whose log is empty afterwards.  Needs root.  Raises ``OSError``; when it is called again it goes on.

    ``lasting``: the log is there until all that was put back is on the disk.  ``trust``: what is left of a damaged log is undone.
    ``booted``: since the guest ran; what the boot has removed from /tmp is left out (:mod:`mig.homefs.undo.emptied`).
    """
    directory = os.path.realpath(directory)
    begun = progress.begun(directory)
    if begun is not None and begun != to:
        undo(directory, begun, lasting=lasting, booted=booted)
        begun = None
    numbers = [n for n in numbers_in(directory) if n >= to]
    if begun is None and to not in numbers:
        return Result([f"there is no mark {to}"])
    if begun is None and not trust and (why := _damaged(directory, numbers)):
        return Result(why)
    result, tree = Result(), Tree()
    try:
        if begun is None:
            history, why = _read(directory, numbers, tree.key)
            if found := why or conflicts(history, tree, booted=booted) or _split(directory, numbers, history):
                return Result(found)
            if history.settled is not None:
                _settle(directory_of(directory, numbers[-1]), history.settled)
        steps = Progress(directory, to)
        try:
            if steps.steps != progress.FINISHED:
                if begun is not None:
                    history, _ = _read(directory, numbers, None)
                work = Undoing(directory, history, tree, steps)
                work.run(booted=booted)
                result = work.result
                if lasting:
                    _write_out(history, os.stat(directory).st_dev)
                steps.finished()
        finally:
            steps.close()
    finally:
        tree.close()
    for number in reversed(numbers):
        remove_generation(directory, number)
    Generation(directory, to).close()
    progress.end(directory)
    return result


def _damaged(directory: str, numbers: list[int]) -> list[str]:
    for number in numbers:
        try:
            check(directory_of(directory, number))
        except r.Damaged as e:
            return [f"the log of what was changed after mark {number} is damaged: {e}"]
    return []


def _read(directory: str, numbers: list[int], look: Look | None) -> tuple[History, list[str]]:
    """These generations; and why they cannot be undone.  ``look``: see :meth:`History.add`."""
    earlier, devices = progress.undone(directory), Devices()
    history, why = History(os.fsencode(directory), [u.when for u in earlier]), list[str]()
    for number in numbers:
        path = directory_of(directory, number)
        given_up, slots = read_seen(path)
        if given_up:
            why.append(f"what was changed after mark {number} could not be noted: {given_up}")
            continue
        seen = partial(_seen, slots)
        try:
            written = Path(f"{path}/log").read_bytes()
            devices.learn(r.read(written))
            records = progress.translated(written, r.read(written), earlier)
            history.add(number, devices.translated(records), seen, look if number == numbers[-1] else None)
        except r.Damaged as e:
            why.append(f"the log of what was changed after mark {number} is damaged: {e}")
    return history, why


def _split(directory: str, numbers: list[int], history: History) -> list[str]:
    """Files that would come back without one of their names: the log is on another disk, so it has copies, and does not know that name."""
    device, copied = os.stat(directory).st_dev, set[Key]()
    for step in history.steps:
        if isinstance(step.record, (r.Remove, r.Rename)) and step.record.kept:
            key = step.record.key if isinstance(step.record, r.Remove) else step.record.replaced
            copied |= {key} if key and key[0] != device else set()
    if not copied:
        return []
    links = {s.record.key: s.record for s in reversed(history.steps) if isinstance(s.record, r.Found)}
    before, _ = _read(directory, numbers, None)
    for step in reversed(before.steps):
        before.take_back(step)
    known = Counter(before.names.values())
    return [
        f"{os.fsdecode(links[key].path)}: it has another name, and the undo log is on another disk"
        for key in copied & links.keys()
        if links[key].links > known[key]
    ]


def _write_out(history: History, device: int) -> None:
    devices = {step.record.key[0] for step in history.steps if isinstance(step.record, (r.Found, r.New))}
    try:
        safe.write_out(devices | {device})
    except OSError as e:
        log.warning("what was put back may not be on the disk yet: %s", e)


def _seen(slots: bytes, slot: int) -> r.Seen:
    return r.Seen(*r.SLOT.unpack_from(slots, slot * r.SLOT_SIZE))


def _settle(path: str, last: r.Record) -> None:
    old, whole = Path(f"{path}/log"), Path(f"{path}/log-whole")
    whole.write_bytes(r.without_torn(old.read_bytes()) + r.pack(last))
    whole.replace(old)


class Undoing:
    """The work itself."""

    def __init__(self, directory: str, history: History, tree: Tree, steps: Progress) -> None:
        self.result = Result()
        self._directory, self._history, self._tree, self._progress = directory, history, tree, steps
        self._names: dict[Key, set[Name]] | None = None
        self._old: dict[tuple[int, int], list[r.Old]] = {}

    def run(self, *, booted: bool) -> None:
        """All steps that are not undone yet."""
        before = self._progress.steps
        for n, step in enumerate(reversed(self._history.steps), 1):
            step.back()
            if isinstance(step.record, r.Old):
                self._old.setdefault((step.generation, step.record.slot), []).append(step.record)
            elif n > before and not isinstance(step.record, r.New):
                for place in (step.place, step.into) if booted else ():
                    self._recreate(place)
                self._undo(step)
                self._progress.done(n)

    def _recreate(self, place: Place | None) -> None:
        """Make a directory that a boot has removed, so that steps in it can be undone as usual."""
        if place is None or place.parent is None or not place.is_in(self._history.root):
            return
        if emptied.is_volatile(place.path()) and not os.path.lexists(place.path()):
            self._recreate(place.parent)
            self._tree.make_directory(place.parent, place.name)
            if place.key is not None:
                self._progress.came_back(place.key, now := self._tree.key(place.parent, place.name))
                place.key = now

    def _undo(self, step: Step) -> None:
        match step.record:
            case r.Found() as found:
                self._found(step, found)
            case r.Make(is_directory=is_directory):
                if (made := step.made) and self._remove(step.place, step.name, made, is_directory=is_directory):
                    self._progress.gone(made)
            case r.Link(key=key):
                self._remove(step.place, step.name, key, is_directory=False)
            case r.Remove(key=key, kept=kept):
                self._bring_back(step, step.place, step.name, key, kept, step.moved)
            case r.Rename() as rename:
                self._rename(step, rename)

    def _now(self, key: Key) -> Key:
        return self._progress.now(key)

    def _remove(self, place: Place, name: bytes, key: Key, *, is_directory: bool) -> bool:
        """Whether it was there."""
        if not self._tree.key(place, name) == self._now(key) != NOTHING:
            return False
        self.result.files += 1
        self._tree.remove(place, name, is_directory=is_directory)
        return True

    def _bring_back(self, step: Step, place: Place, name: bytes, key: Key, kept: int, directory: Place | None) -> None:
        """What the guest has deleted or replaced."""
        if self._tree.key(place, name) == self._now(key) or (directory is None and not kept):
            return  # it is there, or did not exist at the mark
        if directory is not None:
            self._tree.make_directory(place, name)
        elif not self._link(key, place, name):
            if self._progress.goes_on and self._tree.key(place, name) != NOTHING:
                self._tree.remove(place, name, is_directory=False)  # a copy, which power has failed to tell of
            files.bring_back(kept_as(self._directory, step.generation, kept), self._tree.fd(place), name)
        self.result.files += 1
        now = self._tree.key(place, name)
        self._progress.came_back(key, now)
        if directory is not None:
            directory.key = now

    def _link(self, key: Key, place: Place, name: bytes) -> bool:
        """Give the name to the file, if that is to be found by another one: where the log had to copy, it would come back as several."""
        if self._names is None:
            self._names = self._history.names_of_files()
        for other, its_name in self._names.get(key, ()):
            if other.is_in(self._history.root) and self._tree.key(other, its_name) == self._now(key):
                self._tree.link(other, its_name, place, name)
                return True
        return False

    def _rename(self, step: Step, rename: r.Rename) -> None:
        assert step.into is not None
        # files that did not exist at the mark may be missing
        there = self._tree.key(step.into, rename.new_name) == self._now(rename.key)
        other = rename.exchange and rename.replaced and self._tree.key(step.place, rename.name) == self._now(rename.replaced)
        if there:
            self._tree.rename(step.into, rename.new_name, step.place, rename.name, exchange=bool(other))
        elif other:
            self._tree.rename(step.place, rename.name, step.into, rename.new_name, exchange=False)
        if rename.replaced and not rename.exchange:
            self._bring_back(step, step.into, rename.new_name, rename.replaced, rename.kept, step.replaced)

    def _found(self, step: Step, found: r.Found) -> None:
        """All that came after is undone: the file is where it was, and so are its old contents."""
        old = self._old.pop((step.generation, found.slot), [])
        with self._tree.opened(step.place, step.name, self._now(found.key)) as fd:
            if fd < 0:
                return  # it had no name at the mark, and is not open any more
            self.result.files += 1
            if old or (os.stat(fd).st_size != found.size and not r.is_directory(found.mode)):
                with open(f"{directory_of(self._directory, step.generation)}/data", "rb") as data:
                    self.result.bytes += files.write_back(fd, found.size, old, data.fileno())
            files.set_attributes(fd, found, times=step.place not in self._history.busy or bool(step.name))
