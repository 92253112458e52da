"""Build a checkpoint's manifest in the file server: the files that the job has open, and those that it keeps in /tmp."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from mig.checkpoints.files import ACCESSES, COPIES, dir_offsets, mount_points, other_jobs, own_files, removed
from mig.checkpoints.files.copies import Copies
from mig.checkpoints.files.entry import APPENDED, READ, SMALL, USED, WRITTEN, Entry, digest
from mig.checkpoints.files.scratch import packed_xattrs
from mig.checkpoints.files.tracker import Tracker
from mig.homefs.access_log import Table
from mig.homefs.mount import Layer, Mount
from mig.homefs.nodes import NodeTable
from mig.homefs.server import HomeServer
from mig.homefs.undo.rollback import progress
from mig.homefs.undo.rollback.rights import User, acting_as, located, permitted, reading
from mig.homefs.undo.rollback.volatile_dirs import VOLATILE, is_volatile
from mig.kernel import handles, openers
from mig.messages.file_server import TrackFiles
from mig.os_errors import suppress_unless_shortage

BUDGET = 256 << 20
"""Maximum bytes copied per checkpoint, once for files in /tmp and once for open files elsewhere.  The smallest are copied first."""
LARGEST_INPUT = 64 << 20
"""Largest input file to copy; CRIU cannot restore a larger one as a deleted file (:data:`mig.criu.options.GHOST_LIMIT`)."""
MOST_USED, MOST_NEAR = 5000, 1000
"""Maximum names in /tmp to list: those that the job has used, and others in the same directories."""
_MOST_XATTR_BYTES = 1 << 20
"""Maximum size of their extended attributes, because a manifest must fit into one message."""
_HASHING_S = 3.0
"""Seconds for which a checkpoint waits for the digests of large files, while the guest runs."""


class _Tracked(NamedTuple):
    """The tracking layer of one mount's dispatch table, on top of ``inner`` if there is one."""

    recorder: Recorder
    mount: Mount
    inner: Layer | None

    def wrap(self, table: Table) -> Table:
        return self.recorder.wrap(self.inner.wrap(table) if self.inner else table, self.mount)


class Recorder:
    """The builder of manifests for the guest of one file server.  Create it before the first mount."""

    def __init__(self, server: HomeServer) -> None:
        self._server = server
        report = partial(server.listener.warn, unreliable=True)
        self._tracker = Tracker(os.readlink(b"/proc/self/fd/%d" % server.root_fd), lambda: self._user, report)
        inner = server.parts
        server.parts = lambda _, mount: _Tracked(self, mount, inner(server, mount) if inner else None)
        self._tracks_since = 0
        self._began = 0
        self._is_frozen = False
        self._known: dict[tuple[int, ...], Entry] = {}
        self._untimed: set[tuple[int, ...]] = set()
        """The versions in ``_known`` that a write through a mapping would not change."""

    def track(self, m: TrackFiles) -> bytes:
        """Start or update tracking as ``m`` requests, and return the access records that could not be written.  Raises ``OSError``."""
        if not self._tracks_since:
            self._tracks_since = time.time_ns()
            for mount in self._server.mounts():
                mount.switch(notes=mount.undo_layer.on)
        self._began = m.began or self._began
        self._is_frozen = m.number is not None and m.paths is None
        if m.removed is not None:
            self._tracker.removed.paths = set(m.removed)
            self._server.host_cache.sees_misses = bool(m.removed)
        if m.number is not None:
            self._tracker.log.open(Path(m.directory) / ACCESSES, m.number)
            self._tracker.begin_generation()
            if m.paths is not None:  # a restart
                self._server.number_owners.restored = progress.first_keys(f"{m.directory}/undo")
        with acting_as(self._user):
            used = [os.path.realpath(path) if m.number is None else path for path in m.paths or ()]
            if not self._tracker.root and (guesses := self._made_untracked() if m.untracked else m.guesses):
                self._tracker.guesses = set()
                used += self._tracker.scratch()
                self._tracker.guesses = set(guesses)
            for path in used:
                self._tracker.add(path)
        return self._tracker.log.unwritten

    def wrap(self, table: Table, mount: Mount) -> Table:
        """Return ``table`` with the tracking handlers for ``mount``, if tracking is on."""
        if not self._tracks_since:
            return table
        return self._tracker.wrap(table, mount.operations, is_root=0 in self._server.guest.uids)

    @property
    def _user(self) -> User:
        guest = self._server.guest
        return User(guest.uid, guest.gid, tuple(self._server.groups.get(guest.uid, ())))

    def _made_untracked(self) -> list[bytes]:
        """Return the temporary files that the job may have created before tracking began: all that its user changed in that time."""
        found = self._walk([d.rstrip(b"/") for d in VOLATILE], lambda st: st.st_ctime_ns >= self._began)
        return [path for path, st in found if st.st_ctime_ns <= self._tracks_since]

    def _walk(self, directories: Iterable[bytes], wanted: Callable[[os.stat_result], bool]) -> Iterator[tuple[bytes, os.stat_result]]:
        """Yield the ``wanted`` files below ``directories`` that the job's user owns."""
        todo, seen = list(directories), set[bytes]()
        while todo:
            if (directory := todo.pop()) in seen:
                continue
            seen.add(directory)
            for path, _ in own_files.scandir(directory):
                if (st := own_files.lstat(path)) and st.st_uid == self._server.guest.uid and wanted(st):
                    todo += [path] if stat.S_ISDIR(st.st_mode) else []
                    yield path, st

    # -- the manifest ------------------------------------------------------------------------------------------------------------------

    def manifest(self, directory: str) -> list[Entry]:
        """Return the manifest, and store copies of its files below ``directory``.

        It is exact only while the guest is frozen; an earlier call leaves little to copy then.
        """
        copies, known = Copies(Path(directory) / COPIES), self._known
        held = self._held()
        if self._tracker.guesses and not self._is_frozen:
            self._tracker.guesses -= other_jobs.changed_by_others(Path(directory), self._user.uid, set(self._tracker.guesses))
        with acting_as(self._user):
            scratch, uncovered = self._scratch()
            if not self._tracker.root:
                directories = [path for path, e in scratch.items() if stat.S_ISDIR(e.mode)]
                uncovered += [*removed.listings(directories, scratch, self._user.uid), *self._tracker.removed.entries()]
        entries = scratch | {path: e for path, (e, _) in held.items()}
        room, self._known = {True: BUDGET, False: BUDGET}, {}
        for e in sorted(entries.values(), key=lambda e: (not e.use, e.size)):
            e.shown = self._server.number_owners.restored.get((e.dev, e.ino), (0, 0))[1]
            e.is_guess = e.path in self._tracker.guesses
            if not stat.S_ISREG(e.mode):
                continue
            volatile = e.path in scratch
            if volatile:
                e.use, e.gid, e.xattrs = e.use | scratch[e.path].use, scratch[e.path].gid, scratch[e.path].xattrs
                e.links, e.handle = scratch[e.path].links, scratch[e.path].handle
            copy = e.size <= room[volatile] and (volatile or (e.use == READ and e.size <= LARGEST_INPUT))
            room[volatile] -= e.size * copy
            before, fd = known.get(e.version), held[e.path][1] if e.path in held else None
            if e.ctime and before and before.whole and (not copy or (copies.has(before) and not self._is_stale(before, fd))):
                e.digest, e.whole = before.digest, before.whole
            else:
                self._read(e, fd, copies if copy else None)
            self._known[e.version] = e
        self._untimed &= self._known.keys()
        self._tracker.unhashed |= {(e.dev, e.ino) for e in entries.values() if e.digest and not e.whole}
        if not self._is_frozen:
            self._tracker.hasher.wait(_HASHING_S)
        offsets = list(self._directory_offsets(copies)) if self._is_frozen else []
        self._is_frozen = False
        points = [e for mount in self._server.mounts() for e in mount_points.record(mount.nodes, self._tracker.root)]
        return sorted([*entries.values(), *uncovered, *offsets, *points], key=lambda e: e.path)

    def _directory_offsets(self, copies: Copies) -> Iterator[Entry]:
        """Yield an entry for each directory that the guest has open."""
        for d in [d for mount in self._server.mounts() for d in list(mount.operations.handles.directories.values())]:
            with suppress_unless_shortage():  # closed or removed just now
                path, named = self._tracker.path(d.fd)
                names = d.names or dir_offsets.read(d.fd, 0, self._user)
                if named and names and ((st := os.stat(d.fd)).st_dev, st.st_ino) == d.key:
                    yield dir_offsets.record(path or b"/", names, copies)

    def _held(self) -> dict[bytes, tuple[Entry, int]]:
        """Return the regular files that the guest has open or mapped, each with a descriptor that may be closed at any time."""
        out: dict[bytes, tuple[Entry, int]] = {}
        found = []
        for nodes, f in [(m.nodes, f) for m in self._server.mounts() for f in list(m.operations.handles.files.values()) if not f.generated]:
            with suppress_unless_shortage():  # closed just now
                path, named = self._tracker.path(f.fd)
                if ((now := Entry.settled(path, f.fd)).dev, now.ino) == f.key and stat.S_ISREG(now.mode):
                    found.append((named, path, now, f))
                    found += [(True, its, dataclasses.replace(now, path=its), f) for its in self._paths(nodes, f.node, now) - {path}]
        for named, path, now, f in sorted(found, key=lambda x: not x[0]):  # a file without a name counts only if no other has that name
            if named:
                self._tracker.add(path)
            access = f.flags & os.O_ACCMODE
            use = (READ if access != os.O_WRONLY else 0) | (0 if access == os.O_RDONLY else APPENDED if f.flags & os.O_APPEND else WRITTEN)
            if named or (use == READ and not is_volatile(path)):  # replaced between the dump and now, if the images have it by name
                e, _ = out.setdefault(path, (now, f.fd))
                e.use |= use if (e.dev, e.ino) == f.key else 0
        return out

    def _paths(self, nodes: NodeTable, number: int, e: Entry) -> set[bytes]:
        """Return the paths that the guest has used for a file with several.  An open does not tell which of them the images will have."""
        paths = set[bytes]()
        if (node := nodes.by_id.get(number)) is not None and (node.names or e.links > 1):
            for parent, name in node.names | {(node.parent, node.name)}:
                path = os.path.join(os.fsencode(nodes.known_path(parent)), name)
                with contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError), acting_as(self._user):
                    st = reading(partial(os.lstat, self._tracker.root + path))
                    paths |= {path} if (st.st_dev, st.st_ino) == node.key else set()
        return paths

    def _scratch(self) -> tuple[dict[bytes, Entry], list[Entry]]:
        """Return the job's files that a boot would remove and, if there are too many, unrestorable entries that stand for the rest."""
        out: dict[bytes, Entry] = {}
        uncovered: list[Entry] = []
        xattr_bytes = 0

        def add(path: bytes, st: os.stat_result, use: int, most: int) -> bool:
            nonlocal xattr_bytes
            if (len(out) >= most or xattr_bytes > _MOST_XATTR_BYTES) and stat.S_ISREG(st.st_mode):
                uncovered.append(Entry.of(path, st))
                return False
            while path not in out and path + b"/" not in VOLATILE and not stat.S_ISSOCK(st.st_mode):
                with located(path) as fd:
                    e = out[path] = Entry.of(path, st := os.stat(fd), use)
                    e.target = os.readlink(b"", dir_fd=fd) if stat.S_ISLNK(st.st_mode) else b""
                    e.gid, e.xattrs = st.st_gid, b"" if e.target else packed_xattrs(fd)
                    e.links -= self._server.undo_log.hidden[e.dev, e.ino]
                    if stat.S_ISREG(e.mode) and e.links > 1:
                        with contextlib.suppress(OSError):  # this file system has none; a restart reports it if it needs one
                            e.handle = handles.of(fd)
                xattr_bytes += len(e.xattrs)
                path = os.path.dirname(path)
            return True

        for path in self._tracker.scratch():
            with contextlib.suppress(FileNotFoundError):  # removed just now
                if (st := own_files.lstat(path)) is None:
                    self._tracker.discard(path)
                elif not add(path, st, USED, MOST_USED):
                    break
        # Older files beside them may be inputs that it has not come to yet.  Newer ones are other jobs', which restore them themselves.
        directories, most = [path for path, e in out.items() if stat.S_ISDIR(e.mode)], len(out) + MOST_NEAR
        for path, st in self._walk(directories, lambda st: stat.S_ISDIR(st.st_mode) or st.st_mtime_ns <= self._began):
            with contextlib.suppress(FileNotFoundError):
                if path not in out and (st.st_mtime_ns <= self._began) and not add(path, st, 0, most):
                    break
        return out, uncovered

    def _is_stale(self, e: Entry, held: int | None) -> bool:
        """Return whether the file has changed under the same timestamps.  This reads it, so it is left out while the guest is frozen."""
        if self._is_frozen or e.version not in self._untimed:
            return False
        with self._opened(e, held) as fd:
            return fd >= 0 and digest(fd, e.size, whole=True) != e.digest

    @contextlib.contextmanager
    def _opened(self, e: Entry, held: int | None) -> Iterator[int]:
        """Open the file of ``e`` as the job's user.  Yields -1 if it is gone or not readable."""
        with contextlib.ExitStack() as stack:
            fd = -1
            with suppress_unless_shortage(), acting_as(self._user):
                if held is None:
                    found = stack.enter_context(located(e.path))
                else:
                    stack.callback(os.close, found := os.open(f"/proc/self/fd/{held}", os.O_PATH))
                if (os.stat(found).st_dev, os.stat(found).st_ino) == (e.dev, e.ino):
                    with permitted((found, os.R_OK)):
                        stack.callback(os.close, fd := os.open(f"/proc/self/fd/{found}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC))
            yield fd

    def _read(self, e: Entry, held: int | None, copies: Copies | None) -> None:
        """Set the digest of ``e`` and copy the file into ``copies``, if the job's user may read it."""
        with self._opened(e, held) as fd:
            if fd < 0:  # size and mtime remain to be compared
                return
            if not openers.has_timestamps(fd):
                self._untimed.add(e.version)
            read = dataclasses.replace(e, digest=copies.add(fd, e.size) if copies else b"", whole=True)
            if not read.digest:
                read.whole = e.size <= SMALL
                read.digest = digest(fd, e.size, whole=read.whole)
            if (st := os.fstat(fd)).st_mtime_ns == e.mtime or st.st_size > e.size:  # else what was read may be of two versions
                e.digest, e.whole = read.digest, read.whole
                if not e.whole:
                    self._tracker.hasher.complete(e, fd)
