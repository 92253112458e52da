"""The queries that the file server sends to the home agent, over a separate connection (:mod:`mig.messages.fileserver_queries`)."""

from __future__ import annotations

import contextlib
import itertools
import logging
import socket
import threading
from collections.abc import Callable

from mig import wire
from mig.homefs.guest import Key
from mig.messages.fileserver_queries import Answer, Caller, Doubt, Dying, Lacks, Offer, Opened, OwnPipe, Unwritten, Used

log = logging.getLogger(__name__)


class QueryClient:
    """The file server's end of that connection. Each query's ``then`` is called with the answer, or with False if the agent is gone."""

    def __init__(self, sock: socket.socket) -> None:
        self._numbers = itertools.count(1)
        self._open: dict[int, Callable[[bool], None]] = {}
        self._sending = threading.Lock()
        self._reader: threading.Thread | None = None
        self.known_as: Callable[[Key], Key] = lambda key: key
        """See :meth:`mig.homefs.inode_numbers.NumberOwners.known_as`."""
        self.connect(sock)

    def connect(self, sock: socket.socket) -> None:
        """Send all further queries on ``sock``. The agent must have closed the previous socket."""
        if self._reader is not None:
            self._reader.join()
            self._sock.close()
        sock.set_inheritable(False)
        self._sock: socket.socket = sock
        self._reader = threading.Thread(target=self._read, name="questions", daemon=True)
        self._reader.start()

    def ask(self, key: Key, path: str, pid: int, then: Callable[[bool], None]) -> None:
        """Ask whether the guest has mapped a file that process ``pid`` at home uses too, and therefore comes home."""
        self._ask(Used(id=next(self._numbers), file=key, path=path, pid=pid, shown=self._shown(key)), then)

    def offer(self, number: int, kind: int, then: Callable[[bool], None]) -> None:
        """Have the keeper bind a proxy for a unix socket of home's."""
        self._ask(Offer(id=next(self._numbers), number=number, kind=kind), then)

    def lacks(self, path: str, then: Callable[[bool], None]) -> None:
        """Report that the guest needs a file of which this guard has no replica; the answer says when to look for it again."""
        self._ask(Lacks(id=next(self._numbers), path=path), then)

    def dying(self, then: Callable[[bool], None]) -> None:
        """Ask whether the guest's cell is being killed."""
        self._ask(Dying(id=next(self._numbers)), then)

    def caller(self, what: str, tid: int, ino: int, then: Callable[[bool], None], name: str = "") -> None:
        """Ask the keeper about the system call in which thread ``tid`` of the guest waits (:mod:`mig.homefs.callers`)."""
        self._ask(Caller(id=next(self._numbers), what=what, tid=tid, ino=ino, name=name), then)

    def opened(self, key: Key, path: str, pid: int) -> None:
        """Report that process ``pid`` at home has opened a file which the guest may have mapped."""
        self._notify(Opened(file=key, path=path, pid=pid, shown=self._shown(key)))

    def unwritten(self, why: str) -> None:
        """Report that dirty pages of the guest could not be written back."""
        self._notify(Unwritten(why=why))

    def warn(self, text: str, *, unreliable: bool) -> None:
        """Have the guest's user warned; ``unreliable`` also turns its exit status 0 into an error."""
        self._notify(Doubt(text=text, unreliable=unreliable))

    def own_pipe(self, key: Key, names: list[str]) -> None:
        """Report a named pipe that the guest may use on its host."""
        self._notify(OwnPipe(file=key, names=names))

    def _shown(self, key: Key) -> int | None:
        return None if (known := self.known_as(key)) == key else known[1]

    def _notify(self, news: Opened | Unwritten | Doubt | OwnPipe) -> None:
        with contextlib.suppress(OSError), self._sending:  # without its agent the guest ends
            wire.send(self._sock, **news.to_map())

    def _ask(self, question: Used | Offer | Lacks | Dying | Caller, then: Callable[[bool], None]) -> None:
        self._open[question.id] = then
        try:
            with self._sending:
                wire.send(self._sock, **question.to_map())
        except OSError:
            self._answer(question.id, comes=False)  # without its agent the guest ends

    def _read(self) -> None:
        try:
            while True:
                m = Answer.from_map(wire.recv(self._sock))
                self._answer(m.id, comes=m.comes)
        except (EOFError, OSError) as e:
            log.debug("the agent is gone: %s", e)
        for number in list(self._open):
            self._answer(number, comes=False)

    def _answer(self, number: int, *, comes: bool) -> None:
        if (then := self._open.pop(number, None)) is not None:
            then(comes)
