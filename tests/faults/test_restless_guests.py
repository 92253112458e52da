"""A guest acquires and releases objects between any two steps of its moves, some of which are cancelled. Each object works."""

from __future__ import annotations

import itertools
import os
import random
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, nothing_left
from tests.guests.restless import KINDS, OF_TWO_GUESTS
from tests.support.lab.helpers import GUESTS
from tests.support.waiting import PATIENCE

USER = 1000
STARTS = ("", "", "mosrun -q -N n2", "mosrun -q -A 1")
_numbers = itertools.count()


@contextmanager
def restless(lab: LabUnderTest, kinds: str, seed: int, start: str) -> Iterator[tuple[str, Path]]:
    """Yield the PID of ``tests/guests/restless.py``, and the file that makes it begin. It must end without an error or a warning."""
    lab.run(HOME, ["mkdir", directory := f"/tmp/restless-{next(_numbers)}"], USER, check=True)
    files, command = lab.path(HOME, directory), ["python3", "-S", str(GUESTS / "restless.py"), str(seed), kinds, *start.split()]
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(lab.run, HOME, command, USER, cwd=directory, timeout=5 * PATIENCE)
        try:
            lab.wait_for((files / "pid").exists)
            yield (files / "pid").read_text(), files / "begin"
        finally:
            (files / "begin").touch()
            (files / "stop").touch()
        r = job.result()
    assert (r.returncode, r.stderr) == (0, "")


@pytest.mark.long
def test_renames_at_home_do_not_stall_a_move(lab: LabUnderTest) -> None:
    """The hold of the guest's input waits for the keeper to follow them. A timeout of that wait causes a warning."""
    with restless(lab, "directory", 204, "mosrun -q -A 1000") as (pid, begin):
        begin.touch()
        for node in ("n2", "n3") * 4:
            lab.run(HOME, ["migrate", pid, node], check=True)
    nothing_left(lab)


def move_at_random(lab: LabUnderTest, pid: str, rng: random.Random, before_each: Callable[[int], None] = lambda n: None) -> None:
    place = ""
    for n in range(rng.randint(4, 7)):
        before_each(n)
        place = rng.choice([node for node in ("home", "n2", "n3") if node != place])
        options = ["--timeout", f"{rng.uniform(0.1, 0.8):.2f}"] if rng.random() < 0.25 else []
        r = lab.run(HOME, ["migrate", *options, pid, place], USER)
        print(f"migrate {options} {pid} {place}: {r.returncode} {r.stderr.strip()}")
        assert r.returncode in (0, 2, 3, 4)


def run_round(lab: LabUnderTest, kinds: str, seed: int, *, with_peer: bool) -> None:
    rng = random.Random(seed)
    start, first = rng.choice(STARTS), rng.randrange(3)
    with restless(lab, kinds, seed, start) as (pid, begin), ThreadPoolExecutor(1) as pool:
        peers = [begin.with_name("peer").read_text()] * with_peer
        others = [pool.submit(move_at_random, lab, peer, random.Random(-seed - 1)) for peer in peers]
        move_at_random(lab, pid, rng, lambda n: begin.touch() if n == first else None)
        for other in others:
            other.result()


@pytest.mark.long
@pytest.mark.timeout(3000)
@pytest.mark.parametrize(
    ("kind", "moved"), [*((kind.__name__, "guest") for kind in KINDS), *((kind.__name__, "both") for kind in OF_TWO_GUESTS)]
)
def test_each_object_works(lab: LabUnderTest, kind: str, moved: str) -> None:
    """``SEED`` in the environment is that of the first round, and ``ROUNDS`` their number."""
    first = int(os.environ.get("SEED") or zlib.crc32(f"{kind} {moved}".encode()))
    for seed in range(first, first + int(os.environ.get("ROUNDS", "2"))):
        print("seed", seed)
        run_round(lab, kind, seed, with_peer=moved == "both")
    nothing_left(lab)
