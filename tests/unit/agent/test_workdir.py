"""Which work directories the sweep may remove."""

import os

from mig.migration import workdir


def test_a_stray_file_is_no_work_directory(tmp_path):
    """An error here would end every sweep."""
    (stray := tmp_path / "notes").touch()
    os.utime(stray, (0, 0))
    assert not workdir.has_dead_owner(stray) and not workdir.is_ownerless(stray)
