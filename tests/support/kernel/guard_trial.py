"""``python -m tests.support.kernel.guard_trial FIRST COUNT``: trials of the copies that a job's guard gets, one for each seed.

A guest goes on with random changes of home's files while its guard gets them as they were at the last mark.  What the guard makes of it is
compared with what was there when the guest stood still.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import signal
import socket
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

from mig.checkpoints.disk import About, CheckpointDir
from mig.checkpoints.files.marks import BLANK
from mig.errors import MigError
from mig.guard.files.apply_results import ResultApplier
from mig.guard.files.partial import BlankFiller
from mig.guard.files.results import give, take
from mig.guard.files.send import Sent, send, supply
from mig.guard.files.store import Replica
from mig.homefs.server import HomeServer
from mig.homefs.undo.rollback.restore import undo
from mig.kernel import libc, openers
from tests.support.kernel.undo_guest import RequestingGuest
from tests.support.kernel.undo_picture import Picture, picture
from tests.support.kernel.undo_trial import BrokenOff


def guest(seed: int, top: str, kept: str, ready: int, go_on: int) -> None:
    """Runs until it is killed: at each mark it says so, waits, and says when it is made."""
    libc.pdeathsig()
    openers.block_signals()
    server, chance, mark = HomeServer(bytes(32), top), random.Random(seed), 0
    g = RequestingGuest(server, chance)
    server.note_use(f"{kept}/used")
    g.mount.switch(notes=False)
    os.set_blocking(go_on, False)
    while True:
        for _ in range(chance.randrange(200)):
            g.change()
        while not _told(go_on):
            g.change()
        os.set_blocking(go_on, True)
        os.write(ready, b"!")
        os.read(go_on, 1)
        server.mark(mark, f"{kept}/undo")
        g.mount.switch(notes=True)
        os.write(ready, b"!")
        os.set_blocking(go_on, False)
        mark += 1


def _told(fd: int) -> bool:
    try:
        return bool(os.read(fd, 1))
    except BlockingIOError:
        return False


def copied(store: Replica, kept: str, mark: int, top: str) -> Sent:
    """The guard gets the tree of this mark."""
    here, there = socket.socketpair()
    failed = list[BaseException]()

    def receive() -> None:
        try:
            with there:
                store.commit(store.receive(there))
        except BaseException as e:
            failed.append(e)

    thread = threading.Thread(target=receive)
    thread.start()
    try:
        with here:
            sent = send(here, kept, mark, root=top)
    finally:
        thread.join()
    if failed:
        raise failed[0]
    return sent


def fetched(store: Replica, kept: str, root: str = "/") -> None:
    """The guard gets what the job waits for from home, which is back."""
    here, there = socket.socketpair()
    with ThreadPoolExecutor(1) as thread, here, there:
        supplied = thread.submit(supply, there, kept, root=root)
        store.fetch(here)
        supplied.result()


def brought_home(store: Replica, tree: Path, kept: str, root: str, *, apart: str = "", whole: bool = True) -> list[str]:
    """What the job has done in its tree comes home; returns the conflicts.  ``whole``: it is not broken off."""
    here, there = socket.socketpair()
    with ThreadPoolExecutor(1) as thread, here, there:
        given = thread.submit(give, there, store, str(tree))
        try:
            taken = take(here, kept, apart=apart or f"{kept}/apart", root=root)
        finally:
            here.close()
            if not whole:
                given.exception()
        given.result()
    return taken.conflicts


def differences(was: Picture, tree: Path) -> list[str]:
    """Between what home had and what its guard has; blanks have no contents, and directories that are blank no names."""
    now, blank, out = picture(tree), set[bytes](), list[str]()
    for path in sorted(was | now):
        a, b = was.get(path), now.get(path)
        if os.path.dirname(path) in blank and path:
            blank.add(path)
        elif a is None or b is None:
            out.append(f"{path!r} was {str(a)[:150]}, is {str(b)[:150]}")
        else:
            attributes = dict(b[6])  # type: ignore[call-overload]
            is_blank = attributes.pop(BLANK, None) is not None
            if is_blank:
                blank.add(path)
            compared = slice(0, 5), slice(6, 7) if is_blank else slice(6, 9)
            b = (*b[:6], attributes, *b[7:])
            if any(a[part] != b[part] for part in compared):
                out.append(f"{path!r} was {str(a)[:250]}, is {str(b)[:250]}")
    return out


class Trial:
    """A home with a guest, and a guard."""

    def __init__(self, seed: int) -> None:
        self.seed, self.marks = seed, 0
        self.top, self.guard = (tempfile.mkdtemp(prefix=f"mig-guard-{name}-") for name in ("files", "store"))
        self.kept = tempfile.mkdtemp(
            prefix="mig-guard-kept-", dir=None if seed % 3 else "/dev/shm"
        )  # there old files are copies, not links
        CheckpointDir(Path(self.kept)).open(About(1, 1, "", "guest", 0, 0, directory=self.top))
        (self._ready, its_ready), (its_go_on, self._go_on) = os.pipe(), os.pipe()
        self._pid = _forked(lambda: guest(seed, self.top, self.kept, its_ready, its_go_on))
        os.close(its_ready)
        os.close(its_go_on)

    def mark(self) -> Picture:
        """What was there at a new mark; the guest goes on."""
        os.write(self._go_on, b"!")
        assert os.read(self._ready, 1), "the guest has ended"
        was = picture(self.top)
        os.write(self._go_on, b"!")
        assert os.read(self._ready, 1), "the guest has ended"
        self.marks += 1
        return was

    def copy(self) -> bool:
        """Have the guard get the tree of the last mark; False: what has changed since could not be logged."""
        try:
            copied(Replica(self.guard), self.kept, self.marks - 1, self.top)
        except MigError as e:
            if "could not be logged" in e.message:  # the undo log cannot have a link to a deleted file on another disk
                return False
            raise
        return True

    def kill(self) -> None:
        """The guest and its file server."""
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            os.waitpid(self._pid, 0)
            os.close(self._ready)
            os.close(self._go_on)
            self._pid = 0

    def close(self) -> None:
        self.kill()
        for d in (self.top, self.kept, self.guard):
            shutil.rmtree(d)


@contextlib.contextmanager
def breaking_off(after: int) -> Iterator[None]:
    """Home fails while it puts the results in their places."""
    left = iter(range(after, -1, -1))

    def fragile(call: Callable[..., Any]) -> Callable[..., Any]:
        def does(*args: Any) -> Any:
            if next(left, 1) == 0:
                raise BrokenOff
            return call(*args)

        return does

    names = "_put", "_take_away", "write", "finish"
    with mock.patch.multiple(ResultApplier, **{name: fragile(getattr(ResultApplier, name)) for name in names}):
        yield


def _forked(does: Callable[[], None]) -> int:
    if pid := os.fork():
        return pid
    try:
        does()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def copies(seed: int) -> str:
    """What went wrong with the copies of some marks."""
    t, wrong = Trial(seed), list[str]()
    try:
        for _ in range(random.Random(-seed - 1).randint(1, 4)):
            was, tree = t.mark(), Path(t.guard, "tree")
            if t.copy():
                aside = shutil.copytree(f"{t.guard}/contents", f"{t.guard}/aside")
                Replica(t.guard).lay_out(tree)
                wrong += [f"{t.marks}: {line}" for line in differences(was, tree)]
                shutil.rmtree(tree)
                os.rename(aside, f"{t.guard}/contents")
        return "\n".join(wrong)
    finally:
        t.close()


def results(seed: int) -> str:
    """What went wrong when the guest has gone on at the guard, and what it has done there has come home."""
    t, tree = Trial(seed), Path()
    try:
        t.mark()
        if not t.copy():
            return ""
        t.kill()
        if conflicts := undo(f"{t.kept}/undo", 0).conflicts:
            assert all("another disk" in line for line in conflicts), conflicts
            return ""
        tree, store = Path(t.guard, "tree"), Replica(t.guard)
        store.lay_out(tree)

        def goes_on() -> None:
            openers.block_signals()
            chance = random.Random(seed + 1)
            g = RequestingGuest(HomeServer(bytes(32), str(tree), parts=BlankFiller.of(lambda path, then: then(False))), chance)
            for _ in range(chance.randrange(300)):
                g.change()

        _, status = os.waitpid(_forked(goes_on), 0)
        assert not status

        apart, chance = list[str](), random.Random(seed)
        if seed % 2:
            with contextlib.suppress(BrokenOff), breaking_off(chance.randrange(12)):
                brought_home(store, tree, t.kept, t.top, whole=False)
        for _ in range(2):
            apart += brought_home(store, tree, t.kept, t.top)
            wrong = differences(picture(t.top), tree)
        return "\n".join(apart + wrong)
    finally:
        t.close()


def main() -> None:
    first, count = map(int, sys.argv[1:])
    failed = 0
    for seed in range(first, first + count):
        for trial in (copies, results):
            if wrong := trial(seed):
                print(f"{trial.__name__} {seed}: {wrong}", flush=True)
                failed += 1
    sys.exit(min(failed, 100))


if __name__ == "__main__":
    main()
