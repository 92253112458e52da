"""A restart notices that an input has changed since the checkpoint."""

from __future__ import annotations

import dataclasses
import mmap
import os
import tempfile
import time

import pytest

from mig.checkpoints.files.entry import Entry, digest
from mig.homefs.node import SETTLE_NS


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
