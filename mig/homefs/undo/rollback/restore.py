"""Roll back a guest's changes to home's files since a checkpoint mark, using only its undo log.

First all files are checked for conflicts.  Then the steps are undone, newest first.  Each is idempotent and progress is recorded, so
another process can resume if this one is killed.

Only the log itself is read and written as root.  Home's files are examined and changed as the guest's user.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.devices import Devices
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback import progress, renumbering, retained_dirs, volatile_dirs
from mig.homefs.undo.rollback.conflicts import ConflictCheck
from mig.homefs.undo.rollback.history import History, Look
from mig.homefs.undo.rollback.lost_steps import handle_of
from mig.homefs.undo.rollback.progress import Progress
from mig.homefs.undo.rollback.rights import ROOT, User, acting_as
from mig.homefs.undo.rollback.steps import ConcurrentWrite, Rollback
from mig.homefs.undo.rollback.tree import Tree
from mig.homefs.undo.writer import durable
from mig.homefs.undo.writer.generation import Generation, check, directory_of, kept_as, numbers_in, read_seen, read_sums, remove_generation
from mig.kernel import syscalls

log = logging.getLogger(__name__)
_MOST_CONFLICTS = 20
"""The number of conflicts that are named. The list must fit into a message and an event."""


@dataclass
class Result:
    """The outcome of a rollback: the ``conflicts`` that prevented it, or the number of ``files`` restored and of ``bytes`` written."""

    conflicts: list[str] = field(default_factory=list)
    files: int = 0
    bytes: int = 0
    doubts: list[str] = field(default_factory=list)
    """Warnings about others' changes that the rollback has, or may have, removed (:mod:`mig.homefs.undo.rollback.doubts`)."""

    def __post_init__(self) -> None:
        if (more := len(self.conflicts) - _MOST_CONFLICTS) > 1:
            self.conflicts = [*self.conflicts[:_MOST_CONFLICTS], f"and {more} more"]


def undo(
    directory: str, to: int, *, user: User = ROOT, root: str = "/", lasting: bool = False, trust: bool = False, booted: bool = False,
    watched: bool = False, unshared: Collection[Key] = (),
) -> Result:  # fmt: skip
    """Undo all changes since the mark ``to``, leaving its generation empty.  Needs root.  Raises ``OSError``; calling it again resumes.

    ``user`` is the guest's user, ``root`` the tree that the guest sees.  ``lasting``: keep the log until the restored files are on disk.
    ``trust``: undo what is left of a damaged log.  ``booted``: home has rebooted since the guest ran, so skip what the boot removed from
    /tmp (:mod:`mig.homefs.undo.rollback.volatile_dirs`).  ``watched``: the writer of the newest generation still watches for other writers.
    ``unshared``: the files of which it knows that they have had none.
    """
    directory = os.path.realpath(directory)
    begun = progress.begun(directory)
    if begun is not None and begun != to:
        if (earlier := undo(directory, begun, user=user, root=root, lasting=lasting, booted=booted)).conflicts:
            return earlier
        begun = None
    numbers = [n for n in numbers_in(directory) if n >= to]
    if begun is None and to not in numbers:
        return Result([f"there is no mark {to}"])
    if begun is None and not trust and (why := _damaged(directory, numbers)):
        return Result(why)
    try:
        renumbering.follow(directory, user)
    except r.Damaged as e:
        return Result([str(e)])
    result = Result()
    with contextlib.ExitStack() as held:
        held.callback((tree := Tree(root)).close)
        data = functools.cache(functools.partial(_data, directory, held))
        if begun is None:
            look: Look = functools.partial(volatile_dirs.look_after_boot, tree.key) if booted else tree.key
            history, why = read_history(directory, numbers, user, look)
            if booted and not why:
                why = _moved_in(directory, numbers, user, look)
            watched = watched and numbers == [to]
            history.unshared.update(unshared if watched else ())
            if found := why or _check(directory, ConflictCheck(directory, history, tree, data, booted=booted), user, watched=watched):
                return Result(found)
            if found := _split(directory, numbers, history, user, booted=booted):
                return Result(found)
            if history.settled is not None:
                _settle(directory_of(directory, numbers[-1]), history.settled)
        held.callback((steps := Progress(directory, to)).close)
        checked, stopped, result.doubts = progress.checked(directory)
        if steps.steps != progress.FINISHED:
            if begun is not None:
                history, _ = read_history(directory, numbers, user, None)
            if stopped:
                return Result([stopped])
            work = Rollback(directory, history, tree, steps, data, checked, _lost_s(directory, to, history))
            try:
                with acting_as(user):
                    work.run(booted=booted)
            except ConcurrentWrite as e:
                progress.note_checked(directory, {}, stopped := f"{e}; some of the job's other files are put back already")
                return Result([stopped])
            result.files, result.bytes = work.files, work.bytes
            renumbering.note(directory, {now[0] for now in steps.again.values()}, (place.path() for place in history.directories), user)
            if lasting:
                _write_out(history, os.stat(directory).st_dev)
            steps.finished()
    for number in reversed(numbers):
        remove_generation(directory, number)
    Generation(directory, to).close()
    progress.end(directory)
    return result


def _data(directory: str, held: contextlib.ExitStack, number: int) -> int:
    with syscalls.as_root():
        held.callback(os.close, fd := os.open(f"{directory_of(directory, number)}/data", os.O_RDONLY | os.O_CLOEXEC))
    return fd


def _check(directory: str, check: ConflictCheck, user: User, *, watched: bool) -> list[str]:
    in_use = retained_dirs.in_use(check.retainable())
    with acting_as(user):
        found = check.conflicts(in_use)
    if not found:
        progress.note_checked(directory, check.checked, warnings=check.warnings(watched=watched))
    return found


def _moved_in(directory: str, numbers: list[int], user: User, look: Look) -> list[str]:
    history, _ = read_history(directory, numbers, user, look)
    with acting_as(user):
        return volatile_dirs.moved_in(history, look)


def _lost_s(directory: str, mark: int, history: History) -> float:
    """Return the seconds from the mark to the guest's last change."""
    with open(f"{directory_of(directory, mark)}/log", "rb") as f:
        begun = r.begun(f.read(r.BEGINNING.size))
    return max([0, *(left.done - begun for left in history.left.values())]) / 1e9


def _damaged(directory: str, numbers: list[int]) -> list[str]:
    for number in numbers:
        try:
            check(directory_of(directory, number))
        except r.Damaged as e:
            return [f"the log of what was changed after mark {number} is damaged: {e}"]
    return []


def read_history(directory: str, numbers: list[int], user: User, look: Look | None) -> tuple[History, list[str]]:
    """Return the history of the generations ``numbers``, and any reasons why they cannot be undone.  ``look``: see :meth:`History.add`."""
    earlier, devices = progress.undone(directory), Devices()
    history, why = History(os.fsencode(directory), [u.when for u in earlier]), list[str]()
    for number in numbers:
        path = directory_of(directory, number)
        given_up, slots = read_seen(path)
        if given_up:
            why.append(f"the changes after mark {number} could not be logged: {given_up}")
            continue
        seen: Callable[[int], r.Seen] = functools.partial(r.Seen.at, slots)
        contents = functools.partial(r.Contents.at, read_sums(path))
        try:
            written = Path(f"{path}/log").read_bytes()
            with acting_as(user):
                devices.learn(r.read(written))
                records = progress.translated(written, r.read(written), earlier)
                history.add(number, devices.translated(records), seen, look if number == numbers[-1] else None, contents, handle_of)
        except r.Damaged as e:
            why.append(f"the log of what was changed after mark {number} is damaged: {e}")
    return history, why


def _split(directory: str, numbers: list[int], history: History, user: User, *, booted: bool) -> list[str]:
    """Return a conflict for each deleted file that would be split from another hard link, because the log has only a copy: it is on
    another disk and no handle leads to the file, or it is a replica.
    """
    copied = set[Key]()
    for step in history.steps:
        if isinstance(step.record, (r.Remove, r.Rename)) and step.record.kept:
            key = step.record.key if isinstance(step.record, r.Remove) else step.record.replaced
            with contextlib.suppress(FileNotFoundError):  # the conflict check has reported it, if it matters
                st = os.lstat(kept_as(directory, step.generation, step.record.kept))
                copied |= {key} if key and key != (st.st_dev, st.st_ino) else set()
    for key in copied & history.kept.keys():
        generation, number, path = history.kept[key]
        with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as held:
            held.callback(os.close, fd := files.open_kept(kept_as(directory, generation, number), key, path))
            if ((st := os.stat(fd)).st_dev, st.st_ino) == key:
                copied.remove(key)
    if not copied:
        return []
    links = {s.record.key: s.record for s in reversed(history.steps) if isinstance(s.record, r.Found) and not s.refused}
    before, _ = read_history(directory, numbers, user, None)
    for step in reversed(before.steps):
        before.revert(step)
    known = Counter(before.names.values())
    return [
        f"{os.fsdecode(links[key].path)}: it has another name, and the undo log is on another disk"
        for key in copied & links.keys()
        if links[key].links > known[key] and not (booted and volatile_dirs.is_lost(links[key].path))
    ]


def _write_out(history: History, device: int) -> None:
    devices = {step.record.key[0] for step in history.steps if isinstance(step.record, (r.Found, r.New))}
    try:
        durable.write_out(durable.local(devices | {device}))
    except OSError as e:
        log.warning("the restored files may not be on the disk yet: %s", e)


def _settle(path: str, last: r.Record) -> None:
    file = Path(f"{path}/log")
    files.write_atomically(file, r.without_torn(file.read_bytes()) + r.pack(last))
