"""Stored state that cannot be examined does not count as missing."""

from __future__ import annotations

import resource

import pytest

from mig.checkpoints import disk
from mig.migration import journal


def test_an_error_does_not_hide_an_unfinished_restart(tmp_path):
    kept = disk.CheckpointDir(tmp_path)
    assert not kept.is_restart_pending
    (tmp_path / disk._RESTARTING).symlink_to("x" * 300)  # stat(2) fails, as on a failing disk
    with pytest.raises(OSError, match="too long"):
        assert kept.is_restart_pending


@pytest.mark.parametrize("read", [disk._files, journal.unfinished])
def test_a_lack_of_descriptors_does_not_make_a_directory_empty(tmp_path, read):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with pytest.raises(OSError, match="Too many open files"):
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            list(read(tmp_path))
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
