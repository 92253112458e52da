"""Home notices a guest's datagrams, which a restart from a checkpoint would repeat or lose."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess

import pytest

from mig.kernel import netlink
from mig.network import external_contact, rules, sender
from mig.network.wiring import Wiring
from tests.support.waiting import until

HOME = "ip link set lo up; ip link add lan type veth; ip link set lan up; ip addr add 192.0.2.1/24 dev lan"
GUEST, SERVICE, RESOLVER = ("127.0.0.1", 7000), ("127.0.0.1", 8125), ("127.0.0.1", 53)


@pytest.mark.parametrize(("source", "to"), [(GUEST, SERVICE), (SERVICE, GUEST), (GUEST, ("192.0.2.2", 8125))])
def test_datagrams_count_except_queries_and_those_within_the_guest(source: tuple[str, int], to: tuple[str, int]) -> None:
    with netlink.entered(), contextlib.ExitStack() as stack:
        subprocess.run(["sh", "-ec", HOME], check=True)
        wires = stack.enter_context(contextlib.closing(Wiring(sender.of(os.getpid()), 1500)))
        wires.change(*wires.table.add("ports", [rules.of_port("udp", GUEST[1])]))
        sockets = {end: stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)) for end in (GUEST, SERVICE, RESOLVER)}
        sockets[GUEST].setsockopt(socket.SOL_SOCKET, socket.SO_MARK, wires.mark)  # like its placeholder and its raw sockets
        for (_, port), s in sockets.items():
            s.bind(("", port))
        for one, other in ((GUEST, GUEST), (GUEST, RESOLVER), (RESOLVER, GUEST), (SERVICE, SERVICE)):
            sockets[one].sendto(b"x", other)
        assert sockets[SERVICE].recv(1) and not external_contact.last(wires.table)
        sockets[source].sendto(b"x", to)
        until(lambda: external_contact.last(wires.table), "the datagram is noticed")
