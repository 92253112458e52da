"""What home changes while the file server's inotify queue is full still reaches the guest."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.kernel import procfs
from tests.support.kernel.home_changes import put
from tests.support.kernel.lost_events import overflow
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

_LASTING = """
from mig.homefs.node import CacheTimeouts
CacheTimeouts.of_entry = CacheTimeouts.of_attributes = lambda self, node: 600
"""


@pytest.fixture
def guest(tmp_path: Path) -> Iterator[RelayedGuest]:
    with RelayedGuest.served(tmp_path, _LASTING) as g:
        yield g


def test_a_closed_directory_hides_its_subdirectories(guest: RelayedGuest) -> None:
    put(guest.here / "d" / "other", "")
    put(guest.here / "d" / "sub" / "file", "text")
    assert guest.ask("read('d/sub/file')") == "text"
    with overflow(guest.home.pid, guest.here):
        os.chmod(guest.here / "d", 0)
    assert guest.ask("read('d/sub/file')") == "EACCES"


def test_a_directory_with_the_number_of_a_deleted_one_is_watched(guest: RelayedGuest, tmp_path: Path) -> None:
    image = tmp_path / "disk"  # no other program takes an inode number there
    guest.home.run(f"assert not os.system('mkfs.ext4 -q {image} 8M && mount -o loop {image} small && chmod 777 small')")
    number = guest.ask("os.mkdir('small/old') or os.stat('small/old').st_ino")
    held = os.open(guest.here / "small" / "old", os.O_PATH)
    guest.do("os.rmdir('small/old')")
    until(lambda: not any("small/old" in target for target in procfs.targets([guest.home.pid])[guest.home.pid].values()))
    with overflow(guest.home.pid, guest.here):
        os.close(held)
    put(guest.here / "small" / "new" / "file", "first")
    assert guest.ask("os.stat('small/new').st_ino, read('small/new/file')") == [number, "first"]
    put(guest.here / "small" / "new" / "next", "second")
    os.rename(guest.here / "small" / "new" / "next", guest.here / "small" / "new" / "file")
    assert guest.ask("read('small/new/file')") == "second"
