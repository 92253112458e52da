"""Verdicts for the packets that a relay has forwarded from a netfilter queue.

A forwarded packet must be dropped from its queue, and the kernel accepts a verdict only from a process with CAP_NET_ADMIN.  The relay has
no capabilities, so it sends its owner the queue's socket, the queue's number and the id of the last packet (``tunnel.c``).

A report without a socket is about a datagram that the relay could not send.
"""

from __future__ import annotations

import logging
import socket
import struct
import threading
from collections import deque
from typing import NamedTuple

from mig.kernel.netlink import NETFILTER, REQUEST, attribute, packed
from mig.kernel.ready import readable

log = logging.getLogger(__name__)

_REPORT = struct.Struct("=IH")
_FAMILIES = {_REPORT.size + 4: socket.AF_INET, _REPORT.size + 16: socket.AF_INET6}
"""The address family of a failed send, by the size of its report."""
_RECEIVE = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
_VERDICT_BATCH, _VERDICT_HEADER, _DROP = 3 << 8 | 3, 2, 0


class FailedSend(NamedTuple):
    """The errno and the destination of a datagram that home's kernel did not send. ``port`` is 0 for a fragment."""

    error: int
    port: int
    address: str


class Verdicts:
    """A thread that issues the verdicts reported on a relay's control socket, until the socket is shut down or the relay exits."""

    def __init__(self, control: socket.socket) -> None:
        self._control = control.dup()
        self.fd = self._control.fileno()
        self._lock = threading.Lock()
        self.failed_sends: deque[FailedSend] = deque(maxlen=16)
        threading.Thread(target=self._serve, name="verdicts", daemon=True).start()

    def _serve(self) -> None:
        while True:
            readable(self._control.fileno())
            if not self.flush():
                break
        with self._lock:
            self._control.close()

    def flush(self) -> bool:
        """Drop all packets that the relay has reported so far; False when the relay is gone."""
        with self._lock:
            while self._control.fileno() >= 0:
                try:
                    report, fds, _, _ = self._control.recvmsg(max(_FAMILIES), socket.CMSG_LEN(4), _RECEIVE)
                except BlockingIOError:
                    return True
                except ConnectionError:
                    break
                if not report:
                    break
                if family := _FAMILIES.get(len(report)):
                    error, port = _REPORT.unpack_from(report)
                    self.failed_sends.append(FailedSend(error, port, socket.inet_ntop(family, report[_REPORT.size :])))
                for _, _, fd in fds:  # none: we are out of descriptors, and the next report covers these packets
                    _drop(struct.unpack("i", fd)[0], report)
            return False


def _drop(fd: int, report: bytes) -> None:
    try:
        with socket.socket(fileno=fd) as queue:
            if (queue.family, queue.proto, len(report)) != (socket.AF_NETLINK, NETFILTER, _REPORT.size):
                raise OSError("the relay's report names no netfilter queue")
            packet, number = _REPORT.unpack(report)
            body = struct.pack(">BBH", 0, 0, number) + attribute(_VERDICT_HEADER, struct.pack(">II", _DROP, packet))
            queue.sendall(packed([(_VERDICT_BATCH, REQUEST, body)]))
    except OSError as e:
        log.warning("forwarded packets stay in their queue until the next are dropped: %s", e)
