"""The identity that home's firewall and routing rules see as the sender of a guest's packets.

The kernel takes user, groups and cgroup from a packet's socket, which inherits them from its creator. So every socket that sends or
receives for a guest is created by a child process that has assumed the guest's identity.
"""

from __future__ import annotations

import ctypes
import errno
import os
import signal
import socket
from pathlib import Path
from typing import NamedTuple

from mig import timeouts
from mig.kernel import hierarchies, procfs, syscalls
from mig.kernel.cgroup import Cgroup

Kind = tuple[int, int, int]
"""Family, type and protocol of a socket."""


class Sender(NamedTuple):
    """A guest's file system user and group, supplementary groups, and cgroup at home (None for the root cgroup or if unknown)."""

    uid: int
    gid: int
    groups: tuple[int, ...]
    cgroup: Path | None

    def sockets(self, *kinds: Kind) -> list[socket.socket]:
        """Create sockets that belong to this sender. Blocks for some milliseconds; raises ``OSError``."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours:
            with theirs:
                if (child := os.fork()) == 0:
                    try:
                        self._create(kinds, theirs)
                    finally:
                        os._exit(0)
            try:
                ours.settimeout(timeouts.FORK())
                answer, fds, flags, _ = socket.recv_fds(ours, 1, len(kinds))
            finally:
                os.kill(child, signal.SIGKILL)  # in a frozen cgroup it would not end by itself
                os.waitpid(child, 0)
        made = [socket.socket(fileno=fd) for fd in fds]
        for s in made:
            s.set_inheritable(False)
        if len(made) < len(kinds):
            for s in made:
                s.close()
            number = errno.EMFILE if flags & socket.MSG_CTRUNC else answer[0] if answer else errno.ECHILD
            raise OSError(number, f"cannot create a socket for user {self.uid}: {os.strerror(number)}")
        return made

    def _create(self, kinds: tuple[Kind, ...], parent: socket.socket) -> None:
        try:
            if self.cgroup is not None:
                Cgroup(self.cgroup).add(os.getpid())
            syscalls.setgroups((ctypes.c_uint * len(self.groups))(*self.groups))
            syscalls.setfsgid(self.gid)
            syscalls.setfsuid(self.uid)
            if (syscalls.setfsuid(-1), syscalls.setfsgid(-1)) != (self.uid, self.gid):
                raise PermissionError(errno.EPERM, "setfsuid")
            made = [socket.socket(*kind) for kind in kinds]
        except OSError as e:
            parent.sendall(bytes([e.errno or errno.EIO]))
        else:
            socket.send_fds(parent, [b"\0"], [s.fileno() for s in made])


def of(pid: int) -> Sender:
    """Return the sender identity of a process or its deputy. Raises ``ProcessLookupError``."""
    status, group = procfs.status(pid), hierarchies.find(hierarchies.of(pid))
    return Sender(status.uids[3], status.gids[3], status.groups, group.path if group is not None and group.upwards() else None)
