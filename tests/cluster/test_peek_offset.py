"""The offset at which MSG_PEEK reads (SO_PEEK_OFF), which CRIU does not save, is never lost silently."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough

PEEK = "b.setsockopt(socket.SOL_SOCKET, 42, 0); a.send(b'abcdef'); b.recv(2, socket.MSG_PEEK)"


def test_a_udp_socket_keeps_it(lab: Any) -> None:
    with servant(lab) as s:
        s.do(f"a = b = socket.socket(type=socket.SOCK_DGRAM); b.bind(('127.0.0.1', 0)); a.connect(b.getsockname()); {PEEK}")
        s.move("n2")
        assert s.ask("b.recv(2, socket.MSG_PEEK)") == b"cd"
        lab.run("n1", ["migrate", str(s.pid), "--checkpoint"], check=True)
        assert s.ask("b.recv(2, socket.MSG_PEEK), b.recv(9)") == (b"ef", b"abcdef")
        assert s.end() == 0


def test_a_unix_socket_is_refused(lab: Any) -> None:
    with servant(lab) as s:
        s.do(f"a, b = socket.socketpair(); {PEEK}")
        assert "SO_PEEK_OFF" in lab.run("n1", ["migrate", str(s.pid), "n2"]).stderr
        assert s.ask("b.recv(2, socket.MSG_PEEK)") == b"cd"
