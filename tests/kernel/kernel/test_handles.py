"""File handles of deleted files."""

from __future__ import annotations

import errno
import os
import subprocess
import sys

import pytest

from mig.kernel import handles

CHURN = "import os\nprint(flush=True)\nwhile True: os.close(os.open('new', os.O_CREAT)); os.unlink('new')"


def test_a_handle_is_stale_while_its_inode_number_is_being_reused(tmp_path):
    (old := tmp_path / "old").touch()
    with old.open() as file:
        handle = handles.of(file.fileno())
    old.unlink()
    directory = os.open(tmp_path, os.O_RDONLY)
    with subprocess.Popen([sys.executable, "-Sc", CHURN], cwd=tmp_path, stdout=subprocess.PIPE) as creator:
        try:
            creator.stdout.readline()
            for _ in range(10_000):
                with pytest.raises(OSError, match="open_by_handle_at") as caught:
                    handles.opened(handle, directory)
                assert caught.value.errno == errno.ESTALE
        finally:
            creator.kill()
            os.close(directory)
