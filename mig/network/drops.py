"""Warnings for datagrams that are dropped between a guest and home's network, where at home none would be lost unnoticed.

A TUN device accepts every packet at once, so the guest's ``send`` can neither block nor fail. The exit status stays as it is, because
many programs expect UDP to lose datagrams.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable
from pathlib import Path

from mig import losses
from mig.network import cell
from mig.network.queue import Queue
from mig.trust import relay_control

_FULL = (errno.EAGAIN, errno.ENOBUFS, errno.ENOMEM)
_MOST_FRAGMENTS = 64
_TX_DROPPED = 11
"""A column of /proc/net/dev."""
_REMEDY = f"if it needs every datagram, {losses.RUN_AGAIN}"
IN_CELL = f"it sent datagrams faster than they could be passed to its home, and some were dropped; {_REMEDY}"
IN_TUNNEL = f"its move could not wait for all packets between its host and its home, so datagrams may be lost; {_REMEDY}"
OLDER_NODE = f"a node of an older version has handled its UDP sockets in a move, so datagrams or a pending error may be lost; {_REMEDY}"


class AtHome:
    """The datagrams of one guest that its home has dropped. ``tell`` takes each warning, once for each cause."""

    def __init__(self, tell: Callable[[str], None]) -> None:
        self._tell = tell
        self._told: set[str] = set()

    def check_sends(self) -> None:
        """Warn of the datagrams that the relay could not send (``not_sent`` in ``tunnel_out.c``)."""
        for error, port, address in relay_control.take_failed_sends():
            to = f"{address} port {port}" if port else address
            if error in _FULL:
                self._warn("full", f"it sent datagrams to {to} faster than home could pass them on, and some were dropped")
            else:
                self._warn("refused", f"home could not send its datagrams to {to} ({os.strerror(error)}), although its calls succeeded")

    def check_queues(self, *queues: Queue) -> None:
        """Warn if these queues of incoming packets have overflowed."""
        if count := sum(queue.overflow() for queue in queues):
            self._warn("overflow", f"home dropped {count} packets for it, because too many were waiting for its move or its host")

    def _warn(self, cause: str, what: str) -> None:
        if cause not in self._told:
            self._told.add(cause)
            self._tell(f"{what}; {_REMEDY}")

    def close(self) -> None:
        """Discard the relay's last reports, which the agent's next guest must not get."""
        relay_control.take_failed_sends()


def in_cell(pid: int) -> bool:
    """Return whether the TUN device in the cell of process ``pid`` has overflowed, and datagrams may have filled it."""
    try:
        devices = Path(f"/proc/{pid}/net/dev").read_bytes().splitlines()[2:]
        if not any(int(line.rpartition(b":")[2].split()[_TX_DROPPED]) for line in devices):
            return False
        return sent_in_cell(pid) * _MOST_FRAGMENTS >= cell.QUEUE
    except (FileNotFoundError, ProcessLookupError):  # the cell is gone
        return False


def sent_in_cell(pid: int) -> int:
    """Return how many datagrams were sent in the cell of process ``pid``. Raises ``OSError``."""
    return _count(pid, b"OutDatagrams")


def overflows(pid: int) -> int:
    """Return how many datagrams found no room in their sockets in the network namespace of process ``pid``; 0 if that is gone."""
    try:
        return _count(pid, b"RcvbufErrors", b"MemErrors")
    except (FileNotFoundError, ProcessLookupError):
        return 0


def _count(pid: int, *names: bytes) -> int:
    """Return the sum of these UDP counters for both address families."""
    paths = [Path(f"/proc/{pid}/net/{name}") for name in ("snmp", "snmp6")]
    text = b"".join(path.read_bytes() for path in paths if path.exists())
    table = [line.split() for line in re.findall(rb"(?m)^Udp: (.*)", text)]  # a line of names, and one of values
    counters = [*zip(*table, strict=True), *re.findall(rb"(?m)^Udp6(\w+)\s+(\d+)", text)]
    return sum(int(value) for name, value in counters if name in names)
