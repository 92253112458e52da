"""Two processes exchange numbers all the time, while one, both or their parent move. A move may be refused, but nothing is lost."""

from __future__ import annotations

import os
import random
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, nothing_left
from tests.guests.talking_pair import KINDS
from tests.support.lab.helpers import GUESTS

USER = 1000
SHAPES = ("siblings", "tree", "parts", "restarts")
"""What moves: each child as a guest of its own; their parent; all three, the parent first; the parent, whose keeper is killed too."""


def run_round(lab: LabUnderTest, kind: str, shape: str, seed: int) -> None:
    rng, directory = random.Random(seed), f"/tmp/pair-{kind}-{shape}-{seed}/work"
    lab.run(HOME, ["mkdir", "-p", directory], USER, check=True)
    files, places = lab.path(HOME, directory), dict[str, str]()

    def migrate(pid: str, to: str, delay: float = 0.0) -> None:
        time.sleep(delay)
        r = lab.run(HOME, ["migrate", pid, to], USER)
        print(f"+{delay:.2f} migrate {pid} {to}: {r.returncode} {r.stderr.strip()}")
        assert r.returncode in (0, 2, 3, 4)
        if not r.returncode:
            places[pid] = to

    def elsewhere(pid: str) -> str:
        return rng.choice([node for node in ("home", "n2", "n3") if node != places.get(pid, "home")])

    command = [*["mosrun", "-q", "-A", "1"] * (shape == "restarts"), "python3", "-S", str(GUESTS / "talking_pair.py"), kind]
    with ThreadPoolExecutor(3) as pool:
        job = pool.submit(lab.run, HOME, command, USER, cwd=directory)
        try:
            lab.wait_for(lambda: len(os.listdir(files)) == 3)
            a, b, parent = (name.partition(".")[2] for name in sorted(os.listdir(files)))
            if shape == "parts":
                migrate(parent, "n2")
                places |= dict.fromkeys((a, b), places.get(parent, "home"))
            for _ in range(rng.randint(2, 5)):
                pids = (a, b) if shape == "siblings" else rng.sample((a, b, parent), 2) if shape == "parts" else (parent,)
                list(pool.map(migrate, pids, [*map(elsewhere, pids)], [rng.uniform(0, rng.choice([0.01, 0.1, 0.3])) for _ in pids]))
                if shape == "restarts" and places.get(parent, "home") != "home" and rng.random() < 0.4:
                    restart(lab, int(parent), places.pop(parent))
                print()
        finally:
            (files / "stop").touch()
        r = job.result()
    assert (r.returncode, r.stderr) == (0, "")


def restart(lab: LabUnderTest, pid: int, host: str) -> None:
    """Kill the job's keeper after its next checkpoint, and wait until the job runs again."""
    began = time.time()
    if (saved := lab.run(HOME, ["migrate", "--checkpoint", str(pid)], USER)).returncode:
        print("no checkpoint:", saved.stderr.strip())
        return
    time.sleep(0.2)  # for work that the restart must undo
    keeper = next(row["helper"] for row in lab.ask(host, "guests", all=True)["guests"] if row["pid"] == pid)
    lab.signal(host, keeper, 9)
    lab.wait_for(lambda: lab.events(HOME, after=began, pid=pid, kind="recover"), "it restarts")
    lab.wait_for(lambda: any((row["pid"], row["state"]) == (pid, "running") for row in lab.guests(HOME)), "it runs again")


@pytest.mark.long
@pytest.mark.timeout(3000)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("kind", [kind.__name__ for kind in KINDS])
def test_no_number_is_lost(lab: LabUnderTest, kind: str, shape: str) -> None:
    """``SEED`` in the environment is that of the first round, and ``ROUNDS`` their number."""
    first = int(os.environ.get("SEED") or zlib.crc32(f"{kind} {shape}".encode()))
    for seed in range(first, first + int(os.environ.get("ROUNDS", "2"))):
        print("seed", seed)
        run_round(lab, kind, shape, seed)
    nothing_left(lab)
