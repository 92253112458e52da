"""Programs of ``tests/guests/objects`` on their way round: n1 -> n2 -> n3 -> home.

By hand, with a lab that is up: ``python -m tests.support.lab.round_trip --lab NAME [-u UID] [SUBJECT[.NAME] …]`` tells each one's outcome.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import select
import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from omtools.client import Client
from omtools.moslab import enter, ready
from omtools.moslab import lab as labs

from mig.errors import CannotMove, MigError
from mig.inspect.reasons import KINDS
from tests.guests.objects.catalogue import OBJECTS, Object

PROGRAMS = Path(__file__).parents[2] / "guests" / "objects"
THERE = "/var/tmp/objects"
"""The programs in n1: every user can read them, and who edits them here does not disturb those that run."""
PYTHON = "/usr/bin/python3"
ROUTE = "n2", "n3", "home"
PATIENCE = 180
"""Seconds for one answer on a machine that is very busy; the one who asks several gives each a little less."""
AT_ONCE = 4


class Wrong(Exception):
    """What is not as it should be, for whoever reads the test's output."""


def install(lab: labs.Lab) -> None:
    """Copy the programs into n1, compiled for the Python that they will have there."""
    shutil.copytree(PROGRAMS, f"{ready.tree(lab, lab.node('n1'))}{THERE}", dirs_exist_ok=True)
    compiling = enter.Running(lab, lab.node("n1"), [PYTHON, "-m", "compileall", "-q", THERE])
    compiling.wait()
    compiling.close()


class Program:
    """Objects of the catalogue in n1 of a lab: one in a process, several in the children of one."""

    def __init__(self, lab: labs.Lab, objects: Sequence[Object], uid: int, start: str = "") -> None:
        """``start``: the node on which the objects are created, if that is not n1 before any move."""
        self._lab, self._start = lab, start
        take, self._to = os.pipe()
        self._from, give = os.pipe()
        argv = [PYTHON, "-S", "-B", THERE, *["--late"] * bool(start), *(o.name for o in objects)]
        try:
            self._running = enter.Running(lab, lab.node("n1"), argv, user=str(uid), stdio=[take, give, give], cwd="/")
        finally:
            os.close(take)
            os.close(give)
        self.pid = self._running.pid

    def begin(self) -> None:
        """Wait until all is set up."""
        if self._start:
            self.line()
            if (moved := self.migrate(self._start))[0]:
                raise Wrong(f"could not go to {self._start}: {moved}")
            os.write(self._to, b"\n")
        if (said := self.line()) != "ready":
            raise Wrong(f"could not begin: {said}")

    def line(self) -> str:
        """What it says next."""
        said, end = b"", time.monotonic() + PATIENCE
        while not said.endswith(b"\n"):
            if not select.select([self._from], [], [], max(0.0, end - time.monotonic()))[0]:
                raise Wrong(f"no answer in {PATIENCE} s, so far {said!r}")
            got = os.read(self._from, 1 << 16)
            if not got:
                status = enter.exit_status(self._running.wait())
                raise Wrong(f"ended with status {status}, its last words: {said.decode(errors='replace')}")
            said += got
        return said.decode(errors="replace").strip()

    def look(self, where: str) -> None:
        """Have it look at its object."""
        os.write(self._to, f"{where}\n".encode())
        try:
            said = self.line()
        except Wrong as e:
            said = str(e)
        if said != "right":
            raise Wrong(f"{where}: {said}")

    def migrate(self, to: str, *, dry: bool = False) -> tuple[int, list[str]]:
        """What ``migrate``, asked in n1 by root, gives: exit status and reasons, or the failure."""
        try:
            with Client(ready.tree(self._lab, self._lab.node("n1")) / ready.CONTROL) as client:
                answer = client.call("migrate", wait=PATIENCE, pid=self.pid, to=to, dry_run=dry)
        except MigError as e:
            return e.exit_code, e.reasons or e.lines()
        reasons = [str(r) for r in answer["result"].get("reasons") or ()]
        return CannotMove.exit_code if reasons else 0, reasons

    def close(self) -> None:
        """End it, with all that it has started."""
        os.close(self._to)
        end = time.monotonic() + PATIENCE
        while select.select([self._from], [], [], max(0.0, end - time.monotonic()))[0] and os.read(self._from, 1 << 16):
            pass
        if self._running.status is None:
            self._running.kill(signal.SIGKILL)
            self._running.wait()
        self._running.close()
        os.close(self._from)


@contextlib.contextmanager
def running(lab: labs.Lab, objects: Sequence[Object], uid: int, start: str = "") -> Iterator[Program]:
    """The objects, set up and looked at once."""
    program = Program(lab, objects, uid, start)
    try:
        program.begin()
        program.look("before any move")
        yield program
    finally:
        program.close()


def stay(lab: labs.Lab, objects: Sequence[Object], uid: int) -> None:
    """Look as often as on the way round, without a move: what is wrong then is the program's own fault."""
    with running(lab, objects, uid) as program:
        for n in range(len(ROUTE) + 1):
            program.look(f"look {n}")


def go_round(lab: labs.Lab, objects: Sequence[Object], uid: int, route: Sequence[str] = ROUTE, start: str = "") -> None:
    """Move them to each node of the route and look again.  What a dry run lets go has to arrive.  Raises :class:`Wrong`."""
    with running(lab, objects, uid, start) as program:
        for to in route:
            status, said = program.migrate(to, dry=True)
            if status:
                raise Wrong(f"--dry-run to {to} says {status}: {said}")
            status, said = program.migrate(to)
            if status:
                raise Wrong(f"--dry-run let it go to {to}, and the move says {status}: {said}")
            program.look(to)
        if to == "home":
            program.look("at the end")


def stays(lab: labs.Lab, objects: Sequence[Object], uid: int) -> None:
    """A dry run and a move tell the same reasons, among them each object's own, and nothing has happened to it.  Raises :class:`Wrong`."""
    with running(lab, objects, uid) as program:
        told = []
        for dry in (False, True):
            status, reasons = program.migrate("n2", dry=dry)
            told.append(reasons)
            if missing := [o.name for o in objects if not any(KINDS[o.refused].remedy.partition("{")[0] in r for r in reasons)]:
                raise Wrong(f"dry={dry} says {status} and nothing of {', '.join(missing)}: {reasons}")
            if status != CannotMove.exit_code:
                raise Wrong(f"dry={dry} says {status}: {reasons}")
        if told[0] != told[1]:
            raise Wrong(f"migrate and --dry-run tell different reasons: {told}")
        program.look("after all")


def chosen(names: list[str]) -> list[Object]:
    """The objects with these names or of these subjects; all when none is given."""
    return [o for o in OBJECTS if not names or o.name in names or o.name.partition(".")[0] in names]


def outcome(work: Callable[[], None]) -> str:
    """ "right", or what was wrong."""
    try:
        work()
    except Wrong as e:
        return str(e)
    return "right"


def main() -> None:
    """Entry point."""
    p = argparse.ArgumentParser(description=__doc__)
    p.add_argument("--lab", default="lab")
    p.add_argument("-u", type=int, action="append", metavar="UID", help="as this user (default: 0 and 1000)")
    p.add_argument("-j", type=int, default=AT_ONCE, help="so many at once")
    p.add_argument("--stay", action="store_true", help="do not move them: is the program itself right?")
    p.add_argument("--json", help="write the outcomes into this file")
    p.add_argument("names", nargs="*", metavar="SUBJECT[.NAME]")
    a = p.parse_args()
    lab = labs.load(a.lab)
    install(lab)
    tasks = [(o, uid) for o in chosen(a.names) for uid in a.u or (0, 1000) if not (uid and o.root)]
    outcomes = {}
    with ThreadPoolExecutor(a.j) as pool:

        def one(task: tuple[Object, int]) -> str:
            o, uid = task
            work = stay if a.stay else stays if o.refused else go_round
            return outcome(lambda: work(lab, [o], uid))

        for (o, uid), said in zip(tasks, pool.map(one, tasks), strict=True):
            outcomes[f"{o.name} {uid}"] = said
            print(f"{o.name:32} {uid:4}  {said}", flush=True)
    if a.json:
        Path(a.json).write_text(json.dumps(outcomes))


if __name__ == "__main__":
    main()
