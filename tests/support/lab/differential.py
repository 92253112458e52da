"""Two process trees make the same random system calls. One is moved, checkpointed and restarted meanwhile; both must report the same.

By hand, with a lab that is up: ``python -m tests.support.lab.differential --lab NAME FIRST COUNT`` tries these seeds, and ``--shrink``
reduces each that fails to the steps that matter.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import re
import secrets
import select
import shutil
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path
from typing import Any

from omtools.client import Client
from omtools.moslab import enter, ready
from omtools.moslab import lab as labs

from mig import paths
from mig.errors import MigError
from mig.faults import Fault
from mig.kernel import procfs
from tests.support.waiting import PATIENCE, until

PROGRAM = Path(__file__).parents[2] / "guests" / "random_calls"
THERE, USER = "/var/tmp/random_calls", 1000
ROUTES = (
    ("n2", "n3", "home"),
    ("start", "n3", "home"),
    ("busy:n2", "busy:n3", "busy:home"),
    ("rollback", "n2", "rollback", "home"),
    ("n2", "checkpoint", "restart", "n3"),
    ("checkpoint", "restart", "n2"),
)
BUSY = "busy:"
"""The prefix of a passage during which the tree takes its next steps."""
PREPARE, OBSERVE = [False, "all.take_errors", 0], [False, "all.observe", 0]
DRAIN = [[False, "all.drain", 0], [False, "all.drain_signals", 0]]
LEAVE_ORPHANS = [False, "all.leave_orphans", 0]
REST = [False, "root.rest", 0]
PLACES = "/var/tmp", "/tmp", "/dev/shm"
MODES = "auto", "auto", "pre-copy", "pre-copy-only", "full"
_OBJECT = re.compile(r"\w*#\d+")

Step = list[Any] | str
"""A passage's name, or for the tree: whether a second thread takes the step, the action, and the seed of its choices."""


class Tree:
    """A run of the program in n1, in a directory of its own."""

    def __init__(self, lab: labs.Lab, place: str = PLACES[0], *, is_leader: bool = True) -> None:
        self._lab, self._buffer, self._scatterings = lab, b"", 0
        directory, wrapper = f"{place}/random-{secrets.token_hex(4)}", () if is_leader else ("sh", "-c", '"$@"; exit', "sh")
        self._directory = self._path("n1", directory)
        self._directory.mkdir()
        os.chown(self._directory, USER, USER)
        (take, self._input), (self._output, give), (self._errors, complain) = os.pipe(), os.pipe(), os.pipe()
        try:
            argv, stdio = [*wrapper, "/usr/bin/python3", "-S", "-B", THERE], [take, give, complain]
            self._running = enter.Running(lab, lab.node("n1"), argv, user=str(USER), stdio=stdio, cwd=directory)
        finally:
            for fd in (take, give, complain):
                os.close(fd)
        self.pid, self.weights = self.reports()

    def _path(self, node: str, path: str | Path) -> Path:
        return Path(f"{ready.tree(self._lab, self._lab.node(node))}{path}")

    def reports(self) -> Any:
        """Wait for its next answer: after :meth:`begin`, the lines of each step."""
        while b"\n" not in self._buffer:
            if not select.select([self._output], [], [], PATIENCE)[0] or not (more := os.read(self._output, 1 << 20)):
                return [["no answer"]]
            self._buffer += more
        line, _, self._buffer = self._buffer.partition(b"\n")
        try:
            return json.loads(line)
        except ValueError:  # a restarted job's output is passed on from the first byte that differs from its earlier run
            return [[f"differs after the restart, from {line[:200]!r}"]]

    def begin(self, steps: object) -> None:
        """Have it take these steps."""
        with contextlib.suppress(BrokenPipeError):
            os.write(self._input, json.dumps(steps).encode() + b"\n")

    def _ask(self, op: str, node: str = "n1", **args: Any) -> dict[str, Any]:
        with Client(self._path(node, "/") / ready.CONTROL) as client:
            return client.call(op, wait=PATIENCE, **args)

    def _row(self, node: str = "n1") -> dict[str, Any]:
        return next((g for g in self._ask("guests", node, all=True)["guests"] if g["pid"] == self.pid), {"where": "n1"})

    def _unless_there(self, node: str) -> str:
        """Return ``node``, or another host if the tree is there, as it may be after a restart."""
        return node if node != self._row()["where"] else "n2" if node == "n3" else "n3"

    def undergo(self, passage: str, mode: str) -> str:
        """Return why the passage did not take place, or nothing."""
        try:
            if passage == "start":
                self.execute("mosrun", "-q", "-N", "n2")
            elif passage == "scatter":
                self._scatter(mode)
            elif passage == "checkpoint":
                self._ask("save", pid=self.pid)
            elif passage == "restart":
                self._restart()
            elif passage == "rollback":
                self._roll_back()
            else:
                self._ask("migrate", pid=self.pid, to=self._unless_there(passage), mode=mode)
        except MigError as e:
            return " ".join(e.lines())
        return ""

    def execute(self, *wrapper: str) -> None:
        """Have the root execute its program again."""
        self.begin({"wrapper": wrapper})
        self.reports()

    def _scatter(self, mode: str) -> None:
        """Move each of two children alone, to a node where it has not been just now."""
        self.begin([[False, "root.children", 0]])
        self._scatterings += 1
        for n, line in enumerate(self.reports()[0][:2], self._scatterings):
            self._ask("migrate", pid=int(line.split()[1]), to=("home", "n2", "n3")[n % 3], mode=mode)

    def _roll_back(self) -> None:
        where = self._row()["where"]
        point = self._path(where, paths.FAULTS / Fault.BEFORE_COMMIT.value)
        point.parent.mkdir(exist_ok=True)
        point.write_text("fail")
        try:
            self._ask("migrate", pid=self.pid, to=self._unless_there("n3"))
        except MigError as e:
            if "fault point" not in " ".join(e.lines()):
                raise
        finally:
            point.unlink()
            point.with_suffix(".hit").unlink(missing_ok=True)

    def _restart(self) -> None:
        if not any(c["pid"] == self.pid for c in self._ask("checkpoints")["checkpoints"]):
            raise MigError("it has no checkpoint")
        since, node = time.time(), self._lab.node(self._row()["where"])
        title = f"keeper-.*-{self.pid}.log"
        for pid in procfs.tree(int(self._lab.pid_file(node).read_text())):
            with contextlib.suppress(OSError):
                if procfs.stat(pid).comm == "mig-keeper" and re.search(title, os.readlink(f"/proc/{pid}/fd/1")):
                    os.kill(pid, signal.SIGKILL)

        def outcome() -> dict[str, Any] | None:
            events = (e for e in self._ask("events", since=since)["events"] if e.get("pid") == self.pid)
            return next((e for e in events if e["kind"] in ("lost", "move")), None)

        if (event := until(outcome, "it is restarted or lost"))["kind"] == "lost" or event["outcome"] != "arrived":
            raise MigError(event.get("error") or event["reason"], reasons=event.get("reasons", []))

    def end(self) -> tuple[int, str]:
        """Return its exit status and its warnings."""
        os.close(self._input)
        errors = b""
        while (is_ready := select.select([self._errors], [], [], PATIENCE)[0]) and (more := os.read(self._errors, 1 << 16)):
            errors += more
        if not is_ready:
            self._running.kill(signal.SIGKILL)
        status = enter.exit_status(self._running.wait())
        self._running.close()
        os.close(self._output)
        os.close(self._errors)
        shutil.rmtree(self._directory)
        return status, errors.decode(errors="replace")


def install(lab: labs.Lab) -> dict[str, int]:
    """Copy the program into n1, and return the weight of each action."""
    shutil.copytree(PROGRAM, f"{ready.tree(lab, lab.node('n1'))}{THERE}", dirs_exist_ok=True, ignore=shutil.ignore_patterns("__pycache__"))
    compiling = enter.Running(lab, lab.node("n1"), ["/usr/bin/python3", "-m", "compileall", "-q", THERE])
    compiling.wait()
    compiling.close()
    tree = Tree(lab)
    tree.end()
    return tree.weights


@dataclass(frozen=True)
class Script:
    """The steps of a run, the directory in which it works, and whether its root leads a session."""

    steps: list[Step]
    place: str
    is_leader: bool


def script(seed: int, weights: dict[str, int], families: set[str] | None = None, route: tuple[str, ...] = ()) -> Script:
    """Return the script of a seed. Each seed uses only some families of actions, which makes their objects meet more often."""
    rng = random.Random(seed)
    known = sorted({name.partition(".")[0] for name in weights})
    chosen = {"base", *(f for f in known if rng.random() < 0.45 and (families is None or f in families))}
    names = [name for name in sorted(weights) if name.partition(".")[0] in chosen]
    route = route or rng.choice(ROUTES)
    steps: list[Step] = [[False, "root.flatten", 0]] if "scatter" in route else []
    for passage in (*route, ""):
        fitting = [name for name in names if passage != "start" or not name.startswith("tree.")]
        for name in rng.choices(
            fitting, [weights[name] for name in fitting], k=rng.choice((5, 20, 60) if passage == "start" else (60, 150))
        ):
            steps.append(["threads" in chosen and rng.random() < 0.2, name, len(steps) + 1000 * seed + 1])
        mode = rng.choice(MODES)
        steps += [PREPARE, f"{passage} {mode}", OBSERVE] if passage else [OBSERVE, *DRAIN]
        steps += [LEAVE_ORPHANS] if passage and rng.random() < 0.4 else []
    return Script(steps, rng.choice(PLACES), is_leader=rng.random() < 0.5)


@dataclass
class Outcome:
    """``differences`` pairs the unmoved tree's lines with the moved one's, at the first step that has any."""

    history: list[str] = field(default_factory=list)
    differences: list[tuple[str, str]] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    status: int = 0
    warnings: str = ""

    def describe(self, *, whole: bool = False) -> str:
        """Return the first differences, after the earlier steps with the same objects."""
        objects = {name.partition("#")[2] for line in self.differences[:1] for name in _OBJECT.findall(line[0])}
        related = [x for x in self.history if whole or x.startswith("--") or objects & {n.partition("#")[2] for n in _OBJECT.findall(x)}]
        differences = [f"unmoved: {right}\n  moved: {wrong}" for right, wrong in self.differences[:3]]
        return "\n".join([*related[0 if whole else -25 :], *differences, f"status {self.status}", self.warnings]).rstrip()


def _rounds(steps: list[Step]) -> Iterator[tuple[str, list[Step]]]:
    """Yield each passage with the steps that follow it. The first steps follow none."""
    passage, batch = "", []
    for step in steps:
        if isinstance(step, str):
            yield passage, batch
            passage, batch = step, []
        else:
            batch.append(step)
    yield passage, batch


def compare(lab: labs.Lab, plan: Script) -> Outcome:
    """Have two trees take the steps until they differ."""
    outcome, has_left = Outcome(), False
    unmoved, moved = (Tree(lab, plan.place, is_leader=plan.is_leader) for _ in range(2))
    try:
        for passage, steps in _rounds(plan.steps):
            steps = [step for step in steps if has_left or step != LEAVE_ORPHANS]
            if is_busy := passage.startswith(BUSY):
                steps = [paced for step in steps if step != OBSERVE for paced in (step, REST)]
                moved.begin(steps)
            if passage.startswith("start"):
                unmoved.execute()
            if passage:
                why = moved.undergo(*passage.removeprefix(BUSY).split())
                has_left |= not why and "rollback" not in passage
                outcome.history.append(f"-- {passage}{' refused' if why else ''}")
                outcome.refusals += [f"{passage}: {why}"] if why else []
            if not is_busy:
                moved.begin(steps)
            unmoved.begin(steps)
            for step, right, found in zip(steps, unmoved.reports(), moved.reports(), strict=False):
                outcome.differences = [pair for pair in zip_longest(right, found, fillvalue="") if pair[0] != pair[1]]
                if outcome.differences:
                    return outcome
                outcome.history += right if step not in (PREPARE, OBSERVE) else []
        return outcome
    finally:
        unmoved.end()
        outcome.status, outcome.warnings = moved.end()


def shrink(lab: labs.Lab, plan: Script, seconds: float) -> Outcome:
    """Leave out as many steps as possible while the trees still differ."""
    best, size, deadline = compare(lab, plan), len(plan.steps) // 2, time.monotonic() + seconds
    while size:
        for at in reversed(range(0, len(plan.steps), size)):
            if time.monotonic() > deadline:
                return best
            if (outcome := compare(lab, shorter := replace(plan, steps=plan.steps[:at] + plan.steps[at + size :]))).differences:
                best, plan = outcome, shorter
        size //= 2
    return best


def main() -> None:
    """Entry point."""
    p = argparse.ArgumentParser(description=__doc__)
    p.add_argument("--lab", default="lab")
    p.add_argument("--families", type=lambda text: set(text.split(",")), help="use no other families of actions")
    p.add_argument("--route", type=lambda text: tuple(text.split(",")), default=(), help="use these passages")
    p.add_argument("--shrink", type=float, default=0, metavar="SECONDS")
    p.add_argument("--whole", action="store_true", help="show the steps with other objects too")
    p.add_argument("first", type=int)
    p.add_argument("count", type=int)
    a = p.parse_args()
    lab = labs.load(a.lab)
    weights = install(lab)
    for seed in range(a.first, a.first + a.count):
        outcome = compare(lab, plan := script(seed, weights, a.families, a.route))
        if outcome.differences and a.shrink:
            outcome = shrink(lab, plan, a.shrink)
        is_right = not (a.whole or outcome.differences or outcome.status or outcome.warnings)
        print(
            f"== seed {seed}:",
            "right" if is_right else f"in {plan.place}\n" + outcome.describe(whole=a.whole or bool(a.shrink)),
            flush=True,
        )
        print(*(f"   {refusal}\n" for refusal in outcome.refusals), sep="", end="")


if __name__ == "__main__":
    main()
