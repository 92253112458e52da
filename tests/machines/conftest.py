"""Pairs of virtual machines, one pair at a time: ``pool``, with the project's package installed on both."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.machines.image import image
from tests.machines.kinds import ALL, Kind
from tests.machines.machine import Machine
from tests.machines.pool import Pool
from tests.machines.terminal import Terminal

ROOT = Path(__file__).parents[2]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Emulation is slow, and the first test of a kind waits until its machines have booted."""
    for item in items:
        if item.path.parent == Path(__file__).parent:
            item.add_marker(pytest.mark.timeout(3600))


@pytest.fixture(scope="session")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The project's Debian package, made of this tree."""
    directory = tmp_path_factory.mktemp("package")
    subprocess.run(["make", "deb", f"INTO={directory}"], cwd=ROOT, check=True)
    (made,) = directory.glob("*.deb")
    return made


@pytest.fixture(scope="session", params=ALL, ids=str)
def pool(request: pytest.FixtureRequest, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pool]:
    """Two machines of a kind; pytest runs all tests of one kind before it makes the next."""
    kind: Kind = request.param
    directory = tmp_path_factory.mktemp("machines")
    machines: list[Machine] = []
    try:
        for number, release, cpu, cores in ((1, kind.home, kind.home_cpu, 1), (2, kind.host, kind.host_cpu, kind.host_cores)):
            machines.append(Machine(number, image(release, package, kind.packages), directory, cpu, cores))
        made = Pool(*machines, kind.mosrun)
        made.both(Machine.booted)
        made.install(package)
        yield made
    finally:
        for machine in machines:
            machine.end()


@pytest.fixture
def terminal(pool: Pool) -> Iterator[Terminal]:
    """ann at a terminal of vm1."""
    made = Terminal(pool.home)
    yield made
    made.close()
