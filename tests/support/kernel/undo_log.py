"""The initial files and the log directory of undo tests."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator

import pytest


@pytest.fixture
def log_directory() -> Iterator[str]:
    d = tempfile.mkdtemp(prefix="mig-undo-")
    try:
        yield d
    finally:
        os.rename(d, f"{d}-over")  # the file server may be about to add something
        shutil.rmtree(f"{d}-over")


BEFORE = """
    os.makedirs("tree/sub/deep"); os.chdir("tree")
    for name in ("old", "sub/other", "sub/deep/third"):
        with open(name, "wb") as f: f.write(name.encode() * 30000)
    os.link("old", "sub/hard"); os.symlink("old", "soft"); os.mkfifo("fifo", 0o600); os.mkdir("empty", 0o750)
    os.chown("sub/other", 1000, 1000); os.setxattr("old", "user.colour", b"blue"); os.chmod("old", 0o4755)
    os.truncate("sub/deep/third", 5 << 20)
"""
