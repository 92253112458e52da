"""Moves of a process and of its ancestor at once, and other ways to leave a move's cgroup. Every process runs once, to its end."""

from __future__ import annotations

import itertools
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, nothing_left
from tests.support.lab.helpers import GUESTS, servant

USER = 1000
_numbers = itertools.count()


class Tree:
    """``tests/guests/counting_tree.py`` at home. ``pids`` has its processes by name."""

    def __init__(self, lab: LabUnderTest, pool: ThreadPoolExecutor, options: str) -> None:
        self.lab, self._pool, directory = lab, pool, f"/tmp/tree-{next(_numbers)}"
        lab.run(HOME, ["mkdir", directory], USER, check=True)
        self.files = lab.path(HOME, directory)
        self.job = self.begin(f"cd {directory}; exec python3 -S {GUESTS}/counting_tree.py {options}")
        lab.wait_for(lambda: len(os.listdir(self.files)) == 4)
        self.pids = dict(name.split(".") for name in sorted(os.listdir(self.files)))

    def begin(self, command: str, delay: float = 0.0) -> Future[subprocess.CompletedProcess[str]]:
        return self._pool.submit(lambda: time.sleep(delay) or self.lab.run(HOME, command, USER))

    def migrate(self, name: str, to: str) -> Future[subprocess.CompletedProcess[str]]:
        return self.begin(f"migrate {self.pids[name]} {to}")

    def wait_for_count(self, name: str) -> None:
        file = self.files / f"{name}.{self.pids[name]}"
        size = file.stat().st_size
        self.lab.wait_for(lambda: file.stat().st_size > size)

    def check(self) -> None:
        r = self.job.result()
        assert (r.returncode, r.stderr) == (0, "")
        counts = dict(map(str.split, r.stdout.splitlines()))
        assert len(counts) == 4
        for name, count in counts.items():
            assert (self.files / name).read_text().split() == list(map(str, range(int(count)))), name


@contextmanager
def counting_tree(lab: LabUnderTest, options: str = "1") -> Iterator[Tree]:
    with ThreadPoolExecutor(5) as pool:
        tree = Tree(lab, pool, options)
        try:
            yield tree
        finally:
            (tree.files / "stop").touch()
        tree.check()


@pytest.mark.thorough
@pytest.mark.parametrize(("first", "second", "kin"), [("aa", "root", "a descendant"), ("root", "aa", "its ancestor")])
@pytest.mark.parametrize("point", ["before_prepare", "at_barrier"])
def test_the_second_of_two_overlapping_moves_is_refused(lab: LabUnderTest, faults: Faults, first, second, kin, point) -> None:
    with counting_tree(lab) as tree:
        faults.set("n2", point, "hang")
        move = tree.migrate(first, "n2")
        faults.wait("n2", point)
        refusal = tree.migrate(second, "n3").result()
        faults.clear("n2", point)
        assert (refusal.returncode, kin in refusal.stderr, "is being moved" in refusal.stderr) == (3, True, True), refusal.stderr
        assert move.result().returncode == 0, move.result().stderr
    nothing_left(lab)


@pytest.mark.thorough
def test_a_tree_with_a_deputy_is_refused_for_that_alone(lab: LabUnderTest) -> None:
    with counting_tree(lab, "1 pipes") as tree:
        for node in ("n2", "home"):
            assert tree.migrate("b", node).result().returncode == 0
            refusal = tree.migrate("root", "n3").result()
            (reason,) = refusal.stderr.splitlines()[1:]
            assert (refusal.returncode, f"is the deputy of a guest: move that guest (migrate {tree.pids['b']} NODE)" in reason) == (3, True)
    nothing_left(lab)


@pytest.mark.thorough
def test_siblings_move_at_once_and_a_failed_move_blocks_nothing(lab: LabUnderTest, faults: Faults) -> None:
    with counting_tree(lab) as tree:
        faults.set(HOME, "before_commit", "fail")
        assert [tree.migrate(name, "n2").result().returncode for name in ("aa", "root")] == [4, 4]
        faults.clear(HOME, "before_commit")
        moves = [tree.migrate("a", "n2"), tree.migrate("b", "n3")]
        assert [(m.result().returncode, m.result().stderr) for m in moves] == [(0, "")] * 2
    nothing_left(lab)


@pytest.mark.thorough
@pytest.mark.parametrize(("node", "point"), [(HOME, "before_freeze"), ("n2", "at_barrier")])
def test_a_move_is_retried_if_a_child_leaves_its_cgroup(lab: LabUnderTest, faults: Faults, node: str, point: str) -> None:
    """``systemd-run --scope`` does that. The freeze does not hold such a child, so it would go on after its dump."""
    with counting_tree(lab) as tree:
        faults.set(node, point, "hang")
        move = tree.migrate("root", "n2")
        faults.wait(node, point)
        leave = f"from mig.kernel import cgroup as c; p = {tree.pids['aa']}; c.Cgroup(c.of(p).parent).add(p)"
        lab.run(HOME, [sys.executable, "-c", leave], check=True)
        tree.wait_for_count("aa")
        faults.clear(node, point)
        assert move.result().returncode == 0, move.result().stderr
        tree.wait_for_count("aa")
    nothing_left(lab)


@pytest.mark.thorough
@pytest.mark.parametrize(("options", "result"), [("", (0, "ran\n")), ("--anywhere", (0, "ran\n")), ("-A 60", (3, ""))])
def test_a_job_of_a_script_that_is_being_moved_does_not_leave(lab: LabUnderTest, faults: Faults, options: str, result) -> None:
    with servant(lab, USER) as s, ThreadPoolExecutor(1) as pool:
        faults.set("n2", "before_prepare", "hang")
        move = pool.submit(lab.run, HOME, ["migrate", str(s.pid), "n2"])
        try:
            faults.wait("n2", "before_prepare")
            s.do(f"import subprocess; r = subprocess.run('mosrun -N n3 {options} echo ran'.split(), capture_output=True, text=True)")
        finally:
            faults.clear("n2", "before_prepare")
        assert move.result().returncode == 0, move.result().stderr
        assert s.ask("r.returncode, r.stdout") == result
        told = s.ask("r.stderr") if result[0] else lab.events(HOME, outcome="starts at home")[-1]["reason"]
        assert f"({s.pid}) is being moved" in told
    nothing_left(lab)


def random_order(rng: random.Random, pids: list[str]) -> str:
    pid, kind, mode = rng.choice(pids), rng.random(), rng.choice(["auto", "auto", "post-copy", "full"])
    if kind < 0.1:
        return f"migrate --checkpoint {pid}"
    if kind < 0.15:
        return f"migrate --dry-run {pid} n2"
    return f"migrate --mode {mode} {pid} {rng.choice(['n2', 'n2', 'n3', 'n3', 'home'])}"


def give_random_orders(lab: LabUnderTest, rng: random.Random) -> None:
    with counting_tree(lab, f"{rng.choice([1, 1, 16])} {rng.choice(['', '', '', 'pipes'])}") as tree:
        for _ in range(rng.randint(1, 3)):
            spread = rng.choice([0.02, 0.3, 1.0])
            orders = [(random_order(rng, [*tree.pids.values()]), rng.uniform(0, spread)) for _ in range(rng.randint(2, 4))]
            for (command, delay), running in [(order, tree.begin(*order)) for order in orders]:
                r = running.result()
                print(f"+{delay:.2f} {command}: {r.returncode} {r.stderr.strip()}")
                assert r.returncode in (0, 2, 3, 4)
            print()


@pytest.mark.long
@pytest.mark.timeout(3000)
def test_random_orders_at_once(lab: LabUnderTest) -> None:
    """``SEED`` in the environment is that of the first round, and ``ROUNDS`` their number."""
    first = int(os.environ.get("SEED", "1"))
    for seed in range(first, first + int(os.environ.get("ROUNDS", "100"))):
        print("seed", seed)
        give_random_orders(lab, random.Random(seed))
    nothing_left(lab)
