"""Every kernel object of the catalogue goes round the pool as it was, or is refused before anything is touched; as root and as a user.

The objects of several subjects are one tree, in `make soak` those of one.  ``python -m tests.support.lab.round_trip`` moves each of them
alone.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from typing import Any

import pytest

from tests.guests.objects.catalogue import OBJECTS, Object
from tests.support.lab import round_trip

ALONE = ("processes.births", "ipc.shared_semaphore")
"""One starts children all the time, so a tree with much else in it would never be seen at rest. The other has its whole tree traced."""
AT_ONCE = TREES = 3


WHO = pytest.mark.parametrize(
    ("uid", "objects"),
    [
        pytest.param(1000, [o for o in OBJECTS if not o.root], id="a user's"),
        pytest.param(0, [o for o in OBJECTS if o.root], id="what only root has"),
        pytest.param(0, [o for o in OBJECTS if not o.root], id="root's", marks=pytest.mark.long),
    ],
)


def subjects(objects: list[Object]) -> list[list[Object]]:
    """Those that can move, by subject."""
    return [
        list(group)
        for _, group in groupby((o for o in objects if not o.refused), lambda o: o.name if o.name in ALONE else o.name.partition(".")[0])
    ]


def trees(objects: list[Object]) -> list[list[Object]]:
    """Those that can move, in a few trees: each tree that moves has some ten helpers."""
    alone = [[o] for o in objects if o.name in ALONE]
    others = [o for o in objects if o.name not in ALONE and not o.refused]
    count = min(TREES, 1 + len(others) // 10)
    return [tree for tree in (*alone, *(others[i::count] for i in range(count))) if tree]


def all_right(lab: Any, uid: int, work: Callable[[Any, Sequence[Object], int], None], groups: list[list[Object]]) -> None:
    lab.admit_as_real(uid != 0)
    round_trip.install(lab.lab)
    with ThreadPoolExecutor(AT_ONCE) as pool:
        outcomes = list(pool.map(lambda objects: round_trip.outcome(lambda: work(lab.lab, objects, uid)), groups))
    assert outcomes == ["right"] * len(groups), "\n".join(o for o in outcomes if o != "right")


@WHO
@pytest.mark.parametrize("whole", [False, True], ids=["a part of the way", "the whole way"])
@pytest.mark.timeout(3600)  # some forty moves
@pytest.mark.long
def test_what_a_dry_run_lets_go_arrives_as_it_was(lab: Any, uid: int, objects: list[Object], whole: bool) -> None:
    routes = itertools.cycle([round_trip.ROUTE] if whole else [("n2", "home"), ("n2",)])
    all_right(lab, uid, lambda *who: round_trip.go_round(*who, next(routes)), (subjects if whole else trees)(objects))


DIFFER_IF_MADE_AWAY = {
    "files.tmpfile": "a host has no O_TMPFILE",
    "attributes.affinity": "threads that are bound on a host stay so on the next",
}


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_what_is_made_on_a_host_goes_on_home_and_away_again(lab: Any) -> None:
    objects = [o for o in OBJECTS if not o.root and o.name not in DIFFER_IF_MADE_AWAY]
    all_right(lab, 1000, lambda *who: round_trip.go_round(*who, ("n3", "home", "n2"), "n2"), subjects(objects))


@WHO
def test_what_cannot_move_is_told_beforehand_and_goes_on(lab: Any, uid: int, objects: list[Object]) -> None:
    all_right(lab, uid, round_trip.stays, [[o for o in objects if o.refused]])


@pytest.mark.thorough
def test_what_a_guest_makes_on_its_host_is_told_by_a_dry_run(lab: Any) -> None:
    """At home and on the host: nobody at home sees what it has."""
    code = """import os, time
while not os.path.exists('/tmp/go'): time.sleep(0.1)
f = open('/proc/sys/kernel/pid_max')
open('/tmp/made', 'w').close()
time.sleep(1000)"""
    lab.run("n1", "rm -f /tmp/go /tmp/made", check=True)
    pid = lab.spawn("n1", ["python3", "-S", "-c", code])
    lab.run("n1", ["migrate", str(pid), "n2"], check=True)
    assert lab.run("n1", ["migrate", "--dry-run", str(pid), "n3"]).returncode == 0
    lab.run("n1", "touch /tmp/go", check=True)
    lab.wait_for(lambda: lab.path("n1", "/tmp/made").exists(), what="it has the file open")
    for node, to in (("n1", "n3"), ("n1", "home"), ("n2", "n3")):
        there = str(pid) if node == "n1" else lab.run(node, "pgrep -f /tmp/go").stdout.split()[-1]
        r = lab.run(node, ["migrate", "--dry-run", there, to])
        assert r.returncode == 3 and "/proc/sys/kernel/pid_max open" in r.stderr, (node, to, r.stdout, r.stderr)
