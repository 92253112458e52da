"""A guest's changes through several paths of one directory are undone."""

from __future__ import annotations

from pathlib import Path

import pytest

from mig.checkpoints.files import mount_points
from mig.checkpoints.files.entry import Entry
from tests.support.kernel.homefs_host import Home, Host, home, host
from tests.support.kernel.undo_log import log_directory
from tests.support.kernel.undo_picture import picture

__all__ = ["home", "host", "log_directory"]
pytestmark = pytest.mark.thorough

SETUP = """
    for name in ("disk/a/sub", "rw", "ro"): os.makedirs(name)
    for name in ("disk/a/f", "disk/a/g", "disk/a/sub/h", "disk/out", "one"): open(name, "w").write(name)
    os.link("disk/a/g", "disk/link")
    for what in ("disk/a rw", "-o ro disk/a ro", "disk/out one"): assert not os.system(f"mount --bind --make-private {what}")
"""
CHANGES = {
    "written, then removed": "echo x > rw/f; rm disk/a/f",
    "made, then renamed": "mkdir rw/new; echo x > disk/a/sub/h; MARK; mv disk/a/new disk/a/sub; mv rw/sub rw/dir",
    "renamed out of the mount": "touch rw/new; mv disk/a/f disk/a/sub disk; echo x > disk/sub/h",
    "hard link": "touch rw/new; rm disk/a/g",
    "refused first": "chmod 700 ro ro/f || true; echo x > disk/a/f; touch disk/a/new",
    "mounted file": "echo x > one; mv disk/out disk/in; MARK; echo y >> one; rm disk/in",
    "source renamed": "echo x > rw/f; mv disk/a disk/b; MARK; rm disk/b/f; mv rw/g rw/f",
}


@pytest.mark.parametrize("what", CHANGES)
def test_changes_are_undone(home: Home, host: Host, log_directory: str, what: str) -> None:
    home.run(SETUP)
    before = picture(f"{home.here}/disk")
    for number, commands in enumerate(CHANGES[what].split("MARK;")):
        home.ask("mark", number=number, directory=log_directory)
        host.run(f"assert not os.system('set -e; exec 2>&-; {commands}')")
    assert (undone := home.ask("undo", to=0)).get("conflicts") == [], undone
    assert picture(f"{home.here}/disk") == before


@pytest.mark.parametrize("change", ["umount -l rw", "mount --bind disk/a/sub rw", "mount --bind -o ro disk/a rw", "source removed"])
def test_nothing_is_undone_if_the_mount_has_changed(home: Home, host: Host, log_directory: str, change: str) -> None:
    home.run(SETUP)
    home.ask("mark", number=0, directory=log_directory)
    host.run("os.unlink('rw/f'); os.mkdir('disk/new')")
    if change == "source removed":
        host.run("import shutil; shutil.rmtree('disk/a')")
    else:
        home.run(f"assert not os.system('{change}')")
    left = picture(f"{home.here}/disk")
    assert f"{home.here}/rw" in str((undone := home.ask("undo", to=0)).get("conflicts")), undone
    assert picture(f"{home.here}/disk") == left


def test_a_checkpoint_lists_the_mounts_in_a_chroot(home: Home, tmp_path: Path) -> None:
    chroot = Home(here=home.here, more=["--root", home.here])
    try:
        chroot.ask("track files", directory=str(tmp_path), number=1)
        host = chroot.host()
        host.here = host.root
        host.run("open('small/file', 'w').close()")
        manifest = map(Entry.from_map, chroot.ask("list files", directory=str(tmp_path))["files"])
        assert list(mount_points.recorded(manifest)) == ["/small"]
    finally:
        chroot.end()
