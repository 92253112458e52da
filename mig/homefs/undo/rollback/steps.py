"""Undo the steps of a history, newest first and each idempotently.  The calling thread has the credentials of the guest's user."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback import retained_dirs, volatile_dirs
from mig.homefs.undo.rollback.dir_paths import Directory
from mig.homefs.undo.rollback.history import NOTHING, History, Name, Step, path_of
from mig.homefs.undo.rollback.progress import RETAINED, Checked, Progress
from mig.homefs.undo.rollback.tree import Tree
from mig.homefs.undo.writer.generation import kept_as


class ConcurrentWrite(Exception):
    """Another process has written to a file after the conflict check."""


class Rollback:
    """One run of a rollback.  ``data`` returns the descriptor of a generation's old contents; ``lost_s`` is the guest's run time since
    the mark.
    """

    def __init__(
        self, directory: str, history: History, tree: Tree, steps: Progress, data: Callable[[int], int], checked: Checked, lost_s: float
    ) -> None:
        self.files = self.bytes = 0
        self._directory, self._history, self._tree, self._progress = directory, history, tree, steps
        self._data, self._checked, self._lost_s = data, checked, lost_s
        self._names: dict[Key, set[Name]] | None = None
        self._booted = False
        self._volatile = volatile_dirs.directories(history)
        self._transient = history.transient()
        self._retained = {name for name, key in history.names.items() if checked.get(key) == RETAINED}

    def run(self, *, booted: bool) -> None:
        """Undo all steps that are not undone yet.  Raises ``OSError`` and :class:`ConcurrentWrite`."""
        self._booted = booted
        before, may_be_begun = self._progress.steps, self._progress.is_resumed
        for n, step in enumerate(reversed(self._history.steps), 1):
            step.revert()
            if isinstance(step.record, (r.Old, r.New)) or step.refused or (step.place, step.name) in self._transient:
                continue
            if n <= before or may_be_begun:
                self._checked.pop(step.record.key if isinstance(step.record, r.Found) else step.made or NOTHING, None)
            if n > before:
                may_be_begun = False
                if not booted or self._has_places(step):
                    self._undo(step)
                self._progress.done(n)

    def _has_places(self, step: Step) -> bool:
        try:
            for place in (step.place, step.into):
                self._recreate(place)
        except PermissionError:  # such as /run/user/1000 before a login: nothing is left there to undo
            return False
        return True

    def _check(self, key: Key, st: os.stat_result | None, step: Step) -> None:
        """Raise :class:`ConcurrentWrite` if a file that is about to be overwritten or removed has changed since the conflict check."""
        was = self._checked.pop(key, None)
        if was is not None and st is not None and (st.st_dev, st.st_ino) == key and (st.st_size, st.st_mtime_ns) != was:
            raise ConcurrentWrite(f"{os.fsdecode(path_of(step.place, step.name))}: somebody else has changed it during the rollback")

    def _recreate(self, place: Directory | None) -> None:
        """Make a directory that a boot has removed, so that steps in it can be undone as usual."""
        if place is None or place.parent is None or not place.is_in(self._history.root):
            return
        if (place in self._volatile or volatile_dirs.is_volatile(place.path())) and not os.path.lexists(place.path()):
            self._recreate(place.parent)
            self._tree.make_directory(place.parent, place.name)
            if place.key is not None:
                self._progress.record_restored(place.key, now := self._tree.key(place.parent, place.name))
                place.key = now

    def _undo(self, step: Step) -> None:
        match step.record:
            case _ if (step.place, step.name) in self._retained:
                if step.made:
                    self._checked.pop(step.made, None)  # an older file may have had its inode
                    self._retain(step, step.made)
            case r.Found() as found:
                self._found(step, found)
            case r.Make(is_directory=is_directory) if made := step.made:
                self._check(made, self._tree.look(step.place, step.name) if made in self._checked else None, step)
                if self._remove_directory(step, made) if is_directory else self._remove(step.place, step.name, made, is_directory=False):
                    self._progress.record_removed(made)
            case r.Link(key=key):
                self._remove(step.place, step.name, key, is_directory=False)
            case r.Remove(key=key, kept=kept):
                self._bring_back(step, step.place, step.name, key, kept, step.moved)
            case r.Rename() as rename:
                self._rename(step, rename)

    def _now(self, key: Key) -> Key:
        return self._progress.now(key)

    def _remove_directory(self, step: Step, key: Key) -> bool:
        """Remove a directory that the guest created, or retain it if others use it (:mod:`.retained_dirs`).  Returns whether it was
        removed.
        """
        if step.moved not in self._history.staying:
            try:
                return self._remove(step.place, step.name, key, is_directory=True)
            except OSError as e:
                if e.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                    raise
        self._retain(step, key)
        return False

    def _retain(self, step: Step, key: Key) -> None:
        self._history.busy.add(step.place)
        retained_dirs.note(self._directory, path_of(step.place, step.name), self._now(key)[1], self._lost_s)

    def _remove(self, place: Directory, name: bytes, key: Key, *, is_directory: bool) -> bool:
        """Remove ``name`` if it is the file ``key``, and return whether it was."""
        if not self._tree.key(place, name) == self._now(key) != NOTHING:
            return False
        self._tree.remove(place, name, is_directory=is_directory)
        self.files += 1
        return True

    def _bring_back(self, step: Step, place: Directory, name: bytes, key: Key, kept: int, directory: Directory | None) -> None:
        """Restore a file or directory that the guest has deleted or replaced."""
        if self._tree.key(place, name) == self._now(key) or (directory is None and not kept):
            return  # it is there, or did not exist at the mark
        if directory is not None:
            self._tree.make_directory(place, name)
        elif not self._link(key, place, name):
            if self._progress.is_resumed and self._tree.key(place, name) != NOTHING:
                self._tree.remove(place, name, is_directory=False)  # a restored copy whose progress record was lost in a power failure
            files.bring_back(kept_as(self._directory, step.generation, kept), key, self._tree.fd(place), name)
        self.files += 1
        now = self._tree.key(place, name)
        self._progress.record_restored(key, now)
        if directory is not None:
            directory.key = now

    def _link(self, key: Key, place: Directory, name: bytes) -> bool:
        """Restore ``name`` as a hard link to another name of the file, and return whether there was one.  Restoring a copy would split
        the file.
        """
        if other := self._find(key):
            self._tree.link(*other, place, name)
        return other is not None

    def _find(self, key: Key) -> Name | None:
        """Return a name that the file ``key`` has now, among those that the guest has used."""
        if self._names is None:
            self._names = self._history.names_of_files()
        for place, name in self._names.get(key, ()):
            with contextlib.suppress(FileNotFoundError):  # a boot has removed the directory
                if place.is_in(self._history.root) and self._tree.key(place, name) == self._now(key):
                    return place, name
        return None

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
        """Restore the contents and attributes in ``found``.  All later steps are undone, so the file is at its old path."""
        name = step.place, step.name
        if self._booted and step.name and self._tree.key(*name) != self._now(found.key):
            name = self._find(found.key) or name  # the boot may have removed only one of its names
        with self._tree.opened(*name, self._now(found.key)) as fd:
            if fd < 0:
                return  # it had no name at the mark, and is not open any more
            if not step.name and step.place in self._history.others_attributes:
                return
            self.files += 1
            st, v = os.stat(fd), step.version
            self._check(found.key, st, step)
            if v is not None and not v.is_unwritten and (v.old or st.st_size != v.size):
                self.bytes += files.write_back(fd, v.size, v.old, self._data(v.generation), granted=bool(step.held & r.GRANTED))
            is_others = os.stat(fd).st_size != found.size if v is not None else not step.name and step.place in self._history.busy
            if step.name and found.key not in self._history.reset:  # others' changes stay, but the guest needs its access again
                mode = st.st_mode | (found.mode & stat.S_IRWXU if v is not None else 0)
                found = found._replace(mode=mode, uid=st.st_uid, gid=st.st_gid, xattrs=files.xattrs(fd))
            files.set_attributes(fd, found, times=not is_others)
