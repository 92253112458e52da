"""``python -m tests.support.kernel.boot_trial FIRST COUNT [mixed]``: a job changes temporary files at random, and a boot removes them.

With ``mixed``, it also renames and links between them and a directory that survives.
"""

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


def restorable(tops: list[str]) -> Picture:
    """Return the part of the trees' pictures that a checkpoint's copies cover."""
    out: Picture = {}
    first: dict[int, bytes] = {}
    for top in tops:
        for name, (mode, _, _, mtime, _, _, xattrs, _, content) in sorted(picture(top).items()):
            assert isinstance(mode, int)
            if not stat.S_ISSOCK(mode):
                same_as = first.setdefault(os.lstat(path := os.path.join(os.fsencode(top), name)).st_ino, path)
                out[path] = oct(mode & ~0o7000), stat.S_ISREG(mode) and mtime, xattrs, same_as, content
    return out


def job(seed: int, tops: list[str], kept: str) -> tuple[Picture, list[dict[str, object]]]:
    """Change files before and after a checkpoint, and return its picture and manifest."""
    openers.block_signals()
    CHANGES.remove(RequestingGuest.chown)
    CHANGES.extend([RequestingGuest.rename] * 12 * len(tops[1:]))
    server, chance = HomeServer(bytes(32)), random.Random(seed)
    server.guest = Guest(0, 0, frozenset([0]))
    (recorder := Recorder(server)).track(TrackFiles(directory=kept, paths=[os.fsencode(tops[0])]))
    g = RequestingGuest(server, chance, tops)
    for _ in range(chance.randrange(200)):
        g.change()
    saved = restorable(tops), [e.to_map() for e in recorder.manifest(kept)]
    os.mkdir(f"{kept}/undo")
    server.mark(0, f"{kept}/undo")
    g.mount.switch(notes=True)
    for _ in range(chance.randrange(200)):
        g.change()
    return saved


def trial(seed: int, *, mixed: bool = False) -> list[str]:
    """Return the refusals, or what went wrong.  With an odd seed, the files are on another file system than the undo log."""
    with (
        tempfile.TemporaryDirectory(prefix="mig-boot-", dir="/dev/shm" if seed % 2 and not mixed else "/tmp") as top,
        tempfile.TemporaryDirectory(prefix="mig-boot-", dir="/dev/shm" if seed % 2 and mixed else "/var/tmp") as kept,
        tempfile.TemporaryDirectory(prefix="mig-boot-", dir="/var/tmp") as lasting,
    ):
        tops = [top, lasting][: 1 + mixed]
        with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as process:
            was, manifest = process.submit(job, seed, tops, kept).result()
        shutil.rmtree(top)
        try:
            refusals = undo(f"{kept}/undo", 0, booted=True).conflicts
        except OSError as e:
            return [repr(e)]
        entries = [Entry.from_map(m) for m in manifest]
        if refusals := refusals or scratch.restore(entries, Copies(Path(kept, COPIES)), ROOT) + scratch.split_links(entries, (), ROOT):
            return [f"refused: {why}" for why in refusals]
        now = restorable(tops)
        return [f"{p!r} was {str(was.get(p))[:90]}, is {str(now.get(p))[:90]}" for p in was | now if was.get(p) != now.get(p)]


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:3])
    for number in range(first, first + count):
        if problems := trial(number, mixed="mixed" in sys.argv):
            print(f"seed {number}: {problems}", flush=True)
