"""``python -m tests.support.kernel.boot_trial FIRST COUNT``: a job changes temporary files at random, and a boot removes them."""

from __future__ import annotations

import multiprocessing
import os
import random
import shutil
import stat
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from mig.checkpoints.files import COPIES, scratch
from mig.checkpoints.files.copies import Copies
from mig.checkpoints.files.entry import Entry
from mig.checkpoints.files.recorder import Recorder
from mig.homefs.guest import Guest
from mig.homefs.server import HomeServer
from mig.homefs.undo.rollback.restore import undo
from mig.homefs.undo.rollback.rights import ROOT
from mig.kernel import openers
from mig.messages.file_server import TrackFiles
from tests.support.kernel.undo_guest import CHANGES, RequestingGuest
from tests.support.kernel.undo_picture import Picture, picture


def restorable(top: str) -> Picture:
    """Return the part of a tree's picture that a checkpoint's copies cover."""
    out: Picture = {}
    for path, (mode, _, _, mtime, _, _, xattrs, same_as, content) in picture(top).items():
        assert isinstance(mode, int)
        if not stat.S_ISSOCK(mode):
            out[path] = oct(mode & ~0o7000), stat.S_ISREG(mode) and mtime, xattrs, same_as, content
    return out


def job(seed: int, top: str, kept: str) -> tuple[Picture, list[dict[str, object]]]:
    """Change files before and after a checkpoint, and return its picture and manifest."""
    openers.block_signals()
    CHANGES.remove(RequestingGuest.chown)
    server, chance = HomeServer(bytes(32)), random.Random(seed)
    server.guest = Guest(0, 0, frozenset([0]))
    (recorder := Recorder(server)).track(TrackFiles(directory=kept, paths=[os.fsencode(top)]))
    g = RequestingGuest(server, chance, top)
    for _ in range(chance.randrange(200)):
        g.change()
    saved = restorable(top), [e.to_map() for e in recorder.manifest(kept)]
    os.mkdir(f"{kept}/undo")
    server.mark(0, f"{kept}/undo")
    g.mount.switch(notes=True)
    for _ in range(chance.randrange(200)):
        g.change()
    return saved


def trial(seed: int) -> list[str]:
    """Return what went wrong.  With an odd seed, the files are on another file system than the undo log."""
    with (
        tempfile.TemporaryDirectory(prefix="mig-boot-", dir="/dev/shm" if seed % 2 else "/tmp") as top,
        tempfile.TemporaryDirectory(prefix="mig-boot-", dir="/var/tmp") as kept,
    ):
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
            was, manifest = process.submit(job, seed, top, kept).result()
        shutil.rmtree(top)
        try:
            wrong = undo(f"{kept}/undo", 0, booted=True).conflicts
        except OSError as e:
            return [repr(e)]
        if wrong or (wrong := scratch.restore([Entry.from_map(m) for m in manifest], Copies(Path(kept, COPIES)), ROOT)):
            return wrong
        now = restorable(top)
        return [f"{p!r} was {str(was.get(p))[:90]}, is {str(now.get(p))[:90]}" for p in was | now if was.get(p) != now.get(p)]


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    for number in range(first, first + count):
        if problems := trial(number):
            print(f"seed {number}: {problems}", flush=True)
