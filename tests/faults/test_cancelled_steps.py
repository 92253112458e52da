"""A timeout or Ctrl-C can cancel a move wherever one of its steps waits.  The rollback of the unfinished step must lose nothing."""

from __future__ import annotations

import itertools
import subprocess
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.agent.move import exec_source
from mig.migration.machine import PLAN, Step
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, nothing_left
from tests.support.lab.helpers import Servant, Shell, own_server, servant

CHILD = """
to_child, from_child = os.pipe(), os.pipe()
if not (child := os.fork()):
    for fd in (0, to_child[1], from_child[0]): os.close(fd)
    while data := os.read(to_child[0], 100): os.write(from_child[1], data)
    os._exit(0)
for fd in (to_child[0], from_child[1]): os.close(fd)
"""
STATE = """
import zlib
flock, record = open("/tmp/cancel/flock", "w"), open("/tmp/cancel/record", "w+")
fcntl.flock(flock, fcntl.LOCK_EX)
fcntl.lockf(record, fcntl.LOCK_EX)
deleted = open("/tmp/cancel/deleted", "w+b", buffering=0)
os.unlink(deleted.name)
memory = bytearray(os.urandom(8 << 20))
digest = zlib.crc32(memory)
pipe, pair, datagrams = os.pipe(), socket.socketpair(), socket.socketpair(type=socket.SOCK_DGRAM)
queues = [(pipe[1], pipe[0]), (to_child[1], from_child[0]), *((a.fileno(), b.fileno()) for a, b in (pair, datagrams))]
def fill(n):
    deleted.write(b"x")
    for into, _ in queues: os.write(into, b"%d" % n)
def drain():
    return {os.read(out, 100) for _, out in queues}, os.fstat(deleted.fileno()).st_size, zlib.crc32(memory) == digest
"""
CONNECTED = "tcp = socket.create_connection(('127.0.0.1', 7811)); queues.append((tcp.fileno(), tcp.fileno()))"
ECHO = """
import socket
c = socket.create_server(("127.0.0.1", 7811)); print("listening", flush=True); c = c.accept()[0]
while data := c.recv(100): c.sendall(data)
"""
SERVER = own_server("while True: server.accept()[0].send(b'served')")
HELD = """
import fcntl
for name, lock in (("flock", fcntl.flock), ("record", fcntl.lockf)):
    try: lock(open(f"/tmp/cancel/{name}", "r+"), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError: print(name)
"""
LEGS = {
    "first": ([], "n2"), "later": (["n2"], "n3"), "home": (["n2"], "home"), "from home's cell": (["n2", "home"], "n3"),
    "checkpoint": (["n2"], "--checkpoint"), "after a checkpoint": (["n2", "--checkpoint"], "n3"), "split": (["n2"], "n3"),
}  # fmt: skip
"""The moves that come first, and the last argument of the one that is cancelled."""


def cancellations(lab: LabUnderTest, faults: Faults, source: str, steps: Iterable[Step]) -> Iterator[str]:
    """Arm the fault point for each wait of each step, and yield its name.  Of a step that polls, only some later waits are taken."""
    faults.set(source, "before_commit", "fail")  # for the round after a step's last wait
    hits = 0
    for step in steps:
        for wait in itertools.chain(range(1, 13), (1 << n for n in itertools.count(4))):
            lab.path(source, "/run/mig/faults/within_step.hit").unlink(missing_ok=True)
            faults.set(source, "within_step", where := f"{step.value} {wait}")
            yield where
            if not faults.hit(source, "within_step"):
                break
            hits += 1
    assert hits
    faults.clear(source, "within_step")
    faults.clear(source, "before_commit")


def ask_until(s: Servant, is_over: Callable[[], bool]) -> None:
    """Keep input and output in transit."""
    for n in itertools.count():
        assert s.ask(str(n)) == n
        if is_over():
            return


@pytest.mark.timeout(3000)
@pytest.mark.parametrize(
    ("leg", "steps"),
    [
        pytest.param("later", [Step.LOCKS], marks=pytest.mark.thorough, id="later-locks"),
        pytest.param("split", [Step.DRAIN], marks=pytest.mark.thorough, id="split-drain"),
        *(pytest.param(leg, PLAN, marks=pytest.mark.long, id=leg) for leg in LEGS),
    ],
)
def test_a_cancelled_step_loses_nothing(lab: LabUnderTest, faults: Faults, leg: str, steps: list[Step]) -> None:
    earlier, to = LEGS[leg]
    source = HOME if not earlier or "home" in earlier else "n2"
    lab.run(HOME, "rm -rf /tmp/cancel; install -d -m 777 /tmp/cancel", check=True)
    with servant(lab, 1000) as s, ThreadPoolExecutor(1) as background:

        def migrate(pid: int, to: str) -> subprocess.CompletedProcess[str]:
            return lab.run(HOME, ["migrate", *([] if to.startswith("-") else ["--own-sockets"]), str(pid), to])

        has_server = leg != "split"  # a guest with its own unix server cannot split
        s.do(CHILD + SERVER * has_server + STATE)
        pid = s.pid if has_server else s.ask("child")
        if "checkpoint" not in leg:
            echo = lab.spawn(HOME, ["python3", "-S", "-c", ECHO])
            lab.wait_for(lambda: lab.output(HOME, echo))
            s.do(CONNECTED)
        for node in earlier:
            assert (r := migrate(s.pid, node)).returncode == 0, r.stderr
        for n, where in enumerate(cancellations(lab, faults, source, steps), 1):
            s.ask(f"fill({n})")
            ask_until(s, (move := background.submit(migrate, pid, to)).done)
            what = where, (r := move.result()).stderr
            assert r.returncode == (0 if leg == "checkpoint" and not faults.hit(source, "within_step") else 4), what
            assert s.ask("drain()") == ({b"%d" % n}, n, True), what
            if has_server:
                assert s.ask("connected().recv(100), os.listdir(os.path.dirname(name))") == (b"served", ["sock"]), what
            assert sorted(s.ask("os.listdir('/tmp/cancel')")) == ["flock", "record"], what
            assert lab.run(HOME, ["python3", "-S", "-c", HELD]).stdout.split() == ["flock", "record"], what
        assert (r := migrate(pid, to)).returncode == 0, r.stderr
        assert lab.run(HOME, ["python3", "-S", "-c", HELD]).stdout.split() == ["flock", "record"]
    nothing_left(lab)


@pytest.mark.long
@pytest.mark.timeout(3000)
@pytest.mark.parametrize("source", [HOME, "n2"])
def test_a_cancelled_step_loses_no_typed_line(lab: LabUnderTest, faults: Faults, source: str) -> None:
    shell, lines = Shell(lab), itertools.count()
    pid = shell.start("sh -c 'stty -echo; echo pid $$; exec sed -u s/^/got./'")
    if source != HOME:
        lab.run(HOME, ["migrate", str(pid), source], check=True)
    with ThreadPoolExecutor(1) as background:
        for where in cancellations(lab, faults, source, PLAN):
            move = background.submit(lab.run, HOME, ["migrate", str(pid), "n3"])
            while not move.done():
                shell.c.sendline(line := str(next(lines)))
                assert shell.expect(r"(.*)\r\n")[1] == f"got.{line}", where
            assert move.result().returncode == 4, where
    shell.c.sendeof()
    shell.prompt()
    nothing_left(lab)


@pytest.mark.long
def test_a_job_whose_start_is_cancelled_runs_once_at_home(lab: LabUnderTest, faults: Faults) -> None:
    for where in cancellations(lab, faults, HOME, exec_source.PLAN):
        r = lab.run(HOME, ["mosrun", "-N", "n2", "sh", "-c", "cat; echo $$ >> /tmp/cancelled-start"], 1000, input="input")
        assert (r.returncode, r.stdout) == (0, "input"), (where, r.stderr)
        assert lab.run(HOME, "wc -l < /tmp/cancelled-start; rm /tmp/cancelled-start").stdout == "1\n", where
    nothing_left(lab)
