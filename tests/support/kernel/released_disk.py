"""``python released_disk.py OUT.xz``, in a checkout of version 0.1: writes the disk that ``test_released_logs.py`` reads.

An undo log holds inode numbers, timestamps and absolute paths, so it is of use only with its file system, mounted at ``TOP``.
"""

from __future__ import annotations

import lzma
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from mig.checkpoints.disk import About, CheckpointDir
from mig.guard.files.store import Replica
from mig.homefs.guest import Guest
from mig.kernel import libc
from tests.support.kernel.guard_trial import copied
from tests.support.kernel.homefs_host import Home
from tests.support.kernel.undo_picture import picture

TOP = "/mnt"
BEFORE = """
    os.makedirs("work/sub"); os.chdir("work")
    for name in ("overwritten", "appended", "deleted", "sub/renamed", "roots"): open(name, "w").write(name * 4000)
    os.symlink("appended", "link")
    for name in (".", "sub", "overwritten", "appended", "deleted", "sub/renamed", "link"): os.lchown(name, 1000, 1000)
"""
USER = 'os.setgroups([]); os.setgid(1000); os.setuid(1000); os.chdir("work"); '
FIRST = """open("overwritten", "r+").write("1" * 20000); open("appended", "a").write("1"); os.unlink("deleted"); os.unlink("link")
os.mkdir("made"); open("made/new", "w").write("1"); fails(os.truncate, "roots", 0); fails(os.chmod, "roots", 0)"""
SECOND = """open("overwritten", "w").write("2"); open("appended", "a").write("2"); os.rename("sub/renamed", "made/new")
os.chmod("sub", 0o700)"""


def write() -> None:
    kept = CheckpointDir(Path(TOP, "kept"))
    kept.open(About(1, 1, "", "job", 1000, 1000))
    os.mkdir(f"{TOP}/small")
    home = Home(here=TOP)
    try:
        home.run(BEFORE)
        home.ask("guest", guest=Guest(1000, 1000, frozenset({1000}), frozenset({1000})).to_map())
        home.ask("note use", file=f"{kept.directory}/used")
        host = home.host(checked=False)
        host.run(USER + '[open(name).close() for name in ("overwritten", "appended", "deleted", "sub/renamed")]')
        for mark, changes in enumerate((FIRST, SECOND), 1):
            Path(TOP, f"picture-{mark}").write_text(repr(picture(f"{TOP}/work")))
            home.ask("mark", number=mark, directory=str(kept.undo))
            host.run(USER + changes)
            if mark == 1:
                with tempfile.TemporaryDirectory() as guard:  # a guard wants more room than this disk has
                    copied(Replica(guard), str(kept.directory), 1, TOP)
                    shutil.copytree(guard, f"{TOP}/guard")
    finally:
        home.end()


def main() -> None:
    libc.unshare(libc.CLONE_NEWNS)
    libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
    with tempfile.NamedTemporaryFile() as image:
        image.truncate(12 << 20)
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-N", "128", "-J", "size=4", image.name], check=True)
        subprocess.run(["mount", "-o", "loop", image.name, TOP], check=True)
        write()
        subprocess.run(["umount", TOP], check=True)
        Path(sys.argv[1]).write_bytes(lzma.compress(Path(image.name).read_bytes(), preset=9))


if __name__ == "__main__":
    main()
