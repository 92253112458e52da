"""The check before a rollback: would it destroy changes by other processes, and does the guest's user have permission for it?"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import stat
from collections.abc import Callable

from mig.homefs.undo import checksum, files
from mig.homefs.undo import records as r
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback import doubts, rights, volatile_dirs
from mig.homefs.undo.rollback.dir_paths import Directory
from mig.homefs.undo.rollback.history import NOTHING, History, Step, path_of
from mig.homefs.undo.rollback.progress import RETAINED, Checked
from mig.homefs.undo.rollback.tree import Tree
from mig.homefs.undo.writer.generation import kept_as
from mig.kernel import libc, syscalls
from mig.os_errors import shortage

CHANGED = "somebody else has changed it"
_PERMISSIONS = "somebody else has changed its permissions or owner"


class ConflictCheck:
    """The conflict check for the log in ``directory``, run by a thread with the credentials of the guest's user.

    ``data`` returns the descriptor of a generation's old contents.  ``booted``: home has rebooted since the guest ran, so /tmp may be
    empty.
    """

    def __init__(self, directory: str, history: History, tree: Tree, data: Callable[[int], int], *, booted: bool) -> None:
        self._directory, self._history, self._tree, self._data = directory, history, tree, data
        self._booted, (self._may_stay, self._empty) = booted, history.may_stay()
        self._transient = history.transient()
        self._steps: dict[Key, list[Step]] = {}
        for step in history.steps:
            if isinstance(step.record, r.Found) and step.version is not None:
                self._steps.setdefault(step.record.key, []).append(step)
        self._changed_in = {name[0] for step in history.steps for name, _ in step.named}
        self.checked: Checked = {}
        self._overridden: dict[bytes, os.stat_result] = {}

    def warnings(self, *, watched: bool) -> list[str]:
        """Return the warnings about others' changes that :meth:`conflicts` has accepted.  ``watched``: any writer would be known."""
        unproven = [] if watched else [path_of(*name) for name, key in self._history.names.items() if key in self._history.unproven]
        return doubts.describe_overridden(self._overridden) + doubts.describe_unproven(unproven)

    def retainable(self) -> list[bytes]:
        """Return the paths of directories and empty files that the guest created and that must stay if another process has them open."""
        return [place.path() for place in self._may_stay] + [path_of(*name) for name in self._empty]

    def conflicts(self, in_use: set[bytes]) -> list[str]:
        """Return one message per conflicting path, and fill the history's ``busy`` and ``staying``.  ``in_use`` comes from
        ``retained_dirs.in_use``.
        """
        history, found = self._history, dict(self._history.conflicts)
        for (place, name), key in history.names.items():
            if place.is_in(history.root):  # else its directory is gone
                try:
                    self._tree.fd(place)
                    why = "" if (place, name) in self._transient else self._of_name(place, name, key)
                    if (place, name) in self._empty and (why == CHANGED or path_of(place, name) in in_use):
                        st = self._tree.look(place, name)
                        if st is not None and (st.st_dev, st.st_ino) == key and not st.st_size:
                            why, self.checked[key] = "", RETAINED
                            self._overridden.pop(path_of(place, name), None)
                except OSError as e:
                    found.setdefault(place.path(), f"it is not where the guest knew it: {_lasting(e)}")
                else:
                    found |= {path_of(place, name): why} if why and path_of(place, name) not in found else {}
        for key in history.kept.keys() - set(history.names.values()):
            generation, number, path = history.kept[key]
            if why := self._of_deleted(key, kept_as(self._directory, generation, number), path):
                found.setdefault(path, why)
        for place in history.directories:
            if place.is_in(history.root):
                try:
                    found |= self._of_directory(place)
                except OSError as e:
                    found[place.path()] = f"it is not where the guest knew it: {_lasting(e)}"
        history.staying |= {place for place in self._may_stay if place.path() in in_use}
        return [f"{os.fsdecode(path)}: {why}" for path, why in sorted(found.items()) if not (self._booted and volatile_dirs.is_lost(path))]

    def _of_name(self, place: Directory, name: bytes, key: Key) -> str:
        if (now := self._tree.key(place, name)) != key:
            return "somebody else has removed it" if now == NOTHING else "somebody else has put something in its place"
        if self._history.settled == r.New(0, key):
            return self._of_unconfirmed(place, name, key)
        if key not in self._history.left or key in self.checked:
            return ""
        with self._tree.opened(place, name, key) as fd:
            if fd < 0:
                return CHANGED
            if self._history.contents[key].state == r.REMOTE:
                libc.size(f"/proc/self/fd/{fd}", cached=False)  # the cached attributes may predate another machine's write
            st = os.stat(fd)
            if stat.S_ISDIR(st.st_mode):
                return ""
            if self._history.is_changed(key, st.st_ctime_ns, st.st_mtime_ns, st.st_nlink, st.st_size):
                return CHANGED
            is_touched = self._history.is_touched(key, st.st_ctime_ns, st.st_mtime_ns, st.st_nlink)
            if is_touched and ((place, name) in self._empty or self._is_recreated(key, fd)):
                return CHANGED
            if key in self._history.masked or self._has_other_attributes(key, fd):
                lacks = any(s.record.mode & ~st.st_mode & stat.S_IRWXU for s in self._steps.get(key, ()) if isinstance(s.record, r.Found))
                if lacks or key in self._history.reset:
                    self._overridden[path_of(place, name)] = st
            return self._of_contents(key, fd) if stat.S_ISREG(st.st_mode) else ""

    def _of_unconfirmed(self, place: Directory, name: bytes, key: Key) -> str:
        """Check the file that the server was creating when it died.  The guest never got to write to it."""
        if (st := self._tree.look(place, name)) is None or not stat.S_ISREG(st.st_mode):
            return ""
        self.checked[key] = st.st_size, st.st_mtime_ns
        return CHANGED if st.st_size else ""

    def _is_recreated(self, key: Key, fd: int) -> bool:
        """Return whether another file has got the inode number since the guest's last change."""
        return self._history.contents[key].state != r.REMOTE and (libc.birth_time_of(fd) or 0) > self._history.left[key].until

    def _of_deleted(self, key: Key, kept: str, path: bytes) -> str:
        """Return the conflict for a deleted file, or "".  A process that had it open may have kept writing."""
        try:
            fd = files.open_kept(kept, key, path)
        except FileNotFoundError:
            return "the job has deleted it, and the undo log has lost its copy"
        try:
            st = os.stat(fd)
            if stat.S_ISREG(st.st_mode) and (st.st_dev, st.st_ino) == key:
                return self._of_contents(key, fd)
            found = self._steps[key][0].record if key in self._steps else None
            is_secret = isinstance(found, r.Found) and not found.mode & stat.S_IROTH and syscalls.setfsuid(-1) not in (0, found.uid)
            if is_secret and isinstance(found, r.Found) and found.held == r.UNKNOWN:  # version 0.1 has copied it as root
                return "it is another user's, and the undo log on another disk has only a copy"
            return ""
        finally:
            os.close(fd)

    def _of_contents(self, key: Key, fd: int) -> str:
        st, versions = os.stat(fd), self._history.versions.get(key, [])
        if all(v.is_unwritten for v in versions) and key in self._steps:
            return ""  # the undo leaves them alone
        self.checked[key] = st.st_size, st.st_mtime_ns
        try:
            if summed := list(itertools.takewhile(lambda v: v.left.state, reversed(versions)))[::-1]:
                with files.readable(fd) as file:
                    if not checksum.matches(file, st.st_size, summed, self._data):
                        return CHANGED
            for step in self._steps.get(key, ()):
                if (v := step.version) is not None and not v.is_unwritten and not step.held & r.GRANTED:
                    with contextlib.suppress(PermissionError), rights.permitted((fd, os.W_OK)):
                        continue
                    if not files.has_contents(fd, v.size, v.old, self._data(v.generation)):
                        return "the job's user may not write to it"
        except OSError as e:
            return f"it cannot be checked: {_lasting(e)}"
        return ""

    def _has_other_attributes(self, key: Key, fd: int) -> bool:
        st, xattrs = os.stat(fd), files.xattrs(fd) if self._history.contents[key].xattrs else {}
        return self._history.has_other_attributes(key, st.st_mode, st.st_uid, st.st_gid, xattrs)

    def _of_directory(self, place: Directory) -> dict[bytes, str]:
        history, st = self._history, os.stat(fd := self._tree.fd(place))
        key, may_stay = (st.st_dev, st.st_ino), place in self._may_stay
        if place.key not in (None, key):
            return {place.path(): "somebody else has put another directory in its place"}
        if os.readlink(b"/proc/self/fd/%d" % fd) == place.path() + b" (deleted)":
            return {place.path(): "it is a mount of a directory that has been removed"}
        for name in self._tree.names(place) if place in history.made else ():
            if (place, name) not in history.names or (place, name) in self._transient:
                if not may_stay:
                    return {path_of(place, name): "somebody else has made it, in a directory that the guest has renamed or replaced"}
                history.staying.add(place)
        if place in self._changed_in:
            try:
                with self._tree.changing(place):
                    pass
            except PermissionError:
                return {place.path(): "the job's user may not write to it"}
        if (left := history.left.get(key)) is None:
            return {}
        if (differs := self._has_other_attributes(key, fd)) or key in history.masked:
            lacks = left.mode & ~st.st_mode & stat.S_IRWXU
            if may_stay and not lacks:
                history.staying.add(place)
            elif differs and place in history.set_attributes and place not in history.made:
                return {place.path(): _PERMISSIONS}
            elif lacks or place in history.made or place in history.set_attributes:
                self._overridden[place.path()] = st
                if place in history.made:
                    return {}
            else:
                history.others_attributes.add(place)
        if history.is_touched(key, st.st_ctime_ns, st.st_mtime_ns, left.links):
            history.busy.add(place)
            history.staying |= {place} if may_stay else set()
        return {}


def _lasting(e: OSError) -> str:
    """Return the text of an error that is a conflict. Raise one that is a shortage, for which the restart waits."""
    if shortage(e) and e.errno != errno.EROFS:  # the file's mount has changed
        raise e
    return str(e.strerror)
