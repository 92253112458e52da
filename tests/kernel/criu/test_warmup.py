"""A rehearsal that breaks off tells nobody, so it is tried here."""

from __future__ import annotations

import os
import resource
from pathlib import Path

import pytest

from mig.cell.restore.mapped_files import MappedFiles
from mig.criu import images, warmup
from mig.criu.validate import Agreement, objections


def test_all_who_read_images_get_to_their_end(tmp_path: Path) -> None:
    with warmup.images(str(tmp_path)) as img:
        images.for_every_criu(img)
        assert images.carry_files(img) == [] and images.pending_signals(img, warmup.PID) == []
        MappedFiles().lead(img, same=True)
        assert objections(img, Agreement(frozenset({0}), frozenset({0}), frozenset({warmup.PID}))) == []
    assert not os.listdir(tmp_path)


def test_an_image_that_has_room_in_part_is_an_error(tmp_path: Path) -> None:
    """A page map that ends early would be restored without the rest of the memory."""
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with warmup.images(str(tmp_path)) as img, pytest.raises(OSError, match="too large"):
        resource.setrlimit(resource.RLIMIT_FSIZE, (4096, limits[1]))
        try:
            images.write_page_map(f"{img}/pagemap-{warmup.PID}.img", [images.present(n << 13, 1) for n in range(1000)])
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
