"""The socket state that CRIU does not save, such as many options and unread datagrams. It is sent beside the images."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from mig import losses
from mig.errors import MigError
from mig.kernel import libc, procfs
from mig.model import Mapped
from mig.network import datagrams, options, pending_errors, resets
from mig.network.datagrams import Datagram
from mig.network.options import Option
from mig.network.sockets import ESTABLISHED, REPAIR, Inet, Memory


@dataclass
class Rest(Mapped):
    """The extra state of the socket that process ``pid`` (its PID in the guest) has open as ``fd``."""

    pid: int
    fd: int
    options: list[Option] = field(default_factory=list)
    unread: list[Datagram] = field(default_factory=list)
    sending: bool = False
    """Whether the socket is a TCP connection with data in its send queue."""
    reset: bool = False
    """Whether the connection was reset, and its program has not seen the error yet."""
    warning: str = ""
    """In a checkpoint: what the user is told if the socket is restored from it."""
    error: int = 0
    """The errno that is pending on a UDP socket."""
    backlog: int | None = None
    """As :attr:`Inet.backlog`."""


def read(its: Iterable[Inet]) -> list[tuple[Inet, Rest]]:
    """Collect the extra state of a frozen guest's sockets, removing their unread datagrams and errors. Those with none are omitted."""
    unusual = options.ChangedOptions(options.FORGOTTEN)
    numbers: dict[int, int] = {}
    found = []
    for s in its:
        if s.pid not in numbers:
            with contextlib.suppress(ProcessLookupError):
                numbers[s.pid] = procfs.status(s.pid).nspid[-1]
        rest = Rest(numbers.get(s.pid, 0), s.fd, unusual.of(s), backlog=s.backlog)
        if s.protocol == "udp":
            rest.error = s.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            rest.unread = datagrams.take(s.sock)
        else:
            rest.sending = s.state == ESTABLISHED and Memory.of(s.sock).unsent > 0
            rest.reset = s.was_reset
        if rest.options or rest.unread or rest.sending or rest.reset or rest.error or rest.backlog is not None:
            found.append((s, rest))
    return found


def give_back(rests: Iterable[tuple[Inet, Rest]]) -> None:
    """Put the removed datagrams and errors back, because the guest resumes with its original sockets."""
    for s, r in rests:
        try:
            datagrams.put(s.sock, r.unread, s.pid)
            options.put(s.sock, r.options, options.CHANGED_BY_READS)
            pending_errors.put(s.sock, r.error, s.pid)
        except OSError as e:  # the rollback has to continue
            lost = "unread datagrams or errors" if r.error else "unread datagrams"
            what = f"process {r.pid} lost the {lost} of descriptor {r.fd} in a move that failed ({e.strerror or e})"
            losses.report(f"{what}, and runs on without them")


def apply(came: Iterable[Rest], pids: Mapping[int, int]) -> None:
    """Apply the extra state to the sockets of the restored, still frozen guest. Raises :class:`MigError`.

    ``pids`` maps the guest's own PIDs to those in our namespace.
    """
    for r in came:
        if r.pid not in pids:
            continue
        try:
            with socket.socket(fileno=libc.pidfd_getfd(pids[r.pid], r.fd)) as s:
                options.put(s, r.options, options.CARRIED)
                datagrams.put(s, r.unread, pids[r.pid])
                pending_errors.put(s, r.error, pids[r.pid])
                if r.sending:
                    _probe(s)
                if r.reset:
                    resets.repeat(s, pids[r.pid])
        except OSError as e:
            raise MigError(f"socket {r.fd} of process {r.pid} could not be restored completely: {e.strerror or e}") from e


def _probe(s: socket.socket) -> None:
    """Send a window probe, as the end of a repair does.  The answer restarts the transmission, which would else wait for a timeout of one
    second if the packets that CRIU triggered were dropped (:mod:`mig.network.internal`)."""
    if s.getsockopt(socket.IPPROTO_TCP, REPAIR):
        return  # CRIU has yet to end it
    reuse = s.getsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR)
    s.setsockopt(socket.IPPROTO_TCP, REPAIR, 1)
    s.setsockopt(socket.IPPROTO_TCP, REPAIR, 0)
    s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
