"""The removal of sockets whose helper was killed."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest
from omdiscd.guests import registry

from mig import paths
from mig.model import NodeInfo


@pytest.mark.parametrize("is_replaced", [False, True])
def test_only_the_socket_that_has_refused_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_replaced: bool) -> None:
    for name in ("AGENTS", "KEEPERS"):
        monkeypatch.setattr(paths, name, tmp_path / name)
        (tmp_path / name).mkdir()
    monkeypatch.setattr(registry, "_STALE", -1.0)
    path, fresh, gone = paths.AGENTS / "17.sock", tmp_path / "new", list[int]()

    class Overtaken(registry.Guests):
        def _unreachable(self, *args: Any) -> None:
            if is_replaced:
                fresh.replace(path)
            super()._unreachable(*args)

    guests = Overtaken(lambda: NodeInfo(1, "n1", "", 0), lambda event: None, lambda: None)
    guests.on_agent_gone = lambda pid, state: gone.append(pid)
    with socket.socket(socket.AF_UNIX) as dead, socket.socket(socket.AF_UNIX) as alive:
        dead.bind(str(path))
        alive.bind(str(fresh))
        alive.listen()
        guests.look()
    assert (list(paths.AGENTS.iterdir()), gone) == (([path], []) if is_replaced else ([], [17]))
