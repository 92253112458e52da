"""Processes whose dirty pages are tracked, and a page store that records what it gets."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterator

import pytest

from mig.criu.hide_memory import read_areas
from mig.kernel import cgroup
from mig.kernel.cgroup import Cgroup
from mig.memory.frames import PAGE
from mig.memory.source.precopy import Process
from tests.guests.build import Guests, build


class Store:
    """A sink that remembers pages like the destination's store."""

    def __init__(self) -> None:
        self.pages: dict[tuple[int, int], bytes] = {}
        self.calls = 0
        self.at_call: Callable[[int], None] = lambda n: None

    def store(self, index: int, addr: int, contents: memoryview) -> int:
        self.calls += 1
        for at in range(0, len(contents), PAGE):
            self.pages[index, addr + at] = bytes(contents[at : at + PAGE])
        self.at_call(self.calls)
        return len(contents)

    def carry(self, *_: object) -> None:
        """One by one."""


@pytest.fixture(scope="module")
def guests(tmp_path_factory: pytest.TempPathFactory) -> Guests:
    return build(tmp_path_factory.mktemp("guests"))


@pytest.fixture
def patient_injector(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give threads 10 s to stop. Each needs a CPU for that, and after the usual 0.1 s a move does without write tracking."""
    monkeypatch.setenv("MIG_PATIENCE", "100")


class Run:
    """A guest in a cgroup of its own."""

    def __init__(self, group: Cgroup, *command: object) -> None:
        self.group = group
        self.process = subprocess.Popen(list(map(str, command)), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.pid = self.process.pid
        group.create()
        group.add(self.pid)

    def line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def ask(self, command: str) -> str:
        assert self.process.stdin is not None
        self.process.stdin.write(command + "\n")
        self.process.stdin.flush()
        return self.line()

    def end(self) -> None:
        self.group.kill()
        self.process.kill()
        self.process.wait()
        for f in (self.process.stdin, self.process.stdout):
            assert f is not None
            f.close()
        self.group.remove()


@pytest.fixture
def run() -> Iterator[Callable[..., Run]]:
    started: list[Run] = []

    def start(*command: object) -> Run:
        own = cgroup.of(os.getpid())
        started.append(Run(Cgroup(own / f"mig-test-{os.getpid()}-{len(started)}"), *command))
        return started[-1]

    yield start
    for r in started:
        r.end()


def hidden(pid: int) -> list[tuple[int, int]]:
    return [(a.mapping.start, a.mapping.end) for a in read_areas(pid) if a.hidden]


def process(pid: int) -> Process:
    return Process(0, pid, hidden(pid))
