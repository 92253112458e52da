"""Every named fault point, on each side, for a first move, a later one and one home: nothing is lost, nothing runs twice.

The rules (docs/internals/states.md): before the commit the process goes on where it was; after it the destination's word decides.
A keeper owns its guest's pipes and files, so a guest ends with its keeper: that is told, and home's process ends as if it had been killed.
"""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from mig.migration.journal import Journal
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Background, Faults, Job, Watch, left, nothing_left
from tests.support.faults.lost_job import is_lost
from tests.support.faults.shortages import no_pids
from tests.support.lab.helpers import own_server, servant
from tests.support.waiting import first, some

LEGS = {"first": ("n1", "n2", "n2"), "later": ("n2", "n3", "n3"), "home": ("n2", "n1", "home")}
"""Source, destination, and what the destination is called for ``migrate``."""
SOURCE = ["before_freeze", "after_freeze", "after_dump", "mid_transfer", "before_commit"]
DESTINATION = ["before_prepare", "before_restore", "at_barrier"]


def spread(points: list[str]) -> list[Any]:
    """Legs with points: each point on one of them in `make test`, all points on each in `make soak`."""
    short = [(leg, tuple(points[i :: len(LEGS)])) for i, leg in enumerate(LEGS)]
    return some([*short, *((leg, tuple(points)) for leg in LEGS)], *short)


def arrange(job: Job, leg: str) -> tuple[str, str, str]:
    """Bring the job to where the leg starts."""
    source, destination, to = LEGS[leg]
    if source != HOME:
        job.move(source)
    return source, destination, to


def rolled_back(lab: LabUnderTest, job: Job, faults: Faults, node: str, point: str, action: str, leg: str) -> None:
    """Set the point, try the move: it ends with status 4, and the process goes on where it was as if nothing had been."""
    source, _, to = LEGS[leg]
    what = f"{point} {action} on {node}"
    faults.set(node, point, action)
    r = job.migrate(to)
    assert faults.hit(node, point), what
    assert r.returncode == 4 and f"still running on {source}" in r.stderr, (what, r.returncode, r.stderr)
    faults.clear(node, point)
    job.runs_once(source)
    if source == HOME:
        nothing_left(lab)
        assert "mig-" not in lab.path(HOME, f"/proc/{job.pid}/cgroup").read_text()


def moves_on(job: Job, leg: str) -> None:
    """After all that failed it moves as ever, and ends without a trace."""
    _, destination, to = LEGS[leg]
    job.move(to)
    job.runs_once(destination)
    job.end()


@pytest.mark.parametrize(("leg", "points"), spread([*SOURCE, *DESTINATION]))
def test_failure_before_the_commit(lab: LabUnderTest, job: Job, faults: Faults, leg: str, points: tuple[str, ...]) -> None:
    source, destination, _ = arrange(job, leg)
    for point in points:
        rolled_back(lab, job, faults, source if point in SOURCE else destination, point, "fail", leg)
    moves_on(job, leg)


@pytest.mark.thorough
def test_the_user_learns_of_an_os_error_at_the_destination(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    faults.set("n2", "before_restore", "hang")
    with ThreadPoolExecutor(1) as pool:
        move = pool.submit(job.migrate, "n2")
        lab.wait_for(lambda: faults.hit("n2", "before_restore"), "the images have arrived")
        lab.run("n2", "cd /run/mig/work/*/img && for f in mm-*.img; do rm $f && mkdir $f; done", check=True)
        faults.clear("n2", "before_restore")
    assert move.result().returncode == 4 and "IsADirectoryError" in move.result().stderr, move.result().stderr
    job.runs_once(HOME)
    moves_on(job, "first")


@pytest.mark.parametrize(("leg", "points"), spread(DESTINATION))
@pytest.mark.thorough
def test_death_of_the_destination_before_the_commit(lab: LabUnderTest, job: Job, faults: Faults, leg: str, points: tuple[str, ...]) -> None:
    _, destination, _ = arrange(job, leg)
    for point in points:
        rolled_back(lab, job, faults, destination, point, "die", leg)
    moves_on(job, leg)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "points", some([((*SOURCE, "after_commit"),), (("after_dump", "after_commit"),)], (("after_dump", "after_commit"),)), ids="-".join
)
def test_death_of_the_home_agent_in_a_first_move(lab: LabUnderTest, job: Job, faults: Faults, points: tuple[str, ...]) -> None:
    """omdiscd resolves what it left: the process goes on, and the tool waits for that."""
    for point in points:
        with Watch(job) as watch:
            rolled_back(lab, job, faults, HOME, point, "die", "first")
        print(f"{point}: stood still for {watch.longest:.2f} s")
        assert watch.longest < 60, point
    moves_on(job, "first")


@pytest.mark.thorough
def test_an_order_while_a_dead_agents_move_is_in_doubt(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """One helper at a time sees to the process, though omdiscd starts anew and the user tries again.

    A late one thawed it at home when its next move had arrived.
    """
    faults.set("n2", "before_running", "hang")
    move = Background(job, "n2")
    faults.wait("n2", "before_running")
    [agent] = _of_home(lab, "--pid", str(job.pid))
    lab.signal(HOME, agent, signal.SIGKILL)
    [mid] = {f.stem for f in lab.path(HOME, "/run/mig/journal").iterdir()}
    helper = lab.wait_for(lambda: _of_home(lab, "--recover", mid), what="its move is looked after")
    lab.restart_daemon(HOME)
    move.wait()
    r = job.migrate("n3")
    assert r.returncode == 5 and "stays frozen" in r.stderr, (r.returncode, r.stderr)
    assert _of_home(lab) == helper
    keeper = Journal(mid, "destination", lab.path("n2", "/run/mig/journal")).read()[0].data["keeper"]
    lab.signal("n2", keeper, signal.SIGKILL)
    job.runs_once(HOME)
    faults.clear("n2", "before_running")
    moves_on(job, "first")


def test_death_of_the_agent_of_a_guest_without_deputy(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """The frozen original stands in the place of a deputy that could not be made: it ends as one would."""
    faults.set("n2", "before_running", "hang")
    move = Background(job, "n2")
    faults.wait("n2", "before_running")
    for converter in _of_home(lab, module="mig.deputy.convert_main"):
        lab.signal(HOME, converter, signal.SIGKILL)
    with no_pids(lab, HOME):  # for another converter
        faults.clear("n2", "before_running")
        log = lab.path(HOME, f"/run/mig/log/agent-{job.pid}.log")
        job.until(lambda: "could not be converted to a deputy" in log.read_text(), "home gives that up")
    assert move.wait().returncode == 0
    job.until(lambda: job.running() == ["n2"], "it runs there")
    assert sorted(job.copies().values()) == [HOME, "n2"]
    [agent] = _of_home(lab)
    lab.signal(HOME, agent, signal.SIGKILL)
    is_lost(lab, job)


def _of_home(lab: LabUnderTest, *arguments: str, module: str = "mig.agent.main") -> list[int]:
    """Helpers that live at home and were started with these arguments; agents, and who looks after what they have left.

    Their children do not count: one that is about to become the relay or another helper still has its parent's command line.
    """
    parents = {}
    for line in lab.run(HOME, ["ps", "-eo", "pid=,ppid=,args="]).stdout.splitlines():
        pid, parent, command = line.split(maxsplit=2)
        if f"-m {module}" in command and f" {' '.join(arguments)}".rstrip() + " " in f"{command} ":
            parents[int(pid)] = int(parent)
    return [pid for pid, parent in parents.items() if parent not in parents]


HOLDER = """
import fcntl, os, select, sys, time
f = open(sys.argv[1], "w")
fcntl.flock(f, fcntl.LOCK_EX)
quiet = select.poll()
while True:
    began = time.monotonic()
    quiet.poll(700)
    print("early" if time.monotonic() - began < 0.69 else "late", file=f, flush=True)
"""


@pytest.mark.parametrize("point", first(1, ["mid_transfer", "before_commit"]))
def test_what_a_dead_home_agent_had_taken(lab: LabUnderTest, faults: Faults, point: str) -> None:
    """Its cgroup, its lock, and the call in which it waited."""
    file = f"/tmp/lock-{os.getpid()}"
    pid = lab.spawn(HOME, ["python3", "-S", "-c", HOLDER, file])
    lab.wait_for(lambda: lab.path(HOME, file).exists() and "late" in lab.path(HOME, file).read_text(), what="it waits")
    group = "$(awk '$3 == \"cgroup2\" { print $2; exit }' /proc/mounts)/its-own"
    lab.run(HOME, f"mkdir {group}; echo {pid} > {group}/cgroup.procs", check=True)
    before = lab.path(HOME, f"/proc/{pid}/cgroup").read_text()
    assert "its-own" in before
    faults.set(HOME, point, "die")
    r = lab.run(HOME, ["migrate", str(pid), "n2"])
    assert faults.hit(HOME, point) and r.returncode == 4, r.stderr
    assert lab.path(HOME, f"/proc/{pid}/cgroup").read_text() == before
    assert lab.run(HOME, f"flock -n 0 < {file}").returncode == 1
    lines = len(lab.path(HOME, file).read_text().splitlines())
    lab.wait_for(lambda: len(lab.path(HOME, file).read_text().splitlines()) > lines + 1, what="it goes on")
    assert "early" not in lab.path(HOME, file).read_text()
    lab.signal(HOME, pid, 9)
    lab.wait_for(lambda: not lab.alive(HOME, pid), what="it ends")
    lab.run(HOME, f"rmdir {group}", check=True)
    nothing_left(lab)


@pytest.mark.parametrize("point", some([(p,) for p in (*SOURCE, "after_commit")], ("before_commit",), others=pytest.mark.thorough))
@pytest.mark.thorough
def test_death_of_the_keeper_that_sends(lab: LabUnderTest, job: Job, faults: Faults, point: str) -> None:
    """Its guest ends with it; home says so, and no copy comes to life at the destination."""
    arrange(job, "later")
    faults.set("n2", point, "die")
    r = job.migrate("n3")
    assert faults.hit("n2", point)
    assert r.returncode == 4 and "lost" in r.stderr and "still running" not in r.stderr, (r.returncode, r.stderr)
    is_lost(lab, job)


@pytest.mark.parametrize(("leg", "ends"), spread(["after_commit fail", "before_running fail", "before_running die"]))
@pytest.mark.thorough
def test_copy_that_never_ran(lab: LabUnderTest, job: Job, faults: Faults, leg: str, ends: tuple[str, ...]) -> None:
    """Committed, and the destination says that its copy is gone: only this word lets the process go on at the source."""
    source, destination, _ = arrange(job, leg)
    for point, action in map(str.split, ends):
        rolled_back(lab, job, faults, source if point == "after_commit" else destination, point, action, leg)
    moves_on(job, leg)


@pytest.mark.parametrize("leg", first(1, LEGS))
def test_answer_that_was_lost(lab: LabUnderTest, job: Job, faults: Faults, leg: str) -> None:
    """The copy runs and its keeper cannot say so: the source asks, and the move has arrived."""
    _, destination, to = arrange(job, leg)
    faults.set(destination, "after_go", "fail")
    r = job.migrate(to)
    assert faults.hit(destination, "after_go")
    assert r.returncode == 0, (r.returncode, r.stderr)
    faults.clear(destination, "after_go")
    job.runs_once(destination)
    job.end()


@pytest.mark.parametrize("leg", first(1, LEGS))
def test_death_of_the_destination_after_the_commit(lab: LabUnderTest, job: Job, faults: Faults, leg: str) -> None:
    """The copy ran there, so its death is the guest's: the source never starts it again."""
    _, destination, to = arrange(job, leg)
    faults.set(destination, "after_go", "die")
    r = job.migrate(to)
    assert faults.hit(destination, "after_go")
    assert "still running" not in r.stderr, (r.returncode, r.stderr)
    is_lost(lab, job)


def test_status_of_a_lost_guest(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """The shell that waits for it is told of a SIGKILL."""
    shell = lab.pty(HOME, ["bash", "--norc", "-i"])
    shell.sendline("sleep 1000 & echo pid=$!; wait $!; echo status=$?")
    shell.expect(r"pid=(\d+)\r\n")
    pid = int(shell.match[1])
    faults.set("n2", "after_go", "die")
    lab.run(HOME, ["migrate", str(pid), "n2"])
    shell.expect(r"status=(\d+)\r\n")
    assert int(shell.match[1]) == 128 + signal.SIGKILL
    nothing_left(lab)


OWN_SOCKET = own_server("""
while True:
    server.accept()[0].send(b"served")
""")


@pytest.mark.parametrize("leg", some([(leg,) for leg in LEGS], ("later",), others=pytest.mark.thorough))
@pytest.mark.thorough
def test_a_socket_keeps_its_name_when_the_copy_is_given_up(lab: LabUnderTest, faults: Faults, leg: str) -> None:
    """The copy's restore took the name and bound it anew; the process that goes on must still be reached by it."""
    source, destination, to = LEGS[leg]
    with servant(lab, 1000) as s:
        s.do(OWN_SOCKET)
        s.ask("connected().recv(100)")
        if source != HOME:
            lab.run(HOME, ["migrate", "--own-sockets", str(s.pid), source], check=True)
        for node, action in [(destination, "fail"), (destination, "die"), *([(HOME, "die")] if source == HOME else [])]:
            point = "at_barrier" if node == destination else "before_commit"
            faults.set(node, point, action)
            r = lab.run(HOME, ["migrate", "--own-sockets", str(s.pid), to])
            assert faults.hit(node, point), (node, point, r.stderr)
            faults.clear(node, point)
            assert r.returncode == 4 and f"still running on {source}" in r.stderr, r.stderr
            assert s.ask("connected().recv(100)") == b"served", (node, action)
            assert s.ask("os.listdir(os.path.dirname(name))") == ["sock"]
        s.move(to)
        assert s.ask("connected().recv(100)") == b"served"
        assert s.ask("os.listdir(os.path.dirname(name))") == ["sock"]


@pytest.mark.parametrize("source", ["n2", pytest.param("home", marks=pytest.mark.thorough)])
@pytest.mark.thorough
def test_input_after_a_move_that_failed(lab: LabUnderTest, faults: Faults, source: str) -> None:
    """All that is written into the guest's standard input reaches it, through a proxy or by the real descriptor."""
    node = HOME if source == "home" else source
    with servant(lab, 1000) as s:
        s.move("n2")
        if source == "home":
            s.move("home")
        for point in ("after_freeze", "after_dump", "before_commit"):
            faults.set(node, point, "fail")
            r = lab.run(HOME, ["migrate", str(s.pid), "n3"])
            assert faults.hit(node, point) and r.returncode == 4, r.stderr
            faults.clear(node, point)
            assert [s.ask(f"{n}") for n in range(20)] == list(range(20)), point
        s.move("n3")
        assert s.ask("1 + 1") == 2


LOCKS = """
f, g = open("/tmp/own-flock", "w"), open("/tmp/own-record", "w")
fcntl.flock(f, fcntl.LOCK_EX)
fcntl.lockf(g, fcntl.LOCK_EX)
"""
TRY = """
import fcntl, sys
for name, lock in (("flock", fcntl.flock), ("record", fcntl.lockf)):
    try:
        lock(open(f"/tmp/own-{name}", "r+"), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        print(name)
"""


@pytest.mark.parametrize("leg", some([(leg,) for leg in LEGS], ("later",), others=pytest.mark.thorough))
@pytest.mark.thorough
def test_locks_after_the_copy_was_given_up(lab: LabUnderTest, faults: Faults, leg: str) -> None:
    """The copy had taken them already; the process that goes on must have them again."""
    source, destination, to = LEGS[leg]
    with servant(lab, 1000) as s:
        s.do(LOCKS)
        if source != HOME:
            s.move(source)
        for node, point, action in [
            (source, "before_commit", "fail"),
            (destination, "at_barrier", "fail"),
            (destination, "at_barrier", "die"),
        ]:
            faults.set(node, point, action)
            r = lab.run(HOME, ["migrate", str(s.pid), to])
            assert faults.hit(node, point) and r.returncode == 4 and f"still running on {source}" in r.stderr, r.stderr
            faults.clear(node, point)
            assert lab.run(HOME, ["python3", "-c", TRY]).stdout.split() == ["flock", "record"], (node, point, action)
        s.move(to)
        assert lab.run(HOME, ["python3", "-c", TRY]).stdout.split() == ["flock", "record"]
        s.do("f.close(); g.close()")
        assert lab.run(HOME, ["python3", "-c", TRY]).stdout == ""


@pytest.mark.thorough
def test_home_writes_to_a_file_while_the_guest_stands_still(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab, 1000) as s, ThreadPoolExecutor(1) as background:
        s.do("both = open('/tmp/written-by-both', 'w+')")
        for to, node in (("n2", "n2"), ("n3", "n3"), ("home", HOME)):
            faults.set(node, "before_restore", "hang")
            move = background.submit(s.move, to)
            faults.wait(node, "before_restore")
            lab.run(HOME, f"echo {to} >> /tmp/written-by-both", uid=1000, check=True)
            faults.clear(node, "before_restore")
            move.result()
        assert s.ask("both.read()") == "n2\nn3\nhome\n"


@pytest.mark.thorough
def test_a_move_that_is_given_up_costs_no_lock(lab: LabUnderTest, faults: Faults) -> None:
    """Who waits at home gets none of them while the copy, which had them by then, is ended."""
    lab.run(HOME, "rm -rf /tmp/lock; install -d -m 777 /tmp/lock", check=True)
    kinds = ("flock", "lockf")
    with servant(lab, 1000) as s:
        for kind in kinds:
            s.do(f"{kind} = open('/tmp/lock/{kind}', 'w+'); fcntl.{kind}({kind}, fcntl.LOCK_EX)")
            wait = f"import fcntl; f = open('/tmp/lock/{kind}', 'r+'); fcntl.{kind}(f, fcntl.LOCK_EX); open('/tmp/lock/{kind}-got', 'w')"
            call = lab.path(HOME, f"/proc/{lab.spawn(HOME, ['python3', '-S', '-c', wait])}/syscall")
            lab.wait_for(lambda call=call: call.read_text().partition(" ")[0] in ("72", "73"))  # fcntl, flock
        for source, to in (("n1", "n2"), ("n2", "n3"), ("n3", "home")):
            faults.set(source, "before_commit", "fail")
            r = lab.run(HOME, ["migrate", str(s.pid), to])
            assert r.returncode == 4 and f"still running on {source}" in r.stderr, r.stderr
            faults.clear(source, "before_commit")
            assert s.ask("1 + 1") == 2
            assert lab.run(HOME, "ls /tmp/lock | grep got").stdout == "", f"after {source} to {to}"
            s.move(to)
        for kind in kinds:
            assert not lab.path(HOME, f"/tmp/lock/{kind}-got").exists()
            s.do(f"{kind}.close()")
            lab.wait_for(lambda kind=kind: lab.path(HOME, f"/tmp/lock/{kind}-got").exists())


def test_a_kill_between_the_commit_and_the_arrival(lab: LabUnderTest, job: Job, faults: Faults) -> None:
    """Home's frozen original dies before it can stand for the guest, which ends as well; nothing is left.

    But the destination's journal: the agent ends before it says that the answer arrived.
    """
    faults.set("n2", "before_running", "hang")
    move = Background(job, "n2")
    faults.wait("n2", "before_running")
    lab.signal(HOME, job.pid, signal.SIGKILL)
    faults.clear("n2", "before_running")
    move.wait()
    job.until(job.gone, "it ends")
    lab.wait_for(lambda: not [x for x in left(lab) if not x.endswith(".destination")], "nothing is left")
    for journal in lab.path("n2", "/run/mig/journal").iterdir():
        journal.unlink()  # the next test looks for what is left, too
