"""Cache invalidation: FUSE notifications that make a host drop cached pages, attributes or directory entries.

Invalidations have their own connection and never queue behind replies: to drop a page the host's kernel waits for a pending read of it,
and to drop an entry it waits for the directory's lock.  For the same reason no request thread may block on an invalidation; it registers
a callback instead (:meth:`Invalidator.notify`).
"""

from __future__ import annotations

import itertools
import logging
import os
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from mig import timeouts
from mig.homefs import protocol as p
from mig.homefs import threads

log = logging.getLogger(__name__)

BARRIER = p.OUT_HEADER.pack(p.OUT_HEADER.size, p.NOTIFY_BARRIER, 0)
_INODE_BARRIER = p.OUT_HEADER.pack(p.OUT_HEADER.size, p.NOTIFY_INODE_BARRIER, 0)
_CHECK_S = 0.25
"""Seconds between checks for overdue replies while an invalidation is unacknowledged."""


def stale_file(node: int, *, attributes_only: bool = False) -> bytes:
    """Return the notification that invalidates a node's cached attributes and, unless ``attributes_only``, its pages."""
    size = p.OUT_HEADER.size + p.INVAL_INODE_OUT.size
    return p.OUT_HEADER.pack(size, p.NOTIFY_INVAL_INODE, 0) + p.INVAL_INODE_OUT.pack(node, -1 if attributes_only else 0, 0)


def stale_name(parent: int, name: bytes) -> bytes:
    """Return the notification that expires a directory entry.  It uses EXPIRE_ONLY (Linux 6.2), because a plain INVAL_ENTRY would detach
    what a cell has mounted there.
    """
    size = p.OUT_HEADER.size + p.INVAL_ENTRY_OUT.size + len(name) + 1
    return p.OUT_HEADER.pack(size, p.NOTIFY_INVAL_ENTRY, 0) + p.INVAL_ENTRY_OUT.pack(parent, len(name), p.EXPIRE_ONLY) + name + b"\0"


def renamed(path: str) -> bytes:
    """Return the notification that has the keeper look up ``path`` before it delivers its next signal.  An older one ignores it."""
    name = os.fsencode(path)
    return p.OUT_HEADER.pack(p.OUT_HEADER.size + len(name), p.NOTIFY_RENAMED, 0) + name


def _node(message: bytes) -> int:
    """Return the node that an invalidation names, which for an entry is its directory; 0 for any other notification."""
    is_invalidation = p.OUT_HEADER.unpack_from(message)[1] in (p.NOTIFY_INVAL_INODE, p.NOTIFY_INVAL_ENTRY)
    return int(p.U64.unpack_from(message, p.OUT_HEADER.size)[0]) if is_invalidation else 0


@dataclass(slots=True, eq=False)
class _Sent:
    """A batch of invalidations that the host has not acknowledged yet, and the replies that wait for it."""

    messages: list[bytes]
    then: Callable[[bool], None] | None
    in_order: bool
    answers: list[Callable[[], None]] = field(default_factory=list)
    overtakes: bool = False  # it is behind entry invalidations, and has an inode barrier too
    is_applied: bool = False  # that has been acknowledged
    locked_answers: list[Callable[[], None]] = field(default_factory=list)  # they wait only for that
    done: threading.Event | None = None
    at: float = field(default_factory=time.monotonic)


class Invalidator:
    """The sender of one mount's invalidations, which also holds back replies until the host has acknowledged them.

    ``stale_for`` returns for how many seconds a host that misses an invalidation of the given nodes may use stale data.
    """

    def __init__(self, stale_for: Callable[[Iterable[int]], float]) -> None:
        self._stale_for = stale_for
        self._sock: socket.socket | None = None
        self._sent: deque[_Sent] = deque()
        self._is_host_old = False
        self._sent_at: dict[int, float] = {}  # monotonic: the last invalidation of the nodes with each remainder
        self._lock = threading.Lock()

    def connected(self, sock: socket.socket) -> None:
        """Start sending on the notification connection ``sock``.  The caller must then call :meth:`run`."""
        with self._lock:
            self._sock = sock

    def run(self, sock: socket.socket) -> None:
        """Receive acknowledgements until the connection ends."""
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        try:
            while True:
                if not poll.poll((_CHECK_S if self._sent else timeouts.NOTICED()) * 1000):
                    self._release_overdue()
                    continue
                done = sock.recv(64)
                if not done:
                    break
                for ack in done:
                    self._acknowledged(ack)
        except (OSError, IndexError) as e:
            log.info("the connection for invalidations ended: %s", e)
        finally:
            with self._lock:
                self._sock = None
                left = list(self._sent)
                self._sent.clear()
            for sent in left:
                _finish(sent, False)

    def _acknowledged(self, ack: int) -> None:
        """Send the replies that wait for the barrier which ``ack`` answers.  Raises ``IndexError`` if there is none."""
        if ack != p.INODE_BARRIER_ACK:
            with self._lock:
                sent, self._is_host_old = self._sent.popleft(), ack == p.OLD_BARRIER_ACK
            return _finish(sent, True)
        with self._lock:
            if (batch := next((s for s in self._sent if s.overtakes and not s.is_applied), None)) is None:
                raise IndexError("no inode barrier was sent")
            answers, batch.locked_answers, batch.is_applied = batch.locked_answers, [], True
        for answer in answers:
            answer()

    def notify(self, messages: Iterable[bytes], then: Callable[[bool], None] | None = None, *, in_order: bool = True) -> None:
        """Send ``messages``.  ``then`` is called once, in any thread: with True when the host has processed them, with False if it is
        gone.

        With ``in_order``, all replies passed to :meth:`after` from now on wait for them.  Do not set it for entry invalidations.
        """
        sent = _Sent(list(messages), then, in_order)
        with self._lock:
            if self._sock is not None:
                sent.overtakes = in_order and not all(s.in_order for s in self._sent)
                self._sent.append(sent)
                self._sent_at.update((_node(message) % p.GENERATIONS, sent.at) for message in sent.messages)
                try:
                    self._sock.sendall(b"".join([*sent.messages, _INODE_BARRIER * sent.overtakes, BARRIER]))
                    return
                except OSError:
                    if sent not in self._sent:
                        return  # run() has seen the end too
                    self._sent.remove(sent)
        _finish(sent, False)

    @property
    def is_connected(self) -> bool:
        """Whether the host has its connection, without which its mount ends."""
        return self._sock is not None

    @property
    def waiting(self) -> bool:
        """Whether any invalidation is still unacknowledged."""
        return bool(self._sent)

    @property
    def waiting_for_entries(self) -> bool:
        """Whether an invalidation that replies with a directory lock do not wait for is still unacknowledged."""
        with self._lock:
            return not all(s.in_order for s in self._sent)

    def pending_nodes(self, *, entries_only: bool = False) -> set[int]:
        """Return the nodes that the unacknowledged invalidations name.  ``entries_only``: see :attr:`waiting_for_entries`."""
        with self._lock:
            return {_node(message) for sent in self._sent if not (entries_only and sent.in_order) for message in sent.messages}

    def may_have_invalidated(self, node: int, since: float) -> bool:
        """Return whether an invalidation of ``node`` may have been sent after the monotonic time ``since``."""
        return self._sent_at.get(node % p.GENERATIONS, 0.0) >= since

    def after(self, answer: Callable[[], None], *, locked: bool = True) -> None:
        """Call ``answer``, now or in another thread, once the host has acknowledged the invalidations sent so far.

        ``locked``: the request holds a directory lock that entry invalidations need, so its reply must not wait for those.
        """
        if self._sent:
            with self._lock:
                if (last := self._last_awaited(locked=locked)) is not None:
                    (last.locked_answers if locked else last.answers).append(answer)
                    return
        answer()

    def after_entries(self, answer: Callable[[], None], within_s: float, on_timeout: Callable[[], None]) -> None:
        """Call ``answer`` once the host has acknowledged all invalidations so far, or else ``on_timeout`` after ``within_s`` seconds.

        This is for a request that holds a directory's lock. Entry invalidations need other locks, whose holders may wait for that one.
        """
        cancel = threads.start("entries", once := threads.Once(answer), on_timeout, after_s=within_s)
        self.after(once, locked=False)
        self.after(cancel, locked=False)

    def _last_awaited(self, *, locked: bool) -> _Sent | None:
        """Return the last batch for which a reply must wait, if any.  Needs the lock."""
        if not locked:
            return self._sent[-1] if self._sent else None
        choose = itertools.takewhile if self._is_host_old else filter
        waits = list(choose(lambda s: s.in_order, self._sent))
        return waits[-1] if waits and not waits[-1].is_applied else None

    def wait(self, timeout_s: float, cached_until: Callable[[Iterable[int]], float]) -> None:
        """Block until the host has acknowledged the invalidations sent so far, or until what they concern has timed out there.

        That is when the last of them is ``timeout_s`` old, and ``cached_until`` of their nodes (monotonic) is as long ago.
        """
        with self._lock:
            if not self._sent:
                return
            last = self._sent[-1]
            done = last.done = last.done or threading.Event()
        if not done.wait(last.at + timeout_s - time.monotonic()):
            done.wait(cached_until(self.pending_nodes()) + timeout_s - time.monotonic())

    def _release_overdue(self) -> None:
        """Send the replies whose invalidations concern only what has timed out.  The host may need them to finish an invalidation."""
        with self._lock:
            if not any(s.answers or s.locked_answers for s in self._sent):
                return
        now = time.monotonic()  # first: a later invalidation is not among these nodes
        sent_before = now - max(timeouts.NOTICED(), self._stale_for(self.pending_nodes()))
        with self._lock:
            held = [s for s in self._sent if s.at < sent_before]
            answers = [a for s in held for a in s.locked_answers + s.answers]
            for s in held:
                s.answers, s.locked_answers = [], []
        if answers:
            log.warning("%d replies are sent although the host has not acknowledged earlier invalidations", len(answers))
        for answer in answers:
            answer()


def _finish(sent: _Sent, done: bool) -> None:
    if sent.then is not None:
        sent.then(done)
    for answer in sent.locked_answers + sent.answers:
        answer()
    if sent.done is not None:
        sent.done.set()
