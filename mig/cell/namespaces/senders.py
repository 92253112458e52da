"""Sends a signal from inside a cell, so that its receiver sees the sender at home.

The kernel zeroes si_pid if the caller is outside the receiver's PID namespace, and gives SI_USER only with the caller's own IDs. So the
placeholder that has the sender's PID calls kill(2), or else a short-lived child of the cell's PID 1 with that PID. If a process of the
guest has it, as a reverse deputy does, PID 1 uses rt_sigqueueinfo(2), which gives the same IDs with SI_QUEUE. The cell's side is in
``program.c``.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import signal
import socket
import struct

from mig import timeouts
from mig.kernel import portable, procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.ready import readable
from mig.messages.children import Origin

_ORDER = struct.Struct("=QQiiiiIi")
"""``struct signal_order``."""
_REPLY = struct.Struct("=Qq")
"""The order's number, and an errno or 0."""


class Senders:
    """The keeper's link to the cell's processes in ``own``, which all inherit the end ``far``."""

    def __init__(self, own: Cgroup) -> None:
        self._own = own
        self._near, self.far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._numbers = itertools.count(1)

    def kill(self, init: int, pid: int, sig: int, origin: Origin) -> None:
        """Signal the process with the host PID ``pid``, and wait until that is done, which keeps the order of signals and input.

        ``init`` is the host PID of the cell's PID 1. Raises ``OSError`` if the signal was not sent.
        """
        target = procfs.status(pid).nspid[len(procfs.status(os.getpid()).nspid)]
        here, by = init, 1
        with contextlib.suppress(ProcessLookupError):
            if origin.value is None and procfs.state(placeholder := procfs.host_pid(self._own.procs(), origin.pid)) in ("R", "S"):
                here, by = placeholder, origin.pid
        self._order(here, by, target, sig, origin)

    def dismiss(self, pid: int) -> None:
        """Have the placeholder with the cell's PID ``pid`` exit. Raises ``OSError``.

        A signal could kill it between reaping the guest and reporting that.
        """
        pidfd = portable.pidfd_open(here := procfs.host_pid(self._own.procs(), pid))
        try:
            self._order(here, pid, 0, 0, Origin(pid=0, uid=0))
            readable(pidfd, seconds=timeouts.LOCAL())  # or it might be given the next order
        finally:
            os.close(pidfd)

    def _order(self, here: int, by: int, target: int, sig: int, origin: Origin) -> None:
        number = next(self._numbers)
        order = _ORDER.pack(number, origin.value or 0, by, target, sig, origin.pid, origin.uid, origin.value is not None)
        self._near.send(order)  # atomic: a packet
        with contextlib.suppress(ProcessLookupError):
            os.kill(here, signal.SIGCHLD)  # the only signal that wakes each of them
        while readable(self._near, seconds=timeouts.LOCAL()):
            answered, error = _REPLY.unpack(self._near.recv(_REPLY.size))
            if answered == number:
                if error:
                    raise OSError(error, os.strerror(error))
                return
        with contextlib.suppress(BlockingIOError):  # it has taken the order, and is only slow
            self.far.recv(_ORDER.size, socket.MSG_DONTWAIT)
            raise OSError(errno.ETIMEDOUT, "its cell does not respond")

    def close(self) -> None:
        """Close the link. Idempotent."""
        self._near.close()
        self.far.close()
