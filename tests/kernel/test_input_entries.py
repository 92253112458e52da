"""A restart notices that an input has changed since the checkpoint."""

from __future__ import annotations

import dataclasses
import mmap
import os
import subprocess
import tempfile
import time
from pathlib import Path

import pytest

from mig.checkpoints.files.entry import Entry, digest
from mig.kernel.timestamps import SETTLE_NS
from tests.support.kernel import coarse_disk
from tests.support.kernel.squashed import private_mounts


@pytest.mark.parametrize("directory", ["/dev/shm", "/var/tmp"])
def test_a_write_through_a_mapping(directory: str) -> None:
    with tempfile.TemporaryFile(dir=directory, buffering=0) as f:
        f.write(b"old")
        time.sleep(2 * SETTLE_NS / 1e9)
        entry = dataclasses.replace(Entry.of(b"input", os.fstat(fd := f.fileno())), digest=digest(fd, 3, whole=True), whole=True)
        assert entry.ctime and entry.matches(fd)
        with mmap.mmap(fd, 0) as mapped:
            mapped[0] += 1
        assert not entry.matches(fd)


@pytest.mark.thorough
def test_a_write_within_the_second_of_a_coarse_timestamp(tmp_path: Path) -> None:
    with private_mounts():
        subprocess.run(coarse_disk.mount_command(tmp_path / "disk", tmp_path), shell=True, check=True)
        coarse_disk.wait_for_next_second()
        with open(tmp_path / "input", "w+b", buffering=0) as f:
            f.write(b"old")
            time.sleep(2 * SETTLE_NS / 1e9)
            entry = dataclasses.replace(Entry.settled(b"input", fd := f.fileno()), digest=digest(fd, 3, whole=True), whole=True)
            os.pwrite(fd, b"new", 0)
            assert not entry.matches(fd)
