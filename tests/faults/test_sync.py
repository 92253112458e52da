"""What a guest has synced is on home's disk before anyone can see its next step."""

from __future__ import annotations

import secrets
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.shortages import own_disk
from tests.support.waiting import first

PLACE = "/var/tmp/removable"


@pytest.mark.parametrize("options", ["-N n2", "-A 1h -h"])
def test_syncfs_reaches_homes_disk(lab: LabUnderTest, tmp_path: Path, options: str) -> None:
    """The nodes of a lab share a kernel, so sync(2) would reach it anyway."""
    image, result = tmp_path / "disk", secrets.token_hex()
    with own_disk(lab, HOME, image, PLACE) as place:
        place.chmod(0o777)
        done = lab.run(HOME, f"mosrun -q {options} sh -c 'echo {result} > result; sync -f result'", 1000, cwd=PLACE, check=True)
        assert not done.stderr
        assert _has(image, result.encode())


STEPS = {"remove": "rm next/old", "create": "mkdir next/new", "write": "echo done >&3", "output": "echo done"}


@pytest.mark.parametrize("step", first(1, STEPS))
def test_the_next_step_follows_the_sync(lab: LabUnderTest, tmp_path: Path, step: str) -> None:
    image, result = tmp_path / "disk", secrets.token_hex()
    with own_disk(lab, HOME, image, PLACE) as place, ThreadPoolExecutor() as threads:
        place.chmod(0o777)
        lab.run(HOME, "mkdir next; touch next/old", 1000, cwd=PLACE, check=True)
        script = f"exec 3>>next/old; echo {result} > result; sync -f result; {STEPS[step]}; until [ -e seen ]; do sleep 0.1; done"
        job = threads.submit(lab.run, HOME, f"mosrun -q -N n2 sh -c '{script}' | cat >> next/old", 1000, cwd=PLACE, check=True)
        try:
            while _is_untouched(place / "next") and not job.done():
                time.sleep(0.001)
            is_on_disk = _has(image, result.encode())
        finally:
            (place / "seen").touch()
        assert not job.result().stderr
        assert is_on_disk


def _has(image: Path, text: bytes) -> bool:
    """Search a snapshot of the sparse image, which takes less time than a sync that is still to come."""
    subprocess.run(["cp", "--sparse=always", image, copy := image.with_name("snapshot")], check=True)
    return text in copy.read_bytes()


def _is_untouched(directory: Path) -> bool:
    try:
        return [(path.name, path.stat().st_size) for path in directory.iterdir()] == [("old", 0)]
    except FileNotFoundError:
        return False
