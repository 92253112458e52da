"""The guest's identity at home: the ids with which its host's requests run, and the files that it holds but could not open itself.

Each request carries a uid.  The guest's own ids are accepted.  Uid 0 is the host working for the guest (mounting, or CRIU reopening its
files) and is mapped to the guest.  Any other id is refused.
"""

from __future__ import annotations

import logging
import os
import queue
import stat
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from mig import timeouts
from mig.inspect import rights
from mig.kernel import map_files, pidfd, procfs
from mig.model import ProcessFacts, ProcessId

log = logging.getLogger(__name__)

READS, WRITES, RUNS, CHANGES = 1, 2, 4, 8
"""Access bits.  RUNS: the file is executed.  CHANGES: a file of this name is created in its directory and removed again."""
Key = tuple[int, int]
"""A file's identity at home: ``st_dev`` and ``st_ino``."""
NOBODY = 65534


@dataclass(frozen=True)
class Guest:
    """The user and group ids of the guest's processes, including saved and supplementary ones.

    ``privileged``: the guest has root's id or a capability, so it may assume any id.
    """

    uid: int = NOBODY
    gid: int = NOBODY
    uids: frozenset[int] = frozenset()
    gids: frozenset[int] = frozenset()
    privileged: bool = False

    @classmethod
    def of(cls, root: int, pids: Iterable[int]) -> Guest:
        """Read the ids of the processes ``pids`` from /proc, skipping those that have exited.  ``root`` is the root of their tree."""
        me, uids, gids, privileged = procfs.status(root), set[int](), set[int](), False
        for p in pids:
            try:
                s = procfs.status(p)
            except ProcessLookupError:
                continue
            uids.update(s.uids)
            gids.update(s.gids, s.groups)
            privileged = privileged or bool(rights.of(p, s).caps)
        return cls(me.uids[3], me.gids[3], frozenset(uids), frozenset(gids), privileged or 0 in uids)

    @classmethod
    def from_facts(cls, facts: ProcessFacts) -> Guest:
        """Return the ids that home recorded in ``facts``."""
        uids, gids = {facts.uid, *facts.uids}, {facts.gid, *facts.gids, *(facts.groups or ())}
        return cls(facts.uid, facts.gid, frozenset(uids), frozenset(gids), bool(facts.rights.caps) or 0 in uids)

    @classmethod
    def from_map(cls, m: dict[str, Any]) -> Guest:
        """Decode the result of :meth:`to_map`."""
        return cls(int(m["uid"]), int(m["gid"]), frozenset(m["uids"]), frozenset(m["gids"]), bool(m["privileged"]))

    def to_map(self) -> dict[str, Any]:
        """Encode the ids for a message."""
        return {"uid": self.uid, "gid": self.gid, "uids": sorted(self.uids), "gids": sorted(self.gids), "privileged": self.privileged}

    def act_as(self, uid: int, gid: int) -> tuple[int, int] | None:
        """Return the uid and gid with which to execute a request that carries these ids, or None to refuse it."""
        if self.privileged or (uid in self.uids and gid in self.gids):
            return uid, gid
        return (self.uid, self.gid) if uid == 0 else None


@dataclass
class Holdings:
    """The files that processes hold, with their access bits (0: only as a working directory), and in ``ways`` their ancestor
    directories.
    """

    open: dict[Key, int] = field(default_factory=dict)
    ancestors: set[Key] = field(default_factory=set)

    def hold(self, key: Key, access: int) -> None:
        """Record that the file ``key`` is held with ``access``."""
        self.open[key] = self.open.get(key, 0) | access


class OriginalFiles:
    """The files that the guest's frozen original holds as descriptors, mappings, program or working directory.

    CRIU reopens them by name on the host, which the guest itself may no longer be allowed to do.  A thread that keeps root's privileges
    scans for them on first use.
    """

    def __init__(self) -> None:
        self._originals: list[ProcessId] = []
        self._holdings: Holdings | None = None
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        threading.Thread(target=self._work, name="held", daemon=True).start()

    def track(self, pids: Iterable[int]) -> None:
        """Make the frozen processes ``pids`` the ones to scan.  If none of them exists, the previous result stays."""
        originals = []
        for p in pids:
            try:
                originals.append(pidfd.identity(p))
            except ProcessLookupError:
                continue
        if originals:
            self._originals, self._holdings = originals, None

    def holdings(self) -> Holdings:
        """Return the files that the frozen processes hold, scanning /proc on the first call."""
        if self._holdings is None and self._originals:
            done = threading.Event()

            def look() -> None:
                if self._holdings is None:
                    self._holdings = scan(p.pid for p in self._originals if pidfd.still(p))
                done.set()

            self._jobs.put(look)
            done.wait(timeouts.HOLDINGS())
        return self._holdings or Holdings()

    def close(self) -> None:
        """End the thread."""
        self._jobs.put(None)

    def _work(self) -> None:
        while job := self._jobs.get():
            job()


def is_own_file(fd: int, uid: int) -> bool:
    """Return whether ``fd`` is a regular file to which ``uid`` could gain any access with chmod(2).

    A restore may reopen such a file whatever its mode, because after a failure no process is left to show that the guest had it open.
    File systems without blocks are excluded: procfs refuses chmod.
    """
    st = os.stat(fd)
    return stat.S_ISREG(st.st_mode) and st.st_uid == uid and (fs := os.statvfs(fd)).f_blocks > 0 and not fs.f_flag & os.ST_RDONLY


def scan(pids: Iterable[int]) -> Holdings:
    """Return the files that these processes hold according to /proc.  Needs root's privileges."""
    with map_files.uncached_proc() as proc:
        return _scan(pids, proc)


def _scan(pids: Iterable[int], proc: int) -> Holdings:
    out = Holdings()
    seen: set[str] = set()
    for p in pids:
        links = [(f"/proc/{p}/{name}", False) for name in ("cwd", "root", "exe")]
        for directory in (f"/proc/{p}/fd", f"/proc/{p}/map_files"):
            try:
                links += [(f"{directory}/{name}", True) for name in os.listdir(directory)]
            except OSError as e:
                log.info("%s: %s", directory, e)
        for link, has_mode in links:
            try:
                st, mode, target = os.stat(link), map_files.mode(link, proc), os.readlink(link)
            except OSError:
                continue  # unmapped or ended meanwhile
            access = (READS if mode & 0o400 else 0) | (WRITES if mode & 0o200 else 0) if has_mode else READS * link.endswith("/exe")
            out.hold((st.st_dev, st.st_ino), access)
            while target.startswith("/") and (target := os.path.dirname(target)) not in seen:
                seen.add(target)
                try:
                    st = os.lstat(target)
                except OSError:
                    continue
                out.ancestors.add((st.st_dev, st.st_ino))
    return out
