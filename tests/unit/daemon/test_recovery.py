"""What omdiscd does about moves whose agent is dead: one helper resolves each, and those that had ended are forgotten."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, cast

import pytest
from omdiscd.guests.recovery import Recovery
from omdiscd.guests.registry import Guests
from omdiscd.guests.spawn import Spawner

from mig import paths
from mig.migration import journal
from mig.migration.journal import ARRIVED, BEGIN, COMMIT, Journal

MOVE = "1-17-99"


class Helpers:
    """Stands for the spawner: what is started lives until its descriptors are closed."""

    def __init__(self) -> None:
        self.started: list[tuple[list[str], int]] = []
        self.awaited: dict[int, Any] = {}

    def starting(self, pid: int) -> bool:
        return False

    def start(self, module: str, args: list[str], logfile: Path, fds: tuple[int, ...]) -> int:
        self.started.append((args, os.dup(fds[0])))
        return 0


class NoGuests:
    """Stands for the registry: no agent lives."""

    def agent(self, pid: int) -> None:
        return None


def recovery(helpers: Any) -> Recovery:
    """That of an omdiscd which has just started, on node 1."""
    return Recovery(1, cast(Guests, NoGuests()), cast(Spawner, helpers))


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(paths, "JOURNAL", tmp_path)
    monkeypatch.setattr(paths, "AGENTS", tmp_path)
    return tmp_path


def test_one_helper_resolves_a_move_even_when_omdiscd_starts_anew() -> None:
    """A second one would come late, and thaw the process in the middle of its next move."""
    Journal(MOVE, "source").write(BEGIN)
    Journal(MOVE, "source").write(COMMIT)
    helpers = Helpers()
    for _ in range(3):
        recovery(helpers).look()
    assert [args for args, _ in helpers.started] == [["--recover", MOVE]]
    os.close(helpers.started[0][1])  # it has died
    recovery(helpers).look()
    assert len(helpers.started) == 2
    os.close(helpers.started[1][1])


def test_a_move_that_had_ended_is_forgotten(directory: Path) -> None:
    for mid in (MOVE, "2-17-99"):  # the other is a hop of another node's guest
        Journal(mid, "source").write(BEGIN)
        Journal(mid, "source").write(ARRIVED)
    helpers = Helpers()
    recovery(helpers).look()
    assert not helpers.started
    assert os.listdir(directory) == ["2-17-99.source"]
    assert not journal.unfinished()
