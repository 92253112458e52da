"""Verify, after the rollback, that home's files are what a job needs to restart from a checkpoint.  Blocks."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from mig.checkpoints.disk import CheckpointDir, State
from mig.checkpoints.files import ACCESSES, COPIES, accesses, dir_offsets, mount_points
from mig.checkpoints.files.copies import Copies
from mig.checkpoints.files.entry import APPENDED, OFFSETS, READ, WRITTEN, Entry
from mig.checkpoints.files.marks import BLANK
from mig.criu import images
from mig.criu.opened_paths import opened
from mig.homefs import latency
from mig.homefs.guest import CHANGES, WRITES
from mig.homefs.undo.rollback.rights import User, acting_as, reading
from mig.kernel import syscalls
from mig.os_errors import shortage
from mig.sandbox import mount_table

_OF_THE_CELL = ("/proc/", "/sys/", "/dev/", "/.cell/")
_GONE, _CHANGED = "is not there any more", "was changed or replaced after the checkpoint"
_UNCERTAIN = "may have changed: it was touched or replaced before all of it had been hashed"


@dataclass
class Verdict:
    """The result of verifying a job's files.  Each problem is a message that names a file."""

    fatal: list[str] = field(default_factory=list)
    """Problems that make a restore impossible."""
    changed: list[str] = field(default_factory=list)
    """Changed inputs: the job can be restored, but might then work on two versions of a file."""
    unmounted: list[str] = field(default_factory=list)
    """Mount points that no longer have the mount on which the job holds a path."""
    unmounted_idle: list[str] = field(default_factory=list, compare=False)
    """The same for mounts that the job has used, but on which it holds nothing."""
    sampled: list[str] = field(default_factory=list)
    """Large files in a guard's replica or on a tmpfs that could be compared only by size, mtime and samples."""
    upgraded: list[str] = field(default_factory=list, compare=False)
    """System libraries that the job has loaded since the checkpoint, and that have changed."""
    relisted: list[str] = field(default_factory=list, compare=False)
    """Directories that the job had read to their end, and in which it gets names again if it reads on."""
    old: dict[str, str] = field(default_factory=dict)
    """Open or mapped files that were replaced, each with the copy that the job continues with."""
    is_incomplete: bool = False
    """Whether the job has read a file whose path is too long to be logged."""


class Inputs:
    """The files that the checkpoint ``number`` depends on.

    ``root`` is a guard's replica tree if that replaces home's files.  ``unwritten``: see :class:`accesses.Writer`.  ``view`` leads
    to the root directory of a sandboxed job.
    """

    def __init__(
        self, kept: CheckpointDir, number: int, state: State, user: User, root: str, unwritten: bytes = b"", view: str = "/"
    ) -> None:
        self._state, self._user, self._root, self._view = state, user, root, view
        self._copies = Copies(kept.directory / COPIES)
        self._since = accesses.since(kept.directory / ACCESSES, number, unwritten)
        entries = [Entry.from_map(m) for m in state.files or ()]
        self.large = {(e.dev, e.ino) for e in entries if e.digest and not e.whole}
        """The files for which the manifest has only samples, by device and inode."""
        self._manifest = {os.fsdecode(e.path): self._since.completed(e) for e in entries}
        img = kept.images(number)
        self._open = {
            path: needs for path, needs in opened(img)
            if needs != CHANGES and (path.startswith("/dev/shm/") or not f"{path}/".startswith(_OF_THE_CELL))
        }  # fmt: skip
        self._mount_points = {} if root else mount_points.recorded(entries)
        files = images.list_files(img)
        self._offsets = sorted({(os.path.normpath(f.name), f.pos) for f in files if f.pos})
        self._listings = [e for e in entries if e.use == OFFSETS]
        self._mapped = {os.path.normpath(f.name): f.size for f in files if f.size}
        """The sizes of programs and libraries, which CRIU compares."""
        self._seen: dict[str, tuple[int, ...] | None] = {}
        self.verdict = Verdict()

    def check(self) -> Verdict:
        """Compare all files with their recorded state, and return the verdict.  Raises ``OSError``."""
        self._seen, verdict = self._versions(), Verdict(old=dict(self.verdict.old), is_incomplete=self._since.is_incomplete)
        for path, needs in self._open.items():
            e = self._manifest.get(path)
            with self._found(path) as fd:
                why = self._held(e, fd, verdict) if e and stat.S_ISREG(e.mode) else self._unlisted(needs, fd)
                st = os.stat(fd) if fd >= 0 else None
            # A file that has only lost its name would have stayed open as it was, and a running program cannot be written to.
            lost_name = e is not None and (st is None or st.st_ino != e.ino or path in self._mapped)
            if why and e and lost_name and not e.use & (WRITTEN | APPENDED) and (copy := self._copies.checked(e)):
                verdict.old[path] = str(copy)
            elif why:
                impossible = st is None or (path in self._mapped and (e is not None or st.st_size != self._mapped[path]))
                (verdict.fatal if impossible else verdict.changed).append(f"{path} {why}")
        for e in map(self._since.completed, self._since.read):
            with self._found(os.fsdecode(e.path)) as fd, acting_as(self._user):
                if fd < 0 and stat.S_ISREG(e.mode) and not e.size:
                    continue  # it had no contents to mix: flock(1) reads a lock file, which the undo of its creator removes
                if fd < 0 or not e.matches(fd):
                    verdict.changed.append(f"{e.name} {_GONE if fd < 0 else 'was changed or replaced'}, and the job had read it since")
                elif not e.is_certain(fd):
                    verdict.changed.append(f"{e.name} {_UNCERTAIN}")
                elif e.is_sampled(fd):
                    verdict.sampled.append(e.name)
        for point, e in self._mount_points.items():
            is_held = any(mount_table.is_below(path, point) for path in self._open)
            if (is_held or e.links) and not self._is_mounted(point, e):
                (verdict.unmounted if is_held else verdict.unmounted_idle).append(point)
        for path, offset in self._offsets:
            self._check_listing(path, offset, verdict)
        for library, version in self._since.loaded.items():
            with self._found(os.fsdecode(library)) as fd:
                if fd < 0 or ((st := os.stat(fd)).st_size, st.st_mtime_ns) != version:
                    verdict.upgraded.append(library.decode(errors="replace"))
        for path in verdict.old:  # what becomes of these names does not matter any more, and the restore uses them for a moment
            self._open.pop(path, None)
        self.verdict = verdict
        return verdict

    def still_hold(self, seconds: float = math.inf) -> bool:
        """Return whether :meth:`check` would give the same verdict now.  Fast if no file was touched.

        Of the files that the job does not have open, only as many are examined as the ``seconds`` allow.
        """
        before = self.verdict
        return self._versions(seconds).items() <= self._seen.items() or self.check() == before

    def _is_mounted(self, point: str, e: Entry) -> bool:
        try:
            with self._found(f"{point}/.") as fd, self._found(os.path.dirname(point)) as parent, acting_as(self._user):  # "." for autofs
                return min(fd, parent) >= 0 and reading(lambda: mount_points.is_mounted(e, fd, parent))
        except OSError as error:  # its server is gone
            if shortage(error):
                raise
            return False

    def _check_listing(self, path: str, offset: int, verdict: Verdict) -> None:
        """Add ``path`` to the verdict if it is a directory in which ``offset`` has changed its meaning."""
        key = dir_offsets.entry_path(os.fsencode(path))
        if path not in self._open or not (listings := [e for e in self._listings if e.path == key]):
            return
        with self._found(path) as fd:
            if fd < 0 or not stat.S_ISDIR(os.stat(fd).st_mode):
                return
            now = dir_offsets.read(fd, 0, self._user)
            try:
                rest = dir_offsets.read(fd, offset, self._user)
            except OSError as error:
                if error.errno not in (errno.EINVAL, errno.ENOENT):  # the offset is of another file system
                    raise
                rest = []
        if all(dir_offsets.continues(e, self._copies, offset, now, rest) for e in listings):
            return
        if any(dir_offsets.is_at_end(e, offset) for e in listings):
            verdict.relisted.append(path)
        else:
            verdict.changed.append(f"{path} has its names in another order, so the job, which was listing it, would skip or repeat some")

    def _held(self, e: Entry, fd: int, verdict: Verdict) -> str:
        if fd < 0:
            return _GONE
        same_inode = os.stat(fd).st_ino == e.ino
        if (e.dev, e.ino) in self._since.changed or (self._root and (e.use & (WRITTEN | APPENDED) or _is_blank(fd))):
            return ""  # the undo log or the guard's store vouches for it
        if not e.use & READ and (same_inode or not e.use & WRITTEN):
            return ""  # no input; a log may be rotated
        with acting_as(self._user):
            may_grow = (same_inode or bool(self._root)) and os.fsdecode(e.path) not in self._mapped
            if not e.matches(fd, may_grow=may_grow):
                return _CHANGED
            if e.is_certain(fd):
                verdict.sampled += [e.name] * e.is_sampled(fd)
                return ""
        verdict.sampled += [e.name] if self._root else []
        return "" if self._root else _UNCERTAIN

    def _unlisted(self, needs: int, fd: int) -> str:
        """Return the problem, or "", with a path that is not in the manifest: a directory, or a file of version 0.1, of which only the
        mtime can tell.
        """
        if fd < 0:
            return "" if self._root else _GONE  # a guard fills its tree on demand
        st = os.stat(fd)
        is_input = self._state.files is None and stat.S_ISREG(st.st_mode) and not needs & WRITES
        return _CHANGED if is_input and not self._root and st.st_mtime > self._state.taken else ""

    def _versions(self, seconds: float = math.inf) -> dict[str, tuple[int, ...] | None]:
        out: dict[str, tuple[int, ...] | None] = {}
        deadline = time.monotonic() + seconds

        def examine(path: str) -> None:
            if path in self._open or time.monotonic() < deadline:
                with self._found(path) as fd:
                    st = os.stat(fd) if fd >= 0 else None
                out[path] = st and (st.st_ino, *(() if stat.S_ISDIR(st.st_mode) else (st.st_size, st.st_mtime_ns, st.st_ctime_ns)))

        latency.apply(examine, dict.fromkeys([*self._open, *(os.fsdecode(e.path) for e in self._since.read)]))
        return out

    @contextlib.contextmanager
    def _found(self, path: str) -> Iterator[int]:
        """Provide an O_PATH descriptor for ``path``, or -1.  A file that the job's user cannot reach is opened as root, but never read."""
        with contextlib.ExitStack() as stack:
            stack.callback(os.close, root := os.open(self._root or self._view, os.O_PATH | os.O_CLOEXEC))
            try:
                with acting_as(self._user):
                    fd = reading(lambda: syscalls.open_in_root(root, path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
                stack.callback(os.close, fd)
            except (FileNotFoundError, NotADirectoryError):
                fd = -1
            yield fd


def _is_blank(fd: int) -> bool:
    return BLANK in os.listxattr(Path(f"/proc/self/fd/{fd}"))
