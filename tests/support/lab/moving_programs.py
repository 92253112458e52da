"""Starts the test programs that are moved, and reads their reports."""

from __future__ import annotations

import os
import select
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from omtools.moslab import enter

from tests.guests import build
from tests.support.waiting import PATIENCE

DIRECTORY = "/opt/guests"


class Told:
    """A guest of tests/guests: commands on its stdin, numbered lines on its stdout, of which none may be missing or doubled."""

    def __init__(self, lab: Any, argv: Sequence[str], uid: int = 0) -> None:
        take, self._to = os.pipe()
        self._from, give = os.pipe()
        os.set_blocking(self._from, False)
        try:
            self.running = enter.Running(lab.lab, lab.lab.node("n1"), argv, user=str(uid), stdio=[take, give, give], cwd="/")
        finally:
            os.close(take)
            os.close(give)
        self.pid, self.lines, self._rest = self.running.pid, 0, b""
        self._unread: list[str] = []
        self.wait_for("ready")

    def new(self) -> list[str]:
        """Lines since the last call, checked, without their numbers."""
        got, self._unread = self._unread, []
        while select.select([self._from], [], [], 0)[0] and (data := os.read(self._from, 1 << 16)):
            self._rest += data
        *whole, self._rest = self._rest.split(b"\n")
        for line in whole:
            number, _, text = line.decode().partition(" ")
            assert number == f"{self.lines:08d}", f"line {self.lines} is {line!r}"
            assert not text.startswith("ERROR"), text
            self.lines += 1
            got.append(text)
        return got

    def wait_for(self, start: str) -> str:
        """The next line that begins so."""
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            texts = self.new()
            for i, text in enumerate(texts):
                if text.startswith(start):
                    self._unread = texts[i + 1 :]
                    return text
            select.select([self._from], [], [], 0.5)
        raise AssertionError(f"the guest does not say {start!r}")

    def ask(self, command: str, answer: str) -> str:
        """Give a command; the line that begins with ``answer``."""
        os.write(self._to, command.encode() + b"\n")
        return self.wait_for(answer)

    def end(self, status: int) -> None:
        """Have it end with a status."""
        os.write(self._to, f"quit {status}\n".encode())
        assert enter.exit_status(self.running.wait()) == status
        assert self.new()[-1:] == ["bye"], "its last word has come"

    def close(self) -> None:
        """Kill it if it still runs."""
        if self.running.status is None:
            self.running.kill(signal.SIGKILL)
            self.running.wait()
        self.running.close()
        os.close(self._to)
        os.close(self._from)


Start = Callable[..., Told]


@pytest.fixture
def start(lab: Any) -> Iterator[Start]:
    """Start a guest program of home's: ``start("verify", "-m", "8", uid=1000)``."""
    directory: Path = lab.path("n1", DIRECTORY)
    if not directory.exists():
        directory.mkdir(mode=0o755)
        build.build(directory)  # on n1 alone: everything that a guest reads of it elsewhere comes from home
    lab.run("n1", "rm -rf /var/tmp/g; install -d -m 777 /var/tmp/g", check=True)
    running: list[Told] = []

    def make(name: str, *args: str, uid: int = 0) -> Told:
        argv = ["python3", "-S", f"{DIRECTORY}/{name}"] if name.endswith(".py") else [f"{DIRECTORY}/{name}"]
        running.append(Told(lab, [*argv, *args], uid))
        return running[-1]

    yield make
    for t in running:
        t.close()
