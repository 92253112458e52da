"""What a host is told without having asked: that what it keeps of home's files is no longer right.

Notices travel on a connection of their own, and never behind answers: to drop a page the host's kernel waits until a read of it has been
answered, and to drop a name until nobody looks into the directory.  For the same reason nothing that answers requests may wait for a
notice; whoever wants to say something only after it has arrived is called back (:meth:`Notices.tell`).
"""

from __future__ import annotations

import itertools
import logging
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from mig import timeouts
from mig.homefs import protocol as p

log = logging.getLogger(__name__)

BARRIER = p.OUT_HEADER.pack(p.OUT_HEADER.size, p.NOTIFY_BARRIER, 0)


def stale_file(node: int, *, attributes_only: bool = False) -> bytes:
    """The message that what is kept of this file's attributes, and of its data, is to be dropped."""
    size = p.OUT_HEADER.size + p.INVAL_INODE_OUT.size
    return p.OUT_HEADER.pack(size, p.NOTIFY_INVAL_INODE, 0) + p.INVAL_INODE_OUT.pack(node, -1 if attributes_only else 0, 0)


def stale_name(parent: int, name: bytes) -> bytes:
    """The message that this name is to be looked up again.  Only EXPIRE_ONLY (Linux 6.2): a plain INVAL_ENTRY would drop what a cell has
    mounted on the name."""
    size = p.OUT_HEADER.size + p.INVAL_ENTRY_OUT.size + len(name) + 1
    return p.OUT_HEADER.pack(size, p.NOTIFY_INVAL_ENTRY, 0) + p.INVAL_ENTRY_OUT.pack(parent, len(name), p.EXPIRE_ONLY) + name + b"\0"


@dataclass(slots=True, eq=False)
class _Sent:
    """Notices of which the host has not said yet that it has done what they say."""

    then: Callable[[bool], None] | None
    in_order: bool
    answers: list[Callable[[], None]] = field(default_factory=list)
    at: float = field(default_factory=time.monotonic)


class Notices:
    """The notices of one mount."""

    def __init__(self) -> None:
        self._sock: socket.socket | None = None
        self._sent: deque[_Sent] = deque()
        self._lock = threading.Lock()

    def connected(self, sock: socket.socket) -> None:
        """The mount's connection for notices; from now on they are sent, and :meth:`run` is to hear the answers."""
        with self._lock:
            self._sock = sock

    def run(self, sock: socket.socket) -> None:
        """Hear the answers until the connection ends."""
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        try:
            while True:
                if not poll.poll(timeouts.NOTICED() * 1000):
                    self._lose_patience()
                    continue
                done = sock.recv(64)
                if not done:
                    break
                for _ in done:
                    with self._lock:
                        sent = self._sent.popleft()
                    _finish(sent, True)
        except (OSError, IndexError) as e:
            log.info("the connection for notices ended: %s", e)
        finally:
            with self._lock:
                self._sock = None
                left = list(self._sent)
                self._sent.clear()
            for sent in left:
                _finish(sent, False)

    def tell(self, messages: Iterable[bytes], then: Callable[[bool], None] | None = None, *, in_order: bool = True) -> None:
        """Send the messages.  ``then`` is called once, in any thread: with True when the host has done what they say, with False when it is
        gone.  ``in_order``: every answer that is given to :meth:`after` from now on comes later; not for messages about names."""
        sent = _Sent(then, in_order)
        with self._lock:
            if self._sock is not None:
                self._sent.append(sent)
                try:
                    self._sock.sendall(b"".join([*messages, BARRIER]))
                    return
                except OSError:
                    if sent not in self._sent:
                        return  # run() has seen the end too
                    self._sent.remove(sent)
        _finish(sent, False)

    @property
    def waiting(self) -> bool:
        """Whether the host has not done yet all that it was told."""
        return bool(self._sent)

    def after(self, answer: Callable[[], None], *, locked: bool = True) -> None:
        """Call ``answer``, now or in another thread, when the host has done all that it was told.  ``locked``: who waits for the answer has
        a directory, for which the host's kernel waits when it is to forget a name there: it hears before that."""
        if self._sent:
            with self._lock:
                if waits := list(itertools.takewhile(lambda s: s.in_order, self._sent)) if locked else self._sent:
                    waits[-1].answers.append(answer)
                    return
        answer()

    def _lose_patience(self) -> None:
        """A host that does not do what it is told may wait for the very answers that we hold back."""
        with self._lock:
            held = [s for s in self._sent if s.answers and time.monotonic() - s.at > timeouts.NOTICED()]
            answers = [a for s in held for a in s.answers]
            for s in held:
                s.answers = []
        if answers:
            log.warning("%d answer(s) go out before the host has done what it was told", len(answers))
        for answer in answers:
            answer()


def _finish(sent: _Sent, done: bool) -> None:
    if sent.then is not None:
        sent.then(done)
    for answer in sent.answers:
        answer()
