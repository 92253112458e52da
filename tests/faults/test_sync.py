"""What a guest has synced is on home's disk when it has exited."""

from __future__ import annotations

import secrets
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.shortages import own_disk

PLACE = "/var/tmp/removable"


@pytest.mark.parametrize("options", ["-N n2", "-A 1h -h"])
def test_syncfs_reaches_homes_disk(lab: LabUnderTest, tmp_path: Path, options: str) -> None:
    """The nodes of a lab share a kernel, so sync(2) would reach it anyway."""
    image, result = tmp_path / "disk", secrets.token_hex()
    with own_disk(lab, HOME, image, PLACE) as place:
        place.chmod(0o777)
        done = lab.run(HOME, f"mosrun -q {options} sh -c 'echo {result} > result; sync -f result'", 1000, cwd=PLACE, check=True)
        assert not done.stderr
        is_on_disk = result.encode() in image.read_bytes()
        assert is_on_disk
