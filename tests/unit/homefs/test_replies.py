"""Replies that wait for the next one."""

import socket
import threading

import pytest

from mig.homefs import replies
from tests.support.waiting import PATIENCE


@pytest.fixture
def ends(monkeypatch):
    """A sender, and the other end of its socket, which receives each send as a packet."""
    monkeypatch.setattr(replies, "DELAY_S", 0.001)
    monkeypatch.setattr(replies, "_IDLE_TICKS", 1)
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    theirs.settimeout(PATIENCE)
    with ours, theirs:
        yield replies.ReplySender(ours), theirs


def test_delayed_replies_go_with_the_next_one(ends):
    sender, host = ends
    sender.delay(b"a")
    sender.delay(b"b")
    for message in (memoryview(b"c"), b"", b"d"):
        sender.sendall(message)
    assert [host.recv(9), host.recv(9)] == [b"abc", b"d"]


@pytest.mark.parametrize("has_threads", [True, False])
def test_they_arrive_if_the_next_request_blocks(ends, monkeypatch, has_threads):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    sender, host = ends
    if not has_threads:
        monkeypatch.setattr(threading.Thread, "start", refuse)
    for n in range(10):
        sender.delay(bytes([n]))
        sender.send_soon()
        assert host.recv(9) == bytes([n])
