"""``python -m tests.support.kernel.power_trial FIRST COUNT``: home loses power while a guest changes its files; one trial for each seed.

The disks are real file systems on :class:`WeakDisk`.  What is undone when power is back must be what was there at the last mark that the
undo log calls safe.  With an odd seed the log is on another disk than the files, and with every third the files are on two disks.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator

from mig.homefs.undo.rollback import restore
from mig.homefs.undo.rollback.crash_repair import repair
from mig.homefs.undo.writer import durable
from mig.kernel import libc, syscalls
from tests.support.kernel.undo_picture import Picture, picture
from tests.support.kernel.undo_trial import guest
from tests.support.kernel.weak_disk import WeakDisk, mount

MIB = 32


@contextlib.contextmanager
def written(tops: list[str], chance: random.Random) -> Iterator[None]:
    """Others have the disks written to at any moment."""
    over = threading.Event()

    def write() -> None:
        while not over.wait(chance.random() ** 3 * 0.1):
            syscalls.syncfs(fd := os.open(chance.choice(tops), os.O_RDONLY))
            os.close(fd)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def picture_of(tops: list[str]) -> Picture:
    return {b"%d/%s" % (n, path): file for n, top in enumerate(tops) for path, file in picture(top).items()}


def until_power_fails(chance: random.Random, tops: list[str], log: str, fail: Iterator[None]) -> list[Picture]:
    """A guest works up to any moment; returns what was there at each mark."""
    (ready, its_ready), (its_go_on, go_on) = os.pipe(), os.pipe()
    pictures, marks, seed = list[Picture](), chance.randint(1, 3), chance.randrange(1 << 30)
    pid = os.fork()
    if not pid:
        try:
            root = os.path.commonpath(tops)
            guest(seed, root, log, marks, its_ready, its_go_on, [top.removeprefix(root) for top in tops])
        finally:
            os._exit(1)
    try:
        with written(tops, random.Random(seed)):
            for n in range(marks):
                assert os.read(ready, 1), "the server has ended"
                pictures.append(picture_of(tops))
                os.write(go_on, b"!")
                while n == 0 and durable.noted(log) < 0:
                    time.sleep(0.001)
            if chance.random() < 0.8:
                time.sleep(chance.random() ** 2 * 0.5)
            else:
                assert os.read(ready, 1), "the server has ended"
            next(fail)
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        for fd in (ready, its_ready, its_go_on, go_on):
            os.close(fd)
    return pictures


def lose_power(disks: list[WeakDisk], places: list[str], chance: random.Random) -> None:
    """A flush that one disk confirmed after its failure could be recorded on the other."""
    for disk, where in zip(disks, places, strict=True):
        disk.lose_power(chance.randrange(1 << 30), f"{os.path.basename(where)}-left")
    for disk in disks:
        disk.release_flushes()


def fail_again(chance: random.Random, places: list[str], log: str) -> None:
    """While files are put back."""
    disks = [WeakDisk(f"{where}-left", where, f"{where}-disk") for where in places]
    pid = os.fork()
    if not pid:
        try:
            libc.pdeathsig()
            to = durable.noted(log)
            if to >= 0 and not repair(log, to, time.time_ns()):
                restore.undo(log, to, lasting=True)
        finally:
            os._exit(0)
    time.sleep(chance.random() ** 2 * 0.1)
    lose_power(disks, places, chance)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    for disk in disks:
        disk.close()


def trial(seed: int, room: str) -> str:
    """What went wrong.  ``room``: a directory in memory."""
    chance = random.Random(seed)
    trees = [f"{room}/files", f"{room}/more"][: 1 + (seed % 3 == 2)]
    places = trees + [f"{room}/log"] * (seed % 2)
    disks = [WeakDisk(f"{room}/image", where, f"{where}-disk") for where in places]
    tops, log = [f"{where}/top" for where in trees], f"{places[-1]}/undo"
    for directory in (*tops, log):
        os.mkdir(directory)

    def fail() -> Iterator[None]:
        lose_power(disks, places, chance)
        yield

    pictures = until_power_fails(chance, tops, log, fail())
    for disk in disks:
        disk.close()
    again = chance.random() < 0.3
    if again:
        fail_again(chance, places, log)
    for where in places:
        mount(f"{where}-left", where)
    try:
        to = durable.noted(log)
        if to < 0:
            return ""  # power has failed before that was on the disk
        try:
            wrong = repair(log, to, time.time_ns()) or restore.undo(log, to, lasting=True).conflicts
        except OSError as e:
            wrong = [str(e)]
        if again and wrong:
            return ""  # it may be refused then, but must not be wrong
        if any(line.endswith(("whose name is deleted, on another disk", "the undo log is on another disk")) for line in wrong):
            return ""  # a file that is open by a name that is gone, and has another one: the log cannot keep it from another disk
        now, was = picture_of(tops), pictures[to]
        wrong += [f"{p!r} was {str(was.get(p))[:150]}, is {str(now.get(p))[:150]}" for p in was | now if was.get(p) != now.get(p)]
        return "\n".join(wrong[:5])
    finally:
        for where in places:
            subprocess.run(["umount", where], check=True)


def main() -> None:
    first, count = map(int, sys.argv[1:])
    libc.unshare(libc.CLONE_NEWNS)
    libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
    room = tempfile.mkdtemp(prefix="mig-power-")
    failed = 0
    try:
        libc.mount("tmpfs", room, "tmpfs", 0, "size=1g")
        for name in ("files", "more", "log"):
            os.mkdir(f"{room}/{name}")
            os.mkdir(f"{room}/{name}-disk")
        with open(f"{room}/image", "wb") as f:
            f.truncate(MIB << 20)
        subprocess.run(["mkfs.ext4", "-q", "-b", "4096", "-J", "size=4", f"{room}/image"], check=True)
        for seed in range(first, first + count):
            if wrong := trial(seed, room):
                print(f"seed {seed}: {wrong}", flush=True)
                failed += 1
    finally:
        libc.umount2(room, libc.MNT_DETACH)
        os.rmdir(room)
    sys.exit(min(failed, 100))


if __name__ == "__main__":
    main()
