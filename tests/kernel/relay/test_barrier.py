"""The relay's half of the input barrier. The test acts as the file server."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mig import paths
from mig.homefs import protocol as p
from mig.homefs.coherence import barrier
from mig.homefs.coherence.invalidate import Invalidator
from mig.homefs.coherence.renames import RenamedDirectories
from mig.kernel.ready import readable
from mig.trust import links, relay_control, store
from tests.support.kernel.relays import both_builds
from tests.support.waiting import PATIENCE

pytestmark = both_builds
Ends = tuple[socket.socket, socket.socket, socket.socket]


@pytest.fixture
def ends(relay_build: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Ends]:
    """The agent's and the keeper's end of a connection, and the server's of the barrier. Without indicators, all input needs a ticket."""
    monkeypatch.setattr(paths, "TRUST", tmp_path / "trust")
    monkeypatch.setattr(links, "_store", None)
    links.known().write([(1, "n1", store.make_identity())])
    server, relays = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with server, socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as other:
        accepted = other.submit(lambda: links.answer(listener.accept()[0])[0])
        with links.dial(1, *listener.getsockname()) as keeper, accepted.result() as agent:
            relay_control.set_barrier(relays)
            for end in (keeper, server):
                end.settimeout(PATIENCE)
            assert server.recv(8) == p.U64.pack(0)
            yield agent, keeper, server
    relay_control.set_barrier(None)
    relay_control.stop()


def test_other_input_waits_for_its_ticket_without_hurrying_the_server(ends: Ends) -> None:
    agent, keeper, server = ends
    agent.sendall(b"input")
    ticket = server.recv(8)
    assert ticket == p.U64.pack(1) and not readable(keeper.fileno(), seconds=0)
    server.sendall(ticket)
    assert keeper.recv(9) == b"input" and not readable(server.fileno(), seconds=0)


def test_the_server_does_not_wait_for_a_keeper_whose_messages_are_held(ends: Ends) -> None:
    """The keeper would never get the question for whose answer the server waits."""
    agent, keeper, server = ends
    unanswered = RenamedDirectories(lambda *_: None, lambda then: None, Invalidator(lambda _: 0.0), print)
    unanswered.are_pending = True
    relay_control.hold_next(agent)
    agent.sendall(b"signal")
    ticket = server.recv(8)
    assert server.recv(8, socket.MSG_PEEK) == barrier._HURRY
    assert not barrier._await_keeper(unanswered, server) and not readable(keeper.fileno(), seconds=0)
    while keeper.fileno() not in readable(keeper.fileno(), server.fileno()):
        if (later := server.recv(8)) != barrier._HURRY:
            ticket = later
        server.sendall(ticket)
    assert keeper.recv(9) == b"signal"


@pytest.mark.thorough
def test_input_is_held_for_as_long_as_the_server_waits_for_a_silent_host(ends: Ends) -> None:
    """That host may have installed software cached for a minute."""
    agent, keeper, server = ends
    agent.sendall(b"input")
    ticket = server.recv(8)
    assert not readable(keeper.fileno(), seconds=6.5)
    server.sendall(ticket)
    assert keeper.recv(9) == b"input"
