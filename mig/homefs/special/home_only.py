"""Named pipes, devices and locks on directories: a host's kernel handles them by itself, so they would not reach home.

A guest that uses one comes home.  The file server sees only the lookup and the open that come before, and asks the keeper about them
(:mod:`mig.homefs.callers`).
"""

from __future__ import annotations

import contextlib
import os
import queue
import stat
import threading
import time
from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs import threads
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import CLOSED_PIPE, LOCKED_DIRECTORY, OPENS_DEVICE, OPENS_PIPE, WILL_LOCK, AskCaller
from mig.homefs.guest import Key
from mig.homefs.node import Node, is_device
from mig.homefs.operations import Deferred, Operations, Request
from mig.kernel import procfs

POLL_S = 0.2, 2.0
"""Initial and maximum seconds between checks whether a directory that stays open has been locked."""
_TO_WALK = os.O_DIRECTORY | os.O_NOFOLLOW | os.O_NONBLOCK
"""Flags of open(2) that show a directory walk: neither flock(1) nor a shell's redirection uses them."""
_LOCALE = b"LC_MESSAGES"
"""A directory that glibc tries to open as a file in every process."""
_ANSWER_S = 1.0
"""Seconds for which an UNLINK waits for the keeper, whose answer may depend on a later request."""
_SYNCER_S = 1.0
"""Seconds for which a thread that has synced a directory is known to be neither flock(1) nor a shell, unless it executes a program."""


def may_precede_lock(directory: Node, flags: int) -> bool:
    """Return whether an open of ``directory`` with these ``flags`` may be that of flock(1) or a shell."""
    return not flags & _TO_WALK and directory.name != _LOCALE


class HomeOnlyLayer:
    """The layer of a mount's dispatch table that detects the use of named pipes, devices and directory locks."""

    def __init__(self, operations: Operations, ask: AskCaller, on_own_pipe: Callable[[Key, list[str]], None]) -> None:
        """``on_own_pipe`` gets each pipe that the guest may use without coming home, and paths that lead to it."""
        self._o, self._ask, self._on_own_pipe = operations, ask, on_own_pipe
        self._polls = False
        self._syncers: dict[int, float] = {}  # by thread ID: until when (monotonic)
        self._lock = threading.Lock()

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        own = {p.LOOKUP: self._lookup, p.MKNOD: self._mknod, p.OPENDIR: self._opendir, p.FSYNCDIR: self._fsyncdir, p.OPEN: self._open}
        return table | {op: partial(do, inner=table[op]) for op, do in (own | {p.UNLINK: self._unlink}).items()}

    def poll_directories(self) -> None:
        """Check for locks on directories for as long as the guest has any open."""
        with self._lock:
            if not self._polls and self._o.keeper_answers:
                self._poll_later(POLL_S[0])

    def _found(self, reply: bytes | int | Deferred, has_type: Callable[[int], bool]) -> Node | None:
        node = self._o.nodes.by_id.get(p.U64.unpack_from(reply)[0]) if isinstance(reply, bytes) else None
        return node if node is not None and has_type(node.passable[0]) else None

    def _mknod(self, r: Request, inner: Do) -> bytes | int | Deferred:
        if (node := self._found(reply := inner(r), stat.S_ISFIFO)) is not None:
            self._own(node)
        return reply

    def _unlink(self, r: Request, inner: Do) -> bytes | int | Deferred:
        """On NFS, first close the agent's descriptor of the guest's own pipe, and ours unless the guest has it open."""
        nodes = self._o.nodes
        node = nodes.dentry(r.node, p.name_at(r.body, 0)) if nodes.own_pipes and r.uid else None
        if node is None or not node.is_on_nfs or node.is_transient or not stat.S_ISFIFO(node.passable[0]):
            return inner(r)
        if os.stat(nodes.get(node.id).fd).st_nlink > 1:  # programs at home can still open it
            return inner(r)
        self._on_own_pipe(node.key, [])  # the agent handles that before the query
        self._ask(CLOSED_PIPE, r.pid, node.number, (answers := queue.SimpleQueue[bool]()).put)
        with contextlib.suppress(queue.Empty):
            node.is_transient = answers.get(timeout=_ANSWER_S)
        try:
            return inner(r)
        except OSError:
            self._own(nodes.get(node.id))
            raise

    def _own(self, node: Node) -> None:
        node.is_transient = False
        self._o.nodes.own_pipes.add(node.key)
        link = f"/proc/{os.getpid()}/fd/{node.fd}"
        self._on_own_pipe(node.key, [link, procfs.readlink(f"/proc/self/fd/{node.fd}")])

    def _lookup(self, r: Request, inner: Do) -> bytes | int | Deferred:
        node = self._found(reply := inner(r), lambda mode: stat.S_ISFIFO(mode) or is_device(mode))
        if node is None or not self._o.keeper_answers:
            return reply
        assert isinstance(reply, bytes)
        if is_device(node.passable[0]):
            link = f"/proc/self/fd/{self._o.nodes.get(node.id).fd}"
            if self._o.arrival.is_restoring(r.uid) or not any(os.access(link, how, effective_ids=True) for how in (os.R_OK, os.W_OK)):
                return reply
            return Deferred(partial(self._after, OPENS_DEVICE, r.pid, node, name=self._o.nodes.known_path(node.id)), reply)
        if r.uid == 0 or node.key in self._o.nodes.own_pipes:  # CRIU restores one that the guest had for itself
            self._own(node)
            return reply
        return Deferred(partial(self._after, OPENS_PIPE, r.pid, node), reply)

    def _opendir(self, r: Request, inner: Do) -> bytes | int | Deferred:
        reply = inner(r)
        if not self._o.keeper_answers:
            return reply
        self.poll_directories()
        node, flags = self._o.nodes.get(r.node), p.OPEN_IN.unpack_from(r.body)[0]
        if r.uid == 0 or not may_precede_lock(node, flags) or not isinstance(reply, bytes):
            return reply
        if time.monotonic() < self._syncers.get(r.pid, 0.0):  # databases open their directory at each commit
            return reply
        return Deferred(partial(self._after, WILL_LOCK, r.pid, node), reply)

    def _fsyncdir(self, r: Request, inner: Do) -> bytes | int | Deferred:
        now = time.monotonic()
        with self._lock:
            self._syncers = {tid: until for tid, until in self._syncers.items() if until > now} | {r.pid: now + _SYNCER_S}
        return inner(r)

    def _open(self, r: Request, inner: Do) -> bytes | int | Deferred:
        if self._syncers and p.OPEN_IN.unpack_from(r.body)[0] & p.FMODE_EXEC:
            with self._lock:
                self._syncers = {}  # another thread than the one that syncs may take over its ID in the exec
        return inner(r)

    def _after(self, what: str, tid: int, node: Node, answer: Callable[[], None], name: str = "") -> None:
        """Send the query ``what`` before calling ``answer``, so that a guest that must come home is frozen before it sees the reply."""
        self._ask(what, tid, node.number, lambda _: self._o.in_order(answer), name or os.fsdecode(node.name))

    def _poll_later(self, seconds: float) -> None:
        was_open = set(self._o.handles.directories.copy())
        self._polls = bool(was_open)
        if was_open:
            threads.start("directories", self._poll, was_open, seconds, after_s=seconds)

    def _poll(self, was_open: set[int], seconds: float) -> None:
        def again(wait: float, comes: bool = False) -> None:
            with self._lock:
                self._poll_later(wait)

        if was_open.isdisjoint(self._o.handles.directories.copy()):
            again(POLL_S[0])
        else:
            self._ask(LOCKED_DIRECTORY, 0, 0, partial(again, min(2 * seconds, POLL_S[1])))
