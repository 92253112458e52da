"""The source reports the error of a destination that has closed the connection, and not its own failed send."""

from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from mig import wire
from mig.errors import MigError
from mig.messages.migration import Aborted, Failed
from mig.migration.peer import Destination, PeerError
from mig.model import NodeInfo

FAILED = wire.pack(Failed(error=MigError("its disk is full").to_wire()).to_map())


def ship(images: Path, last_words: bytes) -> None:
    dest = Destination(NodeInfo(id=3, name="n3", addr="10.0.0.3", port=7230, boot="b"))
    dest.sock, theirs = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    with theirs:
        theirs.sendall(last_words)
    with dest.sock:
        asyncio.run(dest.ship(str(images)))


def test_its_error_is_reported(tmp_path: Path) -> None:
    with pytest.raises(PeerError, match="n3: its disk is full"):
        ship(tmp_path, FAILED)


@pytest.mark.parametrize("last_words", [b"", FAILED[:-1], wire.pack(Aborted().to_map())], ids=["nothing", "truncated", "aborted"])
def test_without_one_the_connection_is_broken(tmp_path: Path, last_words: bytes) -> None:
    with pytest.raises(BrokenPipeError):
        ship(tmp_path, last_words)
