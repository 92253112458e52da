"""What a guest sends just before it exits reaches its peer, or else its exit status says so."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, servant

pytestmark = pytest.mark.thorough


@pytest.fixture
def peer(lab: Any) -> Iterator[Servant]:
    with servant(lab) as s:
        s.do("import socket; socket.setdefaulttimeout(30)")
        yield s


def send_too_much(guest: Servant, peer: Servant) -> int:
    """Have the guest send more from n2 than its peer has room for. Returns the number of bytes."""
    peer.do("server = socket.socket(); server.setsockopt(1, socket.SO_RCVBUF, 4096); server.bind(('127.0.0.1', 0)); server.listen()")
    guest.move("n2")
    guest.do(f"import socket; c = socket.create_connection({peer.ask('server.getsockname()')}); c.setblocking(False)")
    return guest.ask("c.setsockopt(1, socket.SO_SNDBUF, 200_000) or c.send(bytes(100_000))")


def fill(lab: Any, guest: Servant, peer: Servant) -> int:
    """Like :func:`send_too_much`, and then the guest exits."""
    sent = send_too_much(guest, peer)
    guest.begin("os._exit(0)")
    lab.wait_for(lambda: any("has not received" in g["stands"] for g in lab.guests("n1")), "mosps shows why it has not ended")
    return sent


def test_a_slow_peer_gets_the_whole_stream(lab: Any, peer: Servant) -> None:
    with servant(lab) as guest:
        sent = fill(lab, guest, peer)
        assert peer.ask("len(server.accept()[0].makefile('rb').read())") == sent
        assert guest.end() == 0 and guest.last_words() == ""


def test_a_signal_ends_the_wait_with_an_error(lab: Any, peer: Servant) -> None:
    with servant(lab) as guest:
        fill(lab, guest, peer)
        lab.signal("n1", guest.pid, signal.SIGTERM)
        assert guest.end() == 74 and "bytes that it had sent to 127.0.0.1 port" in guest.last_words()


def test_its_only_datagram_arrives(lab: Any, peer: Servant) -> None:
    peer.do("server = socket.socket(type=socket.SOCK_DGRAM); server.bind(('127.0.0.1', 0))")
    send = f"test -d /.cell && echo done > /dev/udp/127.0.0.1/{peer.ask('server.getsockname()[1]')}"
    lab.run("n1", ["mosrun", "-N", "n2", "bash", "-c", send], 1000, check=True)
    assert peer.ask("server.recv(9)") == b"done\n"


@pytest.mark.parametrize(("to", "then"), [("n3", "read"), ("home", "read"), ("n3", "signal"), ("n3", "kill")])
def test_the_exit_waits_for_a_connection_that_was_closed_on_an_earlier_host(lab: Any, peer: Servant, to: str, then: str) -> None:
    with servant(lab) as guest:
        sent = send_too_much(guest, peer)
        (row,) = [g for g in lab.ask("n2", "guests", all=True)["guests"] if g["pid"] == guest.pid]
        guest.do("c.close()")
        guest.move(to)
        guest.begin("os._exit(0)")
        lab.wait_for(lambda: all(g["stands"] for g in lab.guests("n1") if g["pid"] == guest.pid), "it waits, or is gone")
        assert lab.alive("n1", guest.pid)
        if then == "read":
            assert peer.ask("len(server.accept()[0].makefile('rb').read())") == sent
            assert guest.end() == 0 and guest.last_words() == ""
        else:
            lab.signal(*(("n1", guest.pid, signal.SIGTERM) if then == "signal" else ("n2", row["helper"], signal.SIGKILL)))
            assert guest.end() == 74 and "connections that it had closed before a move" in guest.last_words()
