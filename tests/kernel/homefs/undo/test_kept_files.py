"""A deleted file that the undo log has copied is found again by its other name."""

from __future__ import annotations

import errno
import os
import resource
import tempfile

import pytest

from mig.homefs.undo import files


def test_a_lack_of_descriptors_does_not_replace_a_file_with_its_copy(tmp_path):
    (original := tmp_path / "original").write_text("data")
    (tmp_path / "other").hardlink_to(original)
    key = ((st := original.stat()).st_dev, st.st_ino)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as log, original.open() as file:
        kept = f"{log}/kept"
        assert not files.keep(file.fileno(), kept), "another file system gets a copy"
        original.unlink()
        found = os.stat(fd := files.open_kept(kept, key, bytes(original)))
        os.close(fd)
        assert (found.st_dev, found.st_ino) == key
        os.close(lowest := os.dup(file.fileno()))
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (lowest + 1, limits[1]))
        try:
            with pytest.raises(OSError, match=os.strerror(errno.EMFILE)):
                os.close(files.open_kept(kept, key, bytes(original)))
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
