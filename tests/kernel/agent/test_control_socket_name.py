"""The name of a control socket always leads to its live owner."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from pathlib import Path
from unittest.mock import Mock

import pytest

from mig.control_socket import ControlSocket


def control(path: Path) -> contextlib.closing[ControlSocket]:
    return contextlib.closing(ControlSocket(path, Mock(), lambda m, reply: asyncio.sleep(0)))


@pytest.mark.parametrize("has_listened", [False, True])
def test_the_keeper_of_an_aborted_move_leaves_the_socket_of_its_retry(tmp_path: Path, has_listened: bool) -> None:
    with control(path := tmp_path / "1.sock") as retry, socket.socket(socket.AF_UNIX) as client:
        with control(path) as aborted:
            if has_listened:
                aborted.listen()
            retry.listen()
        client.connect(str(path))
        retry.rename(tmp_path / "2.sock")
    assert not list(tmp_path.iterdir())


def test_a_socket_has_no_name_before_it_listens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    listen, seen = socket.socket.listen, list[list[Path]]()

    def scan_and_listen(s: socket.socket, backlog: int) -> None:
        seen.append(list(tmp_path.glob("*.sock")))
        listen(s, backlog)

    monkeypatch.setattr(socket.socket, "listen", scan_and_listen)
    with control(path := tmp_path / "1.sock") as new:
        new.listen()
        assert seen == [[]] and list(tmp_path.iterdir()) == [path]
