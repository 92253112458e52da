"""``python -m tests.support.kernel.undo_trial FIRST COUNT``: trials of the undo log, one for each seed.

A server does random changes of a guest, with marks between them, and is killed at any moment.  What is undone from the files alone, in
steps that are broken off at any point too, must be the same as what was there at the mark.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest import mock

from mig.homefs.server import HomeServer
from mig.homefs.undo import files
from mig.homefs.undo.rollback import progress, restore, tree
from mig.kernel import libc, openers
from tests.support.kernel.undo_guest import RequestingGuest
from tests.support.kernel.undo_picture import Picture, picture


class BrokenOff(BaseException):
    """Stands for the end of a process."""


def guest(seed: int, top: str, log: str, marks: int, ready: int, go_on: int, trees: Sequence[str] = ("",)) -> None:
    """Runs until it is killed, in the ``trees`` below ``top``."""
    libc.pdeathsig()
    openers.block_signals()
    server, chance = HomeServer(bytes(32), top), random.Random(seed)
    g = RequestingGuest(server, chance, trees)
    for n in range(marks):
        for _ in range(chance.randrange(80)):
            g.change()
        os.write(ready, b"!")
        os.read(go_on, 1)
        server.mark(n, log)
        g.mount.undo_layer.switch(on=True)
    for _ in range(chance.randrange(400)):
        g.change()
    os.write(ready, b"!")
    signal.pause()


def killed(seed: int, chance: random.Random, top: str, log: str) -> list[Picture]:
    """What was there at each mark."""
    (ready, its_ready), (its_go_on, go_on) = os.pipe(), os.pipe()
    pictures, marks = list[Picture](), chance.randint(1, 3)
    pid = os.fork()
    if not pid:
        try:
            guest(seed, top, log, marks, its_ready, its_go_on)
        finally:
            os._exit(1)
    try:
        os.close(its_ready)
        for _ in range(marks):
            assert os.read(ready, 1), "the server has ended"
            pictures.append(picture(top))
            os.write(go_on, b"!")
        if chance.random() < 0.8:
            while not os.path.exists(f"{log}/{marks - 1}/seen"):
                time.sleep(0.0005)
            time.sleep(chance.random() * 0.06)
        else:
            assert os.read(ready, 1), "the server has ended"
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        for fd in (ready, its_go_on, go_on):
            os.close(fd)
    return pictures


@contextmanager
def breaking_off(after: int) -> Iterator[None]:
    """The undoing ends in the middle: before or after the call number ``after`` of those that change something."""
    left = iter(range(after, -2, -1))

    def fragile(call: Callable[..., Any]) -> Callable[..., Any]:
        def does(*args: Any, **kw: Any) -> Any:
            if next(left, 1) == 0:
                raise BrokenOff
            out = call(*args, **kw)
            if next(left, 1) == 0:
                raise BrokenOff
            return out

        return does

    with mock.patch.multiple(
        tree.Tree, remove=fragile(tree.Tree.remove), make_directory=fragile(tree.Tree.make_directory), rename=fragile(tree.Tree.rename)
    ):
        with mock.patch.multiple(progress.Progress, done=fragile(progress.Progress.done)):
            with mock.patch.multiple(files, **{n: fragile(getattr(files, n)) for n in ("bring_back", "write_back", "set_attributes")}):
                with mock.patch.object(restore, "remove_generation", fragile(restore.remove_generation)):
                    yield


def trial(seed: int) -> str:
    """What went wrong."""
    chance = random.Random(-seed - 1)
    top, log = tempfile.mkdtemp(prefix="mig-undo-files-"), tempfile.mkdtemp(prefix="mig-undo-")
    try:
        pictures = killed(seed, chance, top, log)
        to = chance.randrange(len(pictures))
        for _ in range(chance.choice((0, 0, 1, 3))):
            try:
                with breaking_off(chance.randrange(60)):
                    restore.undo(log, to)
            except BrokenOff:
                pass
        wrong = list[str]()
        for mark in range(to, -1, -1):
            wrong += restore.undo(log, mark).conflicts
            now, was = picture(top), pictures[mark]
            wrong += [
                f"{mark}: {p!r} was {str(was.get(p))[:150]}, is {str(now.get(p))[:150]}" for p in was | now if was.get(p) != now.get(p)
            ]
        return "\n".join(wrong + [name for name in os.listdir(log) if name != "0" and not name.startswith(("safe-", "undone", "devices"))])
    finally:
        shutil.rmtree(top)
        shutil.rmtree(log)


def main() -> None:
    first, count = map(int, sys.argv[1:])
    failed = 0
    for seed in range(first, first + count):
        if wrong := trial(seed):
            print(f"seed {seed}: {wrong}", flush=True)
            failed += 1
    sys.exit(min(failed, 100))


if __name__ == "__main__":
    main()
