"""Datagrams that cannot be put back after a failed move are reported to the guest's user."""

from __future__ import annotations

import os
import socket

from mig import losses
from mig.kernel import procfs
from mig.network import socket_state, sockets


def test_datagrams_that_cannot_be_put_back_are_a_loss() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as s:
        s.bind(("127.0.0.1", 0))
        s.sendto(b"unread", s.getsockname())
        s.recv(1, socket.MSG_PEEK)
        found = sockets.among(procfs.targets([os.getpid()]), {})
        rests = socket_state.read([found[os.fstat(s.fileno()).st_ino]])
        sockets.close(found.values())
        losses.take()
        socket_state.give_back(rests)
        (loss,) = losses.take()
        assert f"lost the unread datagrams of descriptor {s.fileno()}" in loss
