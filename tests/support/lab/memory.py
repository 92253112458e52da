"""Guests with large memory, and the events of its transfer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.guests import build
from tests.support.lab.helpers import GUESTS, file_text, wait_text
from tests.support.waiting import PATIENCE

DIRECTORY = "/opt/memory"
SIZE = 96


@pytest.fixture
def programs(lab: Any) -> str:
    """Where the guest programs are, on n1."""
    directory: Path = lab.path("n1", DIRECTORY)
    if not directory.exists():
        directory.mkdir(mode=0o755)
        build.build(directory)
    return DIRECTORY


class Block:
    """A guest with a block of random memory that it verifies all the time."""

    def __init__(self, lab: Any, name: str, size: int = SIZE, *more: str) -> None:
        self.lab, self.file = lab, f"/var/tmp/{name}"
        lab.run("n1", f"rm -f {self.file}")
        self.pid = lab.spawn("n1", ["python3", "-S", str(GUESTS / "block.py"), str(size), self.file, *more])
        wait_text(lab, self.file)

    def verified(self) -> None:
        """Two more whole rounds without a fault."""
        lines = file_text(self.lab, self.file).splitlines()
        text = wait_text(self.lab, self.file, when=lambda t: len(t.splitlines()) > len(lines) + 2)
        assert "BAD" not in text, text


def move(lab: Any, pid: int, to: str, mode: str) -> dict[str, Any]:
    """Move it in this way, which must succeed; what ``migrate --json`` would print."""
    result: dict[str, Any] = lab.ask("n1", "migrate", wait=PATIENCE, pid=pid, to=to, mode=mode)["result"]
    return result


def row(lab: Any, pid: int) -> dict[str, Any]:
    """Its row of mosps at home."""
    found: dict[str, Any] = next(r for r in lab.guests("n1") if r["pid"] == pid)
    return found


def events(lab: Any, pid: int, kind: str) -> list[dict[str, Any]]:
    """Events of home about it."""
    return list(lab.events("n1", kind=kind, pid=pid))


def arrived(lab: Any, pid: int, times: int) -> None:
    """All of its memory has come, for the so many-th time, and nobody holds it any more."""
    lab.wait_for(lambda: len(events(lab, pid, "memory")) >= times, "the event that all memory has arrived")
    lab.wait_for(lambda: row(lab, pid)["holder"] == 0 and row(lab, pid)["arriving"] == 0, "the holder is gone")
