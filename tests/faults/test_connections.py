"""Connections of a process whose move fails go on where it stays, as if nothing had been: none is reset, none refused."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.faults.shortages import full_run, no_descriptors, no_pids
from tests.support.lab.helpers import GUESTS, migrate, where
from tests.support.lab.outsider import Clients, Outsider
from tests.support.waiting import first, some, until

ROUTES = {"first": ("n1", "n2", "n2"), "later": ("n2", "n3", "n3"), "home": ("n2", "n1", "home")}
"""Source, destination, and what the destination is called for ``migrate``."""
POINTS = (
    ("source", "after_freeze", "fail"), ("source", "after_dump", "fail"), ("source", "before_commit", "fail"),
    ("destination", "before_restore", "fail"), ("destination", "at_barrier", "fail"), ("destination", "at_barrier", "die"),
    ("destination", "before_running", "die"), ("destination", "before_prepare", "fail"), ("source", "before_freeze", "fail"),
    ("source", "at_gate", "fail"), ("source", "mid_transfer", "fail"), ("source", "after_commit", "fail"),
)  # fmt: skip
SHORT = (("source", "after_dump", "fail"), ("destination", "at_barrier", "die"))
_ports = itertools.count(7600)


@pytest.fixture
def clients(lab: LabUnderTest, request: pytest.FixtureRequest) -> Iterator[tuple[int, Clients]]:
    """A server on n1, by its pid, and those who talk with it from outside of the pool."""
    port = next(_ports)
    server = lab.spawn(HOME, ["python3", "-S", str(GUESTS / "echo.py"), str(port)])
    lab.wait_for(lambda: f":{port} " in lab.run(HOME, "ss -tln").stdout, what="it listens")
    outsider = Outsider(lab)
    yield server, Clients(outsider, port, getattr(request, "param", 4))
    outsider.end()


@pytest.mark.parametrize(
    ("points", "clients"),
    some([(POINTS, 1), (POINTS, 100), (POINTS, 1000), (SHORT, 4)], (SHORT, 4)),
    ids=["each point-1", "each point-100", "each point-1000", "two points"],
    indirect=["clients"],
)
@pytest.mark.parametrize("leg", some(((leg,) for leg in ROUTES), ("home",), others=pytest.mark.thorough))
def test_connections_go_on_where_the_process_stays(
    lab: LabUnderTest, clients: tuple[int, Clients], faults: Faults, leg: str, points: tuple[tuple[str, str, str], ...]
) -> None:
    server, talk = clients
    source, destination, to = ROUTES[leg]
    if source != HOME:
        migrate(lab, server, source)
    for side, point, action in points:
        node = source if side == "source" else destination
        faults.set(node, point, action)
        r = lab.run(HOME, ["migrate", str(server), to])
        assert faults.hit(node, point) and r.returncode == 4, (point, action, r.stderr)
        faults.clear(node, point)
        talk.all_go_on()
    if points is POINTS:
        faults.set(destination, "after_go", "fail")  # it arrives, and its source has to ask for that
    migrate(lab, server, to)
    talk.all_go_on()
    talk.end()


ILLS = {f"{n} descriptors": partial(no_descriptors, but=n) for n in (0, 1, 2, 4, 8)} | {"no pids": no_pids, "no room": full_run}


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("clients", [20], indirect=True)
@pytest.mark.parametrize(("leg", "node"), [(leg, node) for leg, route in ROUTES.items() for node in sorted({HOME, *route[:2]})])
def test_connections_go_on_when_a_node_runs_short(
    lab: LabUnderTest, clients: tuple[int, Clients], faults: Faults, leg: str, node: str
) -> None:
    """With each number of descriptors the move gets to another place.  A first move that arrives is the last of its kind."""
    server, talk = clients
    source, _, to = ROUTES[leg]
    for name, ill in ILLS.items():
        if (where(lab, server) or HOME) != source:
            if leg == "first":
                break
            migrate(lab, server, source)
        faults.set(source, "at_gate", "hang")
        with ThreadPoolExecutor(1) as pool:
            moved = pool.submit(lab.run, HOME, ["migrate", str(server), to])
            faults.wait(source, "at_gate")
            with ill(lab, node):
                faults.clear(source, "at_gate")
                wait([moved], 10)
        lab.path(source, "/run/mig/faults/at_gate.hit").unlink()
        assert moved.result().returncode in (0, 4), (name, moved.result().stderr)
        talk.all_go_on()
    talk.end()


HOLD = """
import ctypes, os, sys, time

def listens(port):
    with open("/proc/net/tcp6") as f:
        lines = [line.split() for line in f]
    inodes = {f"socket:[{w[9]}]" for w in lines if w[3] == "0A" and int(w[1][-4:], 16) == port}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        for fd in os.listdir(f"/proc/{pid}/fd"):
            if os.readlink(f"/proc/{pid}/fd/{fd}") in inodes:
                return int(pid), int(fd)

pid, fd = listens(int(sys.argv[1]))
copy = os.pidfd_open(pid)
assert ctypes.CDLL(None).syscall(438, copy, fd, 0) > 0  # pidfd_getfd
print("held", flush=True)
while os.path.exists(f"/proc/{pid}"):
    time.sleep(0.01)
time.sleep(0.5)  # somebody connects every 20 ms
"""


def test_a_copy_that_dies_slowly_at_home_takes_nobody_along(lab: LabUnderTest, clients: tuple[int, Clients], faults: Faults) -> None:
    """Its listening socket is home's as long as the kernel has not ended it."""
    server, talk = clients
    migrate(lab, server, "n2")
    faults.set(HOME, "at_barrier", "hang")
    faults.set("n2", "before_commit", "fail")
    with ThreadPoolExecutor(1) as pool:
        moved = pool.submit(lab.run, HOME, ["migrate", str(server), "home"])
        faults.wait(HOME, "at_barrier")
        holder = lab.spawn(HOME, ["/usr/bin/python3", "-S", "-c", HOLD, str(talk.port)], uid=0)
        lab.wait_for(lambda: lab.output(HOME, holder) == "held\n", "the copy's socket is held")
        faults.clear(HOME, "at_barrier")
        assert moved.result().returncode == 4
    faults.clear("n2", "before_commit")
    lab.wait_for(lambda: not lab.alive(HOME, holder), "the copy's socket is gone")
    talk.all_go_on()
    talk.end()


QUICK = """
import socket, sys, time

def ask(times):
    for _ in range(times):
        for s in all:
            s.sendall(b"hello")
            assert s.recv(5, socket.MSG_WAITALL) == b"hello"
        time.sleep(0.005)
    print(times, flush=True)

all = [socket.create_connection((sys.argv[1], int(sys.argv[2]))) for _ in range(4)]
ask(50)  # since then its kernel acknowledges answers with its next question
ask(10000)
"""


def _counted(outsider: Outsider, file: str, name: str) -> int:
    """What the outsider's kernel has counted: /proc/net/FILE has lines of names, and below each one of numbers."""
    lines = [line.split() for line in outsider.run(["cat", f"/proc/net/{file}"]).splitlines()]
    return next(int(numbers[names.index(name)]) for names, numbers in itertools.pairwise(lines) if name in names and numbers[1].isdigit())


@pytest.mark.parametrize("leg", first(1, ROUTES))
@pytest.mark.thorough
def test_what_it_says_first_is_not_taken_for_old(lab: LabUnderTest, clients: tuple[int, Clients], faults: Faults, leg: str) -> None:
    """The kernel of the frozen original sends again what nobody acknowledges, with later time stamps than its copy will have."""
    server, talk = clients
    source, _, to = ROUTES[leg]
    if source != HOME:
        migrate(lab, server, source)
    with talk.outsider.start(["python3", "-S", "-c", QUICK, talk.outsider.home, str(talk.port)]) as quick:
        assert quick.stdout is not None and quick.stdout.readline() == "50\n"
        faults.set(source, "after_dump", "hang")
        with ThreadPoolExecutor(1) as pool:
            moved = pool.submit(migrate, lab, server, to)
            faults.wait(source, "after_dump")
            sent_again = _counted(talk.outsider, "snmp", "RetransSegs")
            until(lambda: _counted(talk.outsider, "snmp", "RetransSegs") > sent_again + 8, "what nobody answers is sent again")
            faults.clear(source, "after_dump")
            moved.result()
        talk.all_go_on()
        quick.kill()
    assert _counted(talk.outsider, "netstat", "PAWSEstab") == 0
    talk.end()


@pytest.mark.thorough
def test_connections_go_on_when_the_home_agent_dies(lab: LabUnderTest, clients: tuple[int, Clients], faults: Faults) -> None:
    server, talk = clients
    for point in ("after_dump", "before_commit"):
        faults.set(HOME, point, "die")
        r = lab.run(HOME, ["migrate", str(server), "n2"])
        assert faults.hit(HOME, point) and r.returncode == 4, (point, r.stderr)
        faults.clear(HOME, point)
        talk.all_go_on()
    migrate(lab, server, "n2")
    talk.all_go_on()
    talk.end()
