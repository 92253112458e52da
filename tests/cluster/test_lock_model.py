"""Two processes lock at random through many descriptors. Moved around, they get and hold the same locks as an unmoved pair."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tests.support.lab.helpers import servant

LOCKER = """
import errno, fcntl, os, struct, tempfile
os.chdir(tempfile.mkdtemp(dir="/var/tmp"))
MODES = os.O_RDWR, os.O_RDONLY, os.O_WRONLY, os.O_RDWR
def opened(n): return os.open("ab"[n // 4], MODES[n % 4] | os.O_CREAT)
fds = [opened(n) for n in range(8)]
def step(what, n, kind, start, length):
    try:
        if what == "reopen":
            os.close(fds[n]); fds[n] = opened(n)
        elif what == "flock":
            fcntl.flock(fds[n], (fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN)[kind] | fcntl.LOCK_NB)
        else:
            fcntl.fcntl(fds[n], getattr(fcntl, what), struct.pack("hhqqi4x", kind, 0, start, length, 0))
    except OSError as e:
        return errno.errorcode[e.errno]
    return "done"
orders, results = os.pipe(), os.pipe()
if not os.fork():
    os.close(orders[1])
    while order := os.read(orders[0], 99):
        os.write(results[1], step(*eval(order)).encode())
    os._exit(0)
def run(in_child, *order):
    return os.write(orders[1], repr(order).encode()) and os.read(results[0], 99).decode() if in_child else step(*order)
"""
OBSERVER = """
import fcntl, struct
def flock_state(f):
    for kind, how in (("-", fcntl.LOCK_EX), ("r", fcntl.LOCK_SH)):
        try: return fcntl.flock(f, how | fcntl.LOCK_NB) or kind
        except BlockingIOError: pass
    return "w"
def state(path):
    with open(path) as f:
        kinds = [fcntl.fcntl(f, fcntl.F_GETLK, struct.pack("hhqqi4x", 1, 0, at, 1, 0))[0] for at in range(24)]
        return "".join("rw-"[kind] for kind in kinds) + flock_state(f)
"""
ACTIONS = ["F_SETLK"] * 10 + ["F_OFD_SETLK"] * 4 + ["flock"] * 2 + ["reopen"] * 2


@pytest.mark.parametrize("seed", [pytest.param(n, marks=pytest.mark.long if n else pytest.mark.thorough) for n in range(20)])
def test_locks_follow_their_owners(lab: Any, seed: int) -> None:
    rnd = random.Random(seed)
    with servant(lab, 1000) as guest, servant(lab, 1000) as twin, servant(lab, 1000) as observer:
        guest.do(LOCKER)
        twin.do(LOCKER)
        observer.do(OBSERVER)
        ours, twins = (f"[state({s.ask('os.getcwd()')!r} + name) for name in ('/a', '/b')]" for s in (guest, twin))

        def compare(what: object) -> None:
            expected = observer.ask(twins)
            lab.wait_for(lambda: observer.ask(ours) == expected, f"the locks are {expected} after {what}")

        for to in ("n2", "n3", "home", "n2", "home", None):
            for _ in range(25):
                action, kind = rnd.choice(ACTIONS), rnd.choice([0, 0, 1, 1, 2])
                order = f"run{rnd.randrange(2), action, rnd.randrange(8), kind, rnd.randrange(20), rnd.randint(1, 4)}"
                assert guest.ask(order) == twin.ask(order), order
                compare(order)
            if to is not None:
                guest.move(to)
                compare(f"the move to {to}")
