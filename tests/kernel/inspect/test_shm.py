"""What keeps a tree from a host that does not serve home's /dev/shm."""

from __future__ import annotations

import os
import tempfile
import time

from mig.inspect import shm

NOBODYS = 54321


def test_open_files_and_the_users_new_ones_count() -> None:
    later = time.time() + 3600
    with tempfile.NamedTemporaryFile(dir="/dev/shm") as f:
        assert shm.name_in_use(os.getpid(), NOBODYS, later) == f.name
    with tempfile.TemporaryDirectory(dir="/dev/shm") as closed:
        os.chown(closed, NOBODYS, NOBODYS)
        assert [shm.name_in_use(os.getpid(), NOBODYS, since) for since in (0, later)] == [closed, ""]
