"""A guest with an undo log, and a file that a test changes beside it."""

from __future__ import annotations

import os
import random
import time
from pathlib import Path

from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.rollback.restore import undo
from tests.support.kernel.homefs_host import Home

OLD = random.Random(1).randbytes(50_000)


class Scene:
    """A guest with a mark, and a file ``f``.  It works through ``job``; the test is the other."""

    def __init__(self, home: Home, log: str) -> None:
        self.home, self.log, self.f = home, log, Path(home.here, "f")
        self.f.write_bytes(OLD)
        self.host = home.host()
        self.job = f"/proc/{self.host.pid}/root{self.host.here}"
        self.mark(1)

    def mark(self, number: int) -> None:
        assert self.home.ask("mark", number=number, directory=self.log) == {"op": "marked"}

    def write(self, data: bytes, at: int | None = None, name: str = "f") -> None:
        write_to(f"{self.job}/{name}", data, at)

    def kill(self) -> None:
        self.home.proc.kill()
        self.home.proc.wait()

    def undo(self, *, power: bool = False) -> list[str]:
        if not power:
            return list(self.home.ask("undo", to=1)["conflicts"])
        self.kill()
        return repair(self.log, 1, time.time_ns() + r.COARSE_NS) or undo(self.log, 1).conflicts

    def refuses(self, name: str = "f", *, power: bool = False) -> None:
        path = Path(self.home.here, name)
        before = path.read_bytes()
        assert self.undo(power=power) == [f"{path}: somebody else has changed it"]
        assert path.read_bytes() == before


def write_to(path: str | Path, data: bytes, at: int | None = None) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | (os.O_APPEND if at is None else 0))
    try:
        assert os.pwrite(fd, data, at or 0) == len(data)
    finally:
        os.close(fd)
