"""The guest's changes since a checkpoint mark, replayed from the undo log: each step, and the state in which it must have left the
files.  No I/O.
"""

from __future__ import annotations

import contextlib
import stat
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from mig.homefs.undo import records as r
from mig.homefs.undo.checksum import Version, is_decisive
from mig.homefs.undo.records import Key, Seen
from mig.homefs.undo.rollback.dir_paths import Directory
from mig.kernel import timestamps

Name = tuple[Directory, bytes]
NOTHING: Key = (0, 0)
"""The key of a name that does not exist."""
Look = Callable[[Directory, bytes], Key]


@dataclass(eq=False)
class Step:
    """One log record, with the directories that it refers to resolved."""

    generation: int
    record: r.Record
    place: Directory = field(default_factory=Directory)
    name: bytes = b""
    into: Directory | None = None
    moved: Directory | None = None
    """The directory that was made, removed or renamed."""
    replaced: Directory | None = None
    made: Key | None = None
    named: list[tuple[Name, Key]] = field(default_factory=list)
    """The names that this step changed, each with its previous file."""
    refused: bool = False
    """For a :class:`r.Found`: whether all requests to change the file failed, so that there is nothing to undo."""
    version: Version | None = None
    """For a :class:`r.Found` of a regular file: what this generation recorded about its contents."""

    @property
    def held(self) -> int:
        """The value of :attr:`r.Found.held`.  Logs of version 0.1 lack it; there any file that was only appended to counts as inherited."""
        assert isinstance(self.record, r.Found)
        if self.record.held != r.UNKNOWN:
            return self.record.held
        return r.CLOSED | r.GRANTED if self.version is not None and not self.version.old else 0

    def revert(self) -> None:
        """Revert this step in the in-memory directory tree."""
        match self.record:
            case r.Make(is_directory=True):
                self.place.take(self.name)
            case r.Remove() if self.moved:
                self.place.put(self.name, self.moved)
            case r.Rename(new_name=new_name) if self.into:
                if self.moved:
                    self.into.take(new_name)
                if self.replaced and self.record.exchange:
                    self.place.take(self.name)
                if self.moved:
                    self.place.put(self.name, self.moved)
                if self.replaced:
                    self.into.put(new_name, self.replaced)


class History:
    """The steps and expected file states of an undo log, built by adding its generations oldest first."""

    def __init__(self, log_directory: bytes, restored: Sequence[tuple[int, int]] = ()) -> None:
        """``restored`` lists the time ranges of earlier rollbacks, whose changes to files are no conflicts."""
        self.root = Directory()
        self.steps: list[Step] = []
        self.names: dict[Name, Key] = {}
        """What each name that the guest has touched must lead to now."""
        self.left: dict[Key, Seen] = {}
        """The state after the guest's last change, for each file that has a name."""
        self.contents: dict[Key, r.Contents] = {}
        """The size and checksum of each file after the guest's last change."""
        self.versions: dict[Key, list[Version]] = {}
        """What the guest has done to the contents of each file, oldest first."""
        self.kept: dict[Key, tuple[int, int, bytes]] = {}
        """Generation and number under which each deleted file is kept, and its path."""
        self.conflicts: dict[bytes, str] = {}
        """The changes that others made between two changes of the guest, as a message for each path."""
        self.directories: set[Directory] = set()
        """Directories whose attributes or entries the guest has changed."""
        self.made: set[Directory] = set()
        """Directories that the guest has made."""
        self.busy: set[Directory] = set()
        """Directories in which others change names, too."""
        self.staying: set[Directory] = set()
        """Directories that the guest has made, and others use."""
        self.set_attributes: set[Directory] = set()
        """Directories whose mode, owner or extended attributes the guest may have changed."""
        self.others_attributes: set[Directory] = set()
        """Directories whose attributes only others have changed.  The rollback leaves those attributes alone."""
        self.reset: set[Key] = set()
        """Files whose attributes the rollback resets, because the guest has set them, or has created or deleted the file."""
        self.masked: set[Key] = set()
        """Files whose attributes others had changed before the guest's last change."""
        self.unproven: set[Key] = set()
        """Files with a new ctime, for which :meth:`is_changed` had to rely on the mtime and the watch for other writers."""
        self.unshared: set[Key] = set()
        """Files that only the guest has written, whatever their timestamps say (:mod:`mig.homefs.undo.writer.sole_writer`)."""
        self.settled: r.Record | None = None
        """A record to append to the newest generation, stating whether its last change took place."""
        self._new = set[Key]()
        self._own, self._restored = log_directory, restored
        self._directories: dict[int, Directory] = {}

    def add(
        self,
        generation: int,
        records: Iterable[r.Record],
        seen: Callable[[int], Seen],
        look: Look | None,
        contents: Callable[[int], r.Contents] = lambda slot: r.Contents(),
        handle: Callable[[bytes], bytes] = lambda path: b"",
    ) -> None:
        """Add the records of one generation; ``seen`` and ``contents`` return its slots.

        For the newest generation pass ``look``, which looks a name up on disk: the server may have been killed before making the last
        change.  ``handle`` returns the file handle for a path.
        """
        self._directories, slots, versions, first = {}, dict[Key, int](), dict[int, Version](), len(self.steps)
        done = without_failed(records)
        names = [n for n, record in enumerate(done) if isinstance(record, r.NAMES)]
        make: Step | None = None
        for n, record in enumerate(done):
            step = Step(generation, record)
            if isinstance(record, r.Found):
                step.refused = bool((left := seen(record.slot)).unchanged and not left.busy)
                if not step.refused and _sets_attributes(record, left, contents(record.slot)):
                    self.reset.add(record.key)
                if stat.S_ISREG(record.mode) and not step.refused:
                    step.version = versions[record.slot] = Version(generation, record.size, contents(record.slot), mtime=record.mtime)
                    step.version.is_write_only = left.writers == r.WRITE_ONLY
                    is_same = record.key not in slots and (record.key in self.left or record.path.startswith(self._own))
                    self.versions[record.key] = [*(self.versions.get(record.key, ()) if is_same else ()), step.version]
            elif isinstance(record, r.Old) and record.slot in versions:
                versions[record.slot].old.append(record)
            if isinstance(record, r.New):
                assert make is not None
                self.versions[record.key] = [Version(generation, 0, contents(record.slot))]
                self._made(make, record, slots)
            elif isinstance(record, r.NAMES) and look is not None and n == names[-1] and not self._was_done(done, n, look, handle):
                self.settled = r.Failed()
                continue
            elif not isinstance(record, r.Old):
                self._step(step)
            if isinstance(record, r.Make):
                make = step
                if look is not None and not has_result(done[n:]):
                    self.settled = r.New(0, look(step.place, step.name))
                    self._made(step, self.settled, slots)
                    self.versions.pop(self.settled.key, None)
            if isinstance(record, (r.Found, r.New)) and record.slot and not step.refused:
                slots[record.key] = record.slot
            self.steps.append(step)
        if isinstance(self.settled, r.New):
            self.steps.append(Step(generation, self.settled))  # as whoever reads the log again will find it
        for step in self.steps[first:]:
            if isinstance(step.record, r.Found) and (step.held & r.CLOSED or step.record.path.startswith(self._own)):
                step.place.closed.add(step.name)
            if isinstance(found := step.record, r.Found) and r.is_directory(found.mode) and not step.refused:
                left, its = seen(found.slot), contents(found.slot)
                # rsync sets what is there already, which is no reason for a conflict
                if _sets_attributes(found, left._replace(rights=0) if its.xattrs and not left.busy else left, its):
                    self.set_attributes.add(step.place)
        named = set(self.names.values())
        self.contents |= {key: contents(slot) for key, slot in slots.items()}
        self.left |= {key: seen(slot) for key, slot in slots.items()}
        self.masked |= {key for key in slots if self.left[key].others & r.ATTRIBUTES}
        self.reset |= self._new | self.kept.keys()
        self.left = {key: state for key, state in self.left.items() if key in named or r.is_directory(state.mode)}

    def _was_done(self, records: list[r.Record], n: int, look: Look, handle: Callable[[bytes], bytes]) -> bool:
        """Return whether ``records[n]``, the last logged change of a name, took place."""
        change = records[n]
        assert isinstance(change, r.NAMES)
        if has_result(records[n:]):
            return True
        try:
            directory, name = (change.new_directory, change.new_name) if isinstance(change, r.Rename) else (change.directory, change.name)
            now = look(self._directories[directory], name)
        except OSError:  # a boot has removed the name, or others have moved the directory, which is found out later
            if isinstance(change, r.Rename):
                with contextlib.suppress(OSError):
                    return look(self._directories[change.directory], change.name) != change.key
            return not isinstance(change, r.Make)
        match change:
            case r.Make():
                return now != NOTHING
            case r.Link(key=key) | r.Rename(key=key):
                return now == key
            case r.Remove(key=key):  # another process may have made the name again, and got the same inode number
                was = next((x.handle for x in reversed(records[:n]) if isinstance(x, r.Found | r.New) and x.key == key), b"")
                return now != key or (bool(was) and handle(path_of(self._directories[directory], name)) not in (was, b""))

    def _step(self, step: Step) -> None:
        match step.record:
            case r.Found() as found:
                self._found(step, found)
            case r.Make(directory, name, is_directory):
                self._at(step, directory, name, NOTHING)
                self._lead(step, (step.place, name), NOTHING, NOTHING)
                if is_directory:
                    step.moved = step.place.put(name, Directory())
                    self.made.add(step.moved)
                    self.directories.add(step.moved)
            case r.Link(directory, name, key):
                self._at(step, directory, name, NOTHING)
                self._lead(step, (step.place, name), NOTHING, key)
            case r.Remove(directory, name, key, kept, is_directory):
                self._at(step, directory, name, key)
                if kept:
                    self.kept[key] = step.generation, kept, path_of(step.place, name)
                self._lead(step, (step.place, name), key, NOTHING)
                if is_directory:
                    step.moved = step.place.take(name)
            case r.Rename() as rename:
                self._rename(step, rename)

    def _lead(self, step: Step, name: Name, was: Key, key: Key) -> None:
        step.named.append((name, was))
        self.names[name] = key

    def revert(self, step: Step) -> None:
        """Revert ``step``, which must be the last one not yet reverted, in the directory tree and in :attr:`names`."""
        step.revert()
        self.names.update(reversed(step.named))

    def _at(self, step: Step, directory: int, name: bytes, was: Key) -> None:
        step.place, step.name = self._directories[directory], name
        self._must_be(step.place, name, was)

    def _must_be(self, place: Directory, name: bytes, key: Key) -> None:
        if self.names.get((place, name), key) != key:
            self._conflict(place, name, "somebody else has put something in its place, or removed it")

    def _conflict(self, place: Directory, name: bytes, why: str) -> None:
        self.conflicts.setdefault(path_of(place, name), why)

    def _found(self, step: Step, found: r.Found) -> None:
        before = self.left.get(found.key)
        if before is not None and self.has_other_attributes(found.key, found.mode, found.uid, found.gid, found.xattrs):
            self.masked.add(found.key)
        if r.is_directory(found.mode):
            step.place = self._directories[found.slot] = self.root.at(found.path)
            if found.held != r.UNKNOWN and found.held & r.CLOSED:
                step.place.closed.add(b"")
            if step.refused:
                return
            if step.place.key not in (None, found.key):
                self._conflict(step.place, b"", "somebody else has put another directory in its place")
            step.place.key = found.key
            self.directories.add(step.place)
            return
        above, _, step.name = found.path.rpartition(b"/")
        step.place = self.root.at(above)
        if step.refused or found.path.startswith(self._own):
            return  # or it was deleted before, and is still open
        self._must_be(step.place, step.name, found.key)
        self.names[step.place, step.name] = found.key
        if before is not None and self.is_changed(found.key, found.ctime, found.mtime, found.links, found.size, found_now=True):
            self._conflict(step.place, step.name, "somebody else has changed it")

    def has_other_attributes(self, key: Key, mode: int, uid: int, gid: int, xattrs: dict[bytes, bytes]) -> bool:
        """Return whether these attributes are known to differ from those that the guest has left."""
        if (left := self.left[key]).busy or not left.mode:
            return False
        return (left.mode, left.uid, left.gid) != (mode, uid, gid) or self.contents[key].xattrs not in (0, r.xattr_digest(xattrs))

    def names_of_files(self) -> dict[Key, set[Name]]:
        """Return, for each file, all names under which the guest has used it."""
        out: dict[Key, set[Name]] = {}
        for step in self.steps:
            match step.record:
                case r.Found(key=key) | r.Link(key=key) | r.Remove(key=key) if not step.refused:
                    out.setdefault(key, set()).add((step.place, step.name))
                case r.Rename(key=key, new_name=new_name, replaced=replaced) if step.into:
                    for either in (key, replaced or NOTHING):  # which may have been exchanged
                        out.setdefault(either, set()).update(((step.place, step.name), (step.into, new_name)))
        return out

    def is_changed(self, key: Key, ctime: int, mtime: int, links: int, size: int, *, found_now: bool = False) -> bool:
        """Return whether size or timestamps show that another process has changed a file's contents since the guest did.

        ``found_now``: the values come from the version that was added last.  What the checksum can decide is left to it.
        """
        left, contents = self.left[key], self.contents[key]
        versions = self.versions.get(key, [])[: -1 if found_now else None] if stat.S_ISREG(left.mode) else []
        if contents.state and versions:
            if not min(contents.size, contents.next_size) <= size <= max(contents.size, contents.next_size):
                return True
            if not size and all(v.is_unwritten and not v.size for v in versions) and key not in self._new:
                return False  # it has been empty all the time: a lock file, which all open with O_TRUNC
        if not self.is_touched(key, ctime, mtime, links):
            return False
        if left.others & r.CHANGED:
            return True
        if not contents.state or not all(v.left.state for v in versions):  # nothing would show a write that restores the mtime
            return bool(left.others & r.TOUCHED) or self._is_later(left._replace(others=0), ctime, mtime, links)
        if contents.state == r.REMOTE or key in self.unshared or is_decisive(versions):
            return False
        self.unproven |= {key} if size and versions else set()
        keeps_mtime = bool(size and versions) and all(v.is_unwritten for v in versions)
        return left.may_be_written(mtime) or (keeps_mtime and mtime != versions[-1].mtime)

    def is_touched(self, key: Key, ctime: int, mtime: int, links: int) -> bool:
        """Return whether timestamps show that another process has changed a file or directory in any way since the guest did."""
        left = self.left[key]
        return bool(left.others) or (self.contents[key].state != r.REMOTE and self._is_later(left, ctime, mtime, links))

    def _is_later(self, left: Seen, ctime: int, mtime: int, links: int) -> bool:
        return left.is_changed(ctime, mtime, links) and not any(a <= timestamps.latest(ctime) and ctime <= b for a, b in self._restored)

    def transient(self) -> set[Name]:
        """Return the names that the guest has only created and removed again, such as locks.  There is nothing to undo for them, and
        others may have them now.  A directory also counts as itself with an empty name.
        """
        linked = {step.record.key for step in self.steps if isinstance(step.record, r.Link)}
        names, lasting = {name for name, key in self.names.items() if key == NOTHING}, set[Name]()
        made, directories = set[Name](), dict[Directory, Name]()
        for step in self.steps:
            if isinstance(step.record, r.Make) and step.made not in linked:
                made.add(name := (step.place, step.name))
                directories |= {step.moved: name} if step.moved else {}
            elif isinstance(step.record, r.Remove) and (step.place, step.name) in made:
                made.remove((step.place, step.name))
            else:
                lasting.update(name for name, _ in step.named)
        todo = [*lasting, *(self.names.keys() - names)]
        for name in todo:  # the undo of a step needs its directory
            names.discard(name)
            todo += [directories.pop(name[0])] if name[0] in directories else []
        return names | {(place, b"") for place, name in directories.items() if name in names}

    def may_stay(self) -> tuple[set[Directory], set[Name]]:
        """Return the directories and empty files that the guest created and that can stay for others without harm when the guest repeats
        its work.

        Neither they nor an ancestor was renamed or removed, and their names were unused at the mark.
        """
        changes = Counter(name for step in self.steps for name, _ in step.named)
        moved = {place for step in self.steps if not isinstance(step.record, r.Make) for place in (step.moved, step.replaced)}

        def is_plain(place: Directory) -> bool:
            while place.parent is not None:
                if place in moved or changes[place.parent, place.name] > 1:
                    return False
                place = place.parent
            return place is self.root

        def is_empty(key: Key) -> bool:
            is_file = key in self.left and stat.S_ISREG((left := self.left[key]).mode) and left.links == 1 and left.mode & stat.S_IWUSR
            return bool(is_file) and all(v.is_unwritten and not v.size for v in self.versions.get(key, ()))

        empty = {(step.place, step.name) for step in self.steps if step.made and is_empty(step.made) and is_plain(step.place)}
        return set(filter(is_plain, self.made)), {name for name in empty if changes[name] == 1}

    def _made(self, make: Step, new: r.New, slots: dict[Key, int]) -> None:
        """Record the result of ``make``, and forget a deleted file that has had its inode number."""
        make.made = self.names[make.place, make.name] = key = new.key
        for state in (slots, self.left, self.kept):
            state.pop(key, None)
        self.masked.discard(key)
        self._new.add(key)
        if make.moved is not None:
            self._directories[new.slot] = make.moved
            make.moved.key = key

    def _rename(self, step: Step, rename: r.Rename) -> None:
        self._at(step, rename.directory, rename.name, rename.key)
        step.into = into = self._directories[rename.new_directory]
        self._must_be(into, rename.new_name, rename.replaced or NOTHING)
        moved = step.place.take(rename.name) if rename.is_directory else None
        replaced_one = into.take(rename.new_name) if rename.replaced_directory else None
        within = moved and into.is_in(moved)
        if within or (rename.exchange and replaced_one and step.place.is_in(replaced_one)):
            # a rename of a directory into itself: the kernel refused it, and power failed before that was logged
            if moved:
                step.place.put(rename.name, moved)
            if replaced_one:
                into.put(rename.new_name, replaced_one)
            return
        step.moved, step.replaced = moved, replaced_one
        if rename.kept and rename.replaced:
            self.kept[rename.replaced] = step.generation, rename.kept, path_of(into, rename.new_name)
        if step.moved:
            into.put(rename.new_name, step.moved)
        if step.replaced and rename.exchange:
            step.place.put(rename.name, step.replaced)
        replaced = rename.replaced or NOTHING
        self._lead(step, (step.place, rename.name), rename.key, replaced if rename.exchange else NOTHING)
        self._lead(step, (into, rename.new_name), replaced, rename.key)


def _sets_attributes(found: r.Found, left: Seen, contents: r.Contents) -> bool:
    """Return whether the guest may have changed a file's mode, owner or extended attributes.  Logs of version 0.1 cannot tell."""
    if left.rights or found.held == r.UNKNOWN:
        return True
    if stat.S_ISREG(found.mode) and (found.mode & (stat.S_ISUID | stat.S_ISGID) or b"security.capability" in found.xattrs):
        return True  # a write clears them
    return (left.mode, left.uid, left.gid) != (found.mode, found.uid, found.gid) or contents.xattrs not in (0, r.xattr_digest(found.xattrs))


def path_of(place: Directory, name: bytes) -> bytes:
    """Return the path of ``name`` in ``place``, or of ``place`` itself if ``name`` is empty."""
    return (place.path().rstrip(b"/") + b"/" + name) if name else place.path()


def has_result(records: list[r.Record]) -> bool:
    """Return whether ``records``, which start with a creation, include its result."""
    return any(isinstance(record, r.New) for record in records)


def without_failed(records: Iterable[r.Record]) -> list[r.Record]:
    out: list[r.Record] = []
    names: list[int] = []
    for record in records:
        if isinstance(record, r.Failed):
            out[names.pop()] = record
        else:
            if isinstance(record, r.NAMES):
                names.append(len(out))
            out.append(record)
    return [record for record in out if not isinstance(record, r.Failed)]
