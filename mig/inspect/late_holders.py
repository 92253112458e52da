"""Find the outside processes that have begun to share an object with a tree since its inspection.

A move from home searches when it begins, after the pre-copy, and while the destination restores. Each search reads only the processes that
have run since the previous one, and examines only the objects of the tree whose names or inode numbers another process has too.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import stat
from collections.abc import Collection, Iterator, Set

from mig.inspect import open_files, process
from mig.inspect.against import memory
from mig.inspect.against.obstacle import Obstacle, named, who
from mig.inspect.outside_holders import OutsideHolders, has_shared_state, is_shared_memory, is_unlinked_memory
from mig.inspect.reasons import of_descriptor, sentences
from mig.inspect.snapshot import Member, OpenFile, TreeSnapshot
from mig.inspect.sockets import UnixDiag
from mig.kernel import filelocks, process_scan, procfs, semaphore_files
from mig.model import ProcessFacts, twin_key

_DELETED = " (deleted)"
_INODE = re.compile(rb":\w+ ([1-9]\d*) ")  # in /proc/PID/maps
_Memory = tuple[int, bool]
"""The inode number of shared memory, and whether the tree may write to it."""


class _Outsider:
    """What an outside process had when it last ran."""

    def __init__(self, activity: object) -> None:
        self.activity = activity
        self.targets: dict[int, str] = {}
        self.names: set[str] = set()
        self.inodes: set[int] | None = None  # of its mappings; read once the tree has shared memory
        self.cleared: set[str | _Memory] = set()  # in common with the tree, and found harmless


class LateHolders:
    """The searches of one move. Of a ``guest`` in a cell at home, only shared memory and named pipes count."""

    def __init__(self, *, guest: bool) -> None:
        self._guest = guest
        self._outside: dict[int, _Outsider] = {}
        self.found: list[str] = []
        """A sentence for each finding of the last search. It may be false if the tree was running."""
        self.unwatched: list[str] = []
        """Those that home would not notice after the move. A named pipe or a mapped file with a name brings the guest home."""

    def search(
        self, tree: list[int], facts: ProcessFacts, *, served: Collection[int] = (), ignore: Collection[int] = (), agent: int = 0
    ) -> None:
        """Set :attr:`found` to what the processes ``tree`` (root first) share beyond ``facts``. Blocking; raises ``OSError``.

        ``served``: our descriptors of the open files that are known to be shared. The processes ``ignore`` do not count as holders, nor do
        the helpers in our session or in that of ``agent``.
        """
        targets, inside = procfs.targets(tree), {*tree, *ignore}
        has_deleted = any(to.endswith(_DELETED) for its in targets.values() for to in its.values())
        self._refresh(tree[0], inside, {os.getsid(0), agent or os.getsid(0)}, file_servers=has_deleted)
        members = tuple(self._members(tree[0], targets))
        common = self._in_common(members)
        around = OutsideHolders(members if common else (), inside, guest=self._guest, among=common)
        found = list(self._judge(members, around, facts, served)) if common else []
        self.unwatched = list(self._judge(tuple(map(_without_watched, members)), around, facts, served)) if found else []
        self.found = found
        for pid, keys in () if self.found else common.items():
            self._outside[pid].cleared |= keys

    def open_paths(self) -> dict[str, list[tuple[int, int]]]:
        """Return PID and descriptor of the files that outside processes had open at the last search, by path."""
        found: dict[str, list[tuple[int, int]]] = {}
        for pid, other in self._outside.items():
            for fd, to in other.targets.items():
                if to.startswith("/"):
                    found.setdefault(to, []).append((pid, fd))
        return found

    def _refresh(self, root: int, inside: Set[int], helpers: Set[int], *, file_servers: bool) -> None:
        before, self._outside = self._outside, {}
        relatives, roots_session = set(process_scan.ancestors(root)), process_scan.session(root)

        def active() -> Iterator[int]:
            for pid in process_scan.pids(inside):
                if (session := process_scan.session(pid)) in helpers:
                    continue
                if session == roots_session:
                    relatives.add(pid)
                activity = open_files.activity(pid) if pid in relatives else process_scan.cpu_ns(pid)
                if pid in before and before[pid].activity == activity:
                    self._outside[pid] = before[pid]
                else:
                    self._outside[pid] = _Outsider(activity)
                    yield pid

        for pid, its in open_files.scan(inside, among=active(), named=True, file_servers=file_servers, is_likely=relatives.__contains__):
            self._outside[pid].targets |= its
            self._outside[pid].names.update(to.removesuffix(_DELETED) for to in its.values())

    def _members(self, root: int, targets: procfs.Targets) -> Iterator[Member]:
        """Yield the tree's processes with their shared memory, and with the descriptors that may be shared."""
        ours = {to for its in targets.values() for to in its.values()}
        wanted = {to for to in ours if to.endswith((_DELETED, "/ptmx"))}  # others have those under another name, or only mapped
        for other in self._outside.values():
            wanted |= (other.names & ours) - other.cleared
        with contextlib.closing(UnixDiag(root)) as diag:
            for pid, its in targets.items():
                files = []
                for fd in (fd for fd, to in its.items() if to in wanted):
                    with contextlib.suppress(ProcessLookupError):  # closed meanwhile
                        files.append(process.open_file(pid, procfs.descriptor(pid, fd), diag, guest=self._guest))
                with contextlib.suppress(ProcessLookupError):
                    shared = tuple(filter(is_shared_memory, process.mappings(pid, procfs.shared_maps(pid))))
                    number, sid = procfs.inner(pid) if self._guest else pid, process_scan.session(pid)
                    yield Member(number, procfs.comm(pid), sid=sid, files=tuple(filter(None, files)), mappings=shared)

    def _in_common(self, members: tuple[Member, ...]) -> dict[int, set[str | _Memory]]:
        """Return the names and the memory that each outside process may share with the tree, and that are not cleared yet."""
        files = [f for m in members for f in m.files if not stat.S_ISCHR(f.mode) or f.tty_index >= 0]  # everybody has /dev/null
        mappings = [v for m in members for v in m.mappings]
        names = {f.target.removesuffix(_DELETED) for f in files} | {v.path.removesuffix(_DELETED) for v in mappings}
        names |= {f"/dev/pts/{f.tty_index}" for f in files if f.tty_index >= 0}
        shared = {(v.ino, v.writable) for v in mappings} | {(f.ino, True) for f in files if is_unlinked_memory(f)}
        common = {}
        for pid, other in self._outside.items():
            if shared and other.inodes is None:
                other.inodes = _mapped_inodes(pid)
            keys: set[str | _Memory] = {*(other.names & names), *(key for key in shared if key[0] in (other.inodes or ()))}
            if keys := keys - other.cleared:
                common[pid] = keys
        return common

    def _judge(self, members: tuple[Member, ...], around: OutsideHolders, facts: ProcessFacts, served: Collection[int]) -> Iterator[str]:
        semaphores = frozenset(place for place in around.mapped if semaphore_files.key(*place) in facts.semaphores)
        known = {e.key: e.id for e in facts.externals}
        alone = TreeSnapshot(members, guest=self._guest, by_hand=True, known_pipes=known, semaphores=semaphores)
        scene = dataclasses.replace(alone, held=around.held, same=around.same, mapped=around.mapped)
        unrelated = set(sentences(_obstacles(alone)))
        yield from (text for text in sentences(_obstacles(scene)) if text not in unrelated)
        for m in members:
            for f in m.files:
                holders = []
                if f.target.startswith("pipe:"):
                    holders = [h for h in scene.held.get(f.target, ()) if h.access and not _is_expected(f, h.access, facts)]
                elif has_shared_state(f) and not any(filelocks.is_shared(ours, m.pid, f.fd) for ours in served):
                    holders = scene.same.get((m.pid, f.fd), [])
                if holders:
                    yield f"{who(m)} now shares {f.target} (descriptor {f.fd}) with {named(holders)}"


def _without_watched(m: Member) -> Member:
    files = tuple(f for f in m.files if not (stat.S_ISFIFO(f.mode) and f.nlink))
    return dataclasses.replace(m, files=files, mappings=tuple(v for v in m.mappings if v.path.endswith(_DELETED)))


def _is_expected(pipe: OpenFile, access: str, facts: ProcessFacts) -> bool:
    """Return whether the proxies of a pipe allow for an outside holder with this ``access``."""
    ends = [e for e in facts.externals if e.key in (pipe.target, twin_key(pipe.target))]
    return bool(ends) and all(e.shared or e.dir not in access for e in ends)


def _obstacles(scene: TreeSnapshot) -> Iterator[Obstacle]:
    for m in scene.members:
        for f in m.files:
            yield from of_descriptor(scene, m, f)
        for v in m.mappings:
            yield from memory.mapped(scene, m, v)


def _mapped_inodes(pid: int) -> set[int]:
    try:
        with open(f"/proc/{procfs.live_thread(pid)}/maps", "rb") as f:
            return set(map(int, _INODE.findall(f.read())))
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return set()
