"""Datagrams that a cell drops, or that cannot be put back after a failed move, are reported to the guest's user."""

from __future__ import annotations

import contextlib
import os
import socket
import threading

import pytest

from mig import losses
from mig.kernel import netlink, procfs
from mig.messages.migration import HomesNetwork
from mig.network import cell, drops, socket_state, sockets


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


@pytest.mark.parametrize(("family", "to"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_datagrams_that_a_cell_drops_are_noticed(family: int, to: str) -> None:
    """Nothing reads this cell's TUN device."""
    made = cell.Namespace(HomesNetwork(device="eth0", mtu=1500, addresses=["192.0.2.1"], routes=[], ports=(20000, 20100), loopback6=True))
    with contextlib.closing(made), open(made.device, "rb", 0), netlink.entered(made.fd), socket.socket(family, socket.SOCK_DGRAM) as s:
        for has_dropped in (False, True):
            for _ in range(cell.QUEUE * 2 // 3):
                s.sendto(b"x", (to, 9))
            assert drops.in_cell(threading.get_native_id()) == has_dropped
