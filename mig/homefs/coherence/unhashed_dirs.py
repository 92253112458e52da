"""Have the keeper look up a directory again whose dentry the host's kernel has unhashed.

Linux unhashes a dentry whose revalidation fails, and getcwd(2) in it then fails with ENOENT until it is looked up again. That happens to a
directory below a stale entry, and to one that home has renamed, even if the keeper (:mod:`.renames`) has moved its dentry meanwhile. The
same thread follows its revalidation with an ordinary lookup, which home cannot tell from it. So both make the keeper look, and wait.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import field
from functools import partial

from mig import timeouts
from mig.homefs import protocol as p
from mig.homefs import threads
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.cached_entries import ARRIVED_S, Name
from mig.homefs.coherence.renames import RenamedDirectories
from mig.homefs.node import Node
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, InOrder, Request
from mig.records import record

_LOOKUPS = 2
"""Lookups of one thread that may belong to a failed revalidation. Its later ones have not found the dentry."""
_CACHES_MISSING = p.WOULD_CACHE | p.WANTS_LISTING | p.WANTS_LEASE
"""The flags with which the host would answer the second lookup itself."""


@record()
class _Suspect:
    node: int
    is_below_stale: bool  # else the name fails only while the directory has another one
    until: float  # monotonic: a revalidation that began before the keeper's lookup has arrived by then
    lookups: Counter[int] = field(default_factory=Counter)  # by thread


class UnhashedDirLayer:
    """The layer of a mount's dispatch table for lookups whose failure may unhash a directory. Thread-safe."""

    def __init__(self, nodes: NodeTable, renames: RenamedDirectories, in_order: InOrder) -> None:
        self._nodes, self._renames, self._in_order = nodes, renames, in_order
        self._lock = threading.Lock()
        self._recent: dict[Name, _Suspect] = {}  # oldest first

    def add(self, directory: Node, *, is_below_stale: bool = False) -> None:
        """Record that the name by which the host knows ``directory`` may fail its revalidation."""
        name = directory.parent, directory.name
        with self._lock:
            self._recent.pop(name, None)
            self._recent[name] = _Suspect(directory.id, is_below_stale, time.monotonic() + timeouts.DROPPED() + ARRIVED_S)

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped LOOKUP."""
        return table | {p.LOOKUP: partial(self._lookup, table[p.LOOKUP])}

    def _lookup(self, inner: Do, r: Request) -> bytes | int | Deferred:
        known = self._nodes.dentry(*(name := (r.node, p.name_at(r.body))))
        if known is None or not stat.S_ISDIR(known.passable[0]) or (known.parent, known.name) != name:
            return self._repair(inner, r, name)
        r.cache &= ~_CACHES_MISSING  # home may rename it during this request
        return self._repair(partial(self._revalidate, inner, known), r, name)

    def _revalidate(self, inner: Do, directory: Node, r: Request) -> bytes | int | Deferred:
        try:
            reply = inner(r)
        except OSError as e:
            if e.errno == errno.ESTALE:
                self.add(directory, is_below_stale=True)
            raise
        if isinstance(reply, Deferred):  # an error (mig.homefs.coherence.fresh_paths)
            self.add(directory, is_below_stale=True)
        return reply

    def _repair(self, inner: Do, r: Request, name: Name) -> bytes | int | Deferred:
        if not self._recent or (suspect := self._find(name)) is None:
            return inner(r)
        old = os.path.join(self._nodes.known_path(r.node), os.fsdecode(name[1]))
        if not (new := self._present_path(suspect.node)) or (new == old and not suspect.is_below_stale):
            return inner(r)
        r.cache &= ~_CACHES_MISSING
        if r.cache & p.IS_PREFETCH or suspect.lookups[r.pid] >= _LOOKUPS:
            return inner(r)
        suspect.lookups[r.pid] += 1
        may_be_keeper = not r.uid and self._renames.passes_through(old)
        self._renames.add(new, old)
        if may_be_keeper:
            return inner(r)
        try:
            reply = inner(r)
        except FileNotFoundError:
            return Deferred(self._after_keeper, _missing)
        return Deferred(self._after_keeper, reply) if isinstance(reply, bytes) else reply

    def _find(self, name: Name) -> _Suspect | None:
        now = time.monotonic()
        with self._lock:
            while self._recent and self._recent[oldest := next(iter(self._recent))].until < now:
                del self._recent[oldest]
            return self._recent.get(name)

    def _present_path(self, number: int) -> str:
        """Return the path of a directory at home, or "" if the host has forgotten it."""
        with contextlib.suppress(KeyError):
            return self._nodes.new_path(self._nodes.by_id[number]) or self._nodes.known_path(number)
        return ""

    def _after_keeper(self, answer: Callable[[], None]) -> None:
        """The wait is brief, because a call that creates the name holds a lock that the keeper needs."""
        once = threads.Once(partial(self._in_order, answer))
        cancel = threads.start("renames", once, after_s=ARRIVED_S)

        def done() -> None:
            cancel()
            once()

        self._renames.after(done)


def _missing() -> bytes:
    raise FileNotFoundError(errno.ENOENT, "home has renamed it")
