"""Faults in and after a split: at most one copy of each process runs, the parent learns what became of its child, nothing is left."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import Faults, nothing_left
from tests.support.faults.helpers import only
from tests.support.lab.helpers import GUESTS, Servant, Shell, migrate, node_of, servant, where
from tests.support.lab.split import child, parent, wait_until_listed

BEFORE_COMMIT = [("n3", "before_prepare"), ("n2", "before_freeze"), ("n2", "after_freeze"), ("n2", "after_dump"), ("n2", "mid_transfer")]
BEFORE_COMMIT += [("n3", "before_restore"), ("n3", "at_barrier"), ("n2", "before_commit")]
SOME = [("n2", "at_cut"), ("n3", "at_barrier")]
NAME = f"part-{os.getpid()}"
COUNTER = f"import itertools; count = itertools.count(); ctypes.CDLL(None).prctl(15, {NAME.encode()!r})"


def copies(lab: LabUnderTest) -> list[str]:
    """Return the node of each process that runs the child's program; deputies run another."""
    found = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        try:
            if Path(f"/proc/{pid}/comm").read_text().strip() == NAME and "python" in os.readlink(f"/proc/{pid}/exe"):
                found.append(node_of(lab, pid))
        except (FileNotFoundError, ProcessLookupError):
            continue
    return found


def helper(lab: LabUnderTest, node: str, pid: int) -> int:
    """Return the PID of a guest's agent, or on a host of its keeper."""
    return int(lab.wait_for(lambda: next((r["helper"] for r in lab.ask(node, "guests", all=True)["guests"] if r["pid"] == pid), 0)))


def runs_once(lab: LabUnderTest, s: Servant, pid: int, node: str, count: int) -> None:
    assert s.ask(f"ask({pid}, 'next(count)')") == count
    lab.wait_for(lambda: copies(lab) == [node], f"one copy, on {node}")


def ends(lab: LabUnderTest, s: Servant, pid: int) -> None:
    lab.signal("n1", pid, signal.SIGTERM)
    assert s.ask(f"wait({pid})") == "status -15"
    assert s.end() == 0
    nothing_left(lab)


@pytest.mark.thorough
@pytest.mark.parametrize("points", [SOME, pytest.param(BEFORE_COMMIT, marks=pytest.mark.long)])
def test_a_failure_before_the_commit_changes_nothing(lab: LabUnderTest, faults: Faults, points: list[tuple[str, str]]) -> None:
    with parent(lab) as s:
        pid = child(lab, s, COUNTER)
        for count, (node, point) in enumerate(points):
            faults.set(node, point, "fail")
            r = lab.run("n1", ["migrate", str(pid), "n3"], 1000)
            faults.clear(node, point)
            assert faults.hit(node, point) and r.returncode == 4 and "still running on n2" in r.stderr, (point, r.stderr)
            runs_once(lab, s, pid, "n2", count)
        migrate(lab, pid, "n3")
        runs_once(lab, s, pid, "n3", len(points))
        s.move("home")
        ends(lab, s, pid)


@pytest.mark.long
@pytest.mark.parametrize(("point", "node"), [("after_dump", "n2"), ("after_dump", "n3"), ("before_replaced", "n3")])
def test_a_signal_during_the_split_arrives_once(lab: LabUnderTest, faults: Faults, point: str, node: str) -> None:
    with parent(lab) as s, ThreadPoolExecutor(1) as pool:
        pid = child(lab, s, f"{COUNTER}; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])")
        faults.set("n2", point, "hang")
        if node == "n2":
            faults.set("n2", "before_commit", "fail")
        moved = pool.submit(lab.run, "n1", ["migrate", str(pid), "n3"], 1000)
        faults.wait("n2", point)
        lab.signal("n1", pid, signal.SIGRTMIN)
        s.do(f"os.kill({pid}, signal.SIGRTMIN)")
        faults.clear("n2", point)
        assert moved.result().returncode == (4 if node == "n2" else 0), moved.result().stderr
        assert s.ask(f"ask({pid}, '[signal.sigwait([signal.SIGRTMIN]) for _ in range(2)]')") == [signal.SIGRTMIN] * 2
        runs_once(lab, s, pid, node, 0)
        assert s.ask(f"ask({pid}, 'len(signal.sigpending())')") == 0
        ends(lab, s, pid)


@pytest.mark.long
def test_the_child_stays_if_its_new_agent_dies_before_the_commit(lab: LabUnderTest, faults: Faults) -> None:
    with parent(lab) as s, ThreadPoolExecutor(1) as pool:
        pid = child(lab, s, COUNTER)
        faults.set("n2", "after_dump", "hang")
        moved = pool.submit(lab.run, "n1", ["migrate", str(pid), "n3"], 1000)
        faults.wait("n2", "after_dump")
        lab.signal("n1", helper(lab, "n1", pid), signal.SIGKILL)
        assert moved.result().returncode == 4
        runs_once(lab, s, pid, "n2", 0)
        faults.clear("n2", "after_dump")
        ends(lab, s, pid)


@pytest.mark.long
def test_a_child_that_cannot_be_replaced_is_killed_and_reported(lab: LabUnderTest, faults: Faults) -> None:
    with parent(lab) as s:
        pid = child(lab, s, COUNTER)
        faults.set("n2", "before_replaced", "fail")
        r = lab.run("n1", ["migrate", str(pid), "n3"], 1000)
        assert r.returncode == 4 and "was killed" in r.stderr, r
        assert s.ask(f"wait({pid})") == "status -9"
        lab.wait_for(lambda: not copies(lab) and not lab.alive("n1", pid), "no copy is left")
        assert s.end() == 0
    nothing_left(lab)


@pytest.mark.long
@pytest.mark.parametrize("lost", ["part", "parent"])
def test_the_loss_of_one_cell_is_an_exit_for_the_other(lab: LabUnderTest, lost: str) -> None:
    with parent(lab) as s:
        pid = child(lab, s, COUNTER)
        migrate(lab, pid, "n3")
        if lost == "parent":
            s.do(f'tell({pid}, \'open(f"/tmp/{NAME}", "w").close() or signal.pause()\')')
            lab.wait_for(lab.path("n1", f"/tmp/{NAME}").exists, "the part waits")
        node = "n3" if lost == "part" else "n2"
        lab.signal(node, helper(lab, node, pid if lost == "part" else s.pid), signal.SIGKILL)
        if lost == "part":
            assert s.ask(f"wait({pid}), CHILDREN[{pid}][1].read()") == ("status -9", "")
            assert s.end() == 0
        else:
            assert s.wait() == 128 + signal.SIGKILL
            lab.wait_for(lambda: not where(lab, s.pid), "the parent's agent has exited")
            migrate(lab, pid, "home")
            lab.wait_for(lambda: copies(lab) == ["n1"], "the part lives on")
            lab.path("n1", f"/tmp/{NAME}").unlink()
            lab.signal("n1", pid, signal.SIGTERM)
    nothing_left(lab)


@pytest.mark.long
@pytest.mark.parametrize("point", ["", "at_barrier"])
def test_a_power_loss_of_the_destination_ends_only_what_runs_there(lab: LabUnderTest, faults: Faults, point: str) -> None:
    """After the split the part is lost. Before the commit the child stays with its parent."""
    with parent(lab) as s, ThreadPoolExecutor(1) as pool:
        pid = child(lab, s, COUNTER)
        if point:
            faults.set("n3", point, "hang")
        moved = pool.submit(lab.run, "n1", ["migrate", str(pid), "n3"], 1000)
        faults.wait("n3", point) if point else moved.result()
        lab.kill("n3")
        lab.start("n3")
        assert moved.result().returncode == (4 if point else 0), moved.result().stderr
        if point:
            runs_once(lab, s, pid, "n2", 0)
            lab.signal("n1", pid, signal.SIGKILL)
        assert s.ask(f"wait({pid}), CHILDREN[{pid}][1].read()") == ("status -9", "")
        assert s.end() == 0
    nothing_left(lab)


@pytest.mark.long
@pytest.mark.parametrize(("point", "survives"), [("after_dump", False), ("before_replaced", True)])
def test_a_power_loss_of_the_source_spares_a_part_after_its_commit(lab: LabUnderTest, faults: Faults, point: str, survives: bool) -> None:
    with parent(lab) as s, ThreadPoolExecutor(1) as pool:
        pid = child(lab, s, COUNTER)
        faults.set("n2", point, "hang")
        moved = pool.submit(lab.run, "n1", ["migrate", str(pid), "n3"], 1000)
        faults.wait("n2", point)
        if survives:  # so that it does not exit at the end of its input
            lab.signal("n3", lab.wait_for(lambda: next((g["host_pid"] for g in lab.ask("n3", "guests", all=True)["guests"]), 0)), 19)
        lab.kill("n2")
        lab.start("n2")
        assert s.wait() == 128 + signal.SIGKILL
        assert (moved.result().returncode == 0) == survives, moved.result().stderr
        if survives:
            assert copies(lab) == ["n3"] and lab.alive("n1", pid)
            lab.signal("n1", pid, signal.SIGKILL)
        lab.wait_for(lambda: not copies(lab) and not lab.alive("n1", pid), "no copy is left")
    nothing_left(lab)


@pytest.mark.long
@pytest.mark.parametrize("node", ["n2", "n3"])
def test_a_partition_only_delays_what_passes_between_the_parts(lab: LabUnderTest, node: str) -> None:
    with parent(lab) as s:
        s.do("signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN])")
        pid = child(lab, s, COUNTER)
        migrate(lab, pid, "n3")
        s.do(f"tell({pid}, '[signal.sigwait([signal.SIGRTMIN]), os.kill({s.pid}, signal.SIGRTMIN), next(count)][2]')")
        lab.cut(node)
        lab.signal("n1", pid, signal.SIGRTMIN)
        lab.wait_for(lambda: any(n["name"] == node and n["state"] != "alive" for n in lab.ask("n1", "status")["nodes"]), "it is missed")
        lab.heal(node)
        assert s.ask(f"hear({pid}), int(signal.sigwait([signal.SIGRTMIN]))") == (0, signal.SIGRTMIN)
        runs_once(lab, s, pid, "n3", 1)
        ends(lab, s, pid)


@pytest.mark.long
def test_a_partition_before_the_commit_leaves_one_copy(lab: LabUnderTest, faults: Faults) -> None:
    with parent(lab) as s, ThreadPoolExecutor(1) as pool:
        pid = child(lab, s, COUNTER)
        faults.set("n2", "after_dump", "hang")
        moved = pool.submit(lab.run, "n1", ["migrate", str(pid), "n3"], 1000)
        faults.wait("n2", "after_dump")
        lab.cut("n3")
        faults.clear("n2", "after_dump")
        assert moved.result().returncode == 4, moved.result().stderr
        lab.heal("n3")
        runs_once(lab, s, pid, "n2", 0)
        ends(lab, s, pid)


@pytest.mark.long
def test_ctrl_z_and_ctrl_c_reach_each_part_once(lab: LabUnderTest) -> None:
    """Each process counts its SIGINTs until SIGRTMIN, which is forwarded by the same route."""
    program = """import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, WANTED := [signal.SIGINT, signal.SIGRTMIN])
if child := os.fork():
    print('pids', os.getpid(), child)
while signal.sigwait(WANTED) == signal.SIGINT:
    os.write(1, b'caught\\n')
os._exit(os.wait()[1] >> 8 if child else 7)
"""
    lab.path("n1", script := f"/tmp/{NAME}.py").write_text(program)
    shell = Shell(lab)
    shell.type(f"mosrun -N n2 python3 -S {script}")
    pids = [int(pid) for pid in shell.expect(r"pids (\d+) (\d+)\r").groups()]
    wait_until_listed(lab, pids[1])
    migrate(lab, pids[1], "n3")
    shell.c.sendcontrol("z")
    assert "Stopped" in shell.prompt()
    lab.wait_for(lambda: [r["state"] for r in lab.guests("n1") if r["pid"] in pids] == ["stopped"] * 2, "both are stopped")
    shell.type("fg")
    lab.wait_for(lambda: [r["state"] for r in lab.guests("n1") if r["pid"] in pids] == ["running"] * 2, "both run")
    shell.c.sendcontrol("c")
    shell.expect("(?s)caught.*?caught")
    lab.run("n1", f"kill -RTMIN {pids[0]} {pids[1]}", 1000, check=True)
    assert "caught" not in shell.prompt()
    assert shell.status() == 7
    nothing_left(lab)


@pytest.mark.thorough
def test_a_guest_does_not_move_during_an_inspection_that_home_has_given_up(lab: LabUnderTest, faults: Faults) -> None:
    """The inspection may freeze and thaw the guest, which would let it run after its dump."""
    with parent(lab) as s:
        first, second = child(lab, s), child(lab, s)
        faults.set("n2", "before_survey", "hang")
        assert "does not respond" in lab.run("n1", f"migrate {first} n3", 1000).stderr
        assert "still being inspected" in lab.run("n1", f"migrate {s.pid} n3", 1000).stderr
        faults.clear("n2", "before_survey")
        migrate(lab, second, "n3")
        s.move("n3")
        assert s.ask(f"os.kill({first}, 9), wait({first})") == (None, "status -9")
        ends(lab, s, second)


@pytest.mark.thorough
@pytest.mark.parametrize(("node", "point"), [("n2", "after_commit"), ("n3", "before_running"), ("n2", "before_replaced"), ("", "")])
def test_the_death_of_the_guest_s_file_server_spares_a_part_after_its_commit(
    lab: LabUnderTest, faults: Faults, node: str, point: str
) -> None:
    with parent(lab) as s, ThreadPoolExecutor(1) as pool:
        pid = child(lab, s, COUNTER)
        s.do(f"tell({pid}, 'signal.pause()')")
        server = only(lab, "n1", "mig.agent.fileserver")
        if point:
            faults.set(node, point, "hang")
        moved = pool.submit(lab.run, "n1", ["migrate", str(pid), "n3"], 1000)
        faults.wait(node, point) if point else moved.result()
        os.kill(server, signal.SIGKILL)
        lab.wait_for(lambda: "n2" not in copies(lab), "the original is killed")
        if point:
            faults.clear(node, point)
        assert s.wait() == 128 + signal.SIGKILL
        assert moved.result().returncode == 0, moved.result().stderr
        lab.wait_for(lambda: not where(lab, s.pid), "the parent's agent has exited")
        migrate(lab, pid, "home")
        lab.wait_for(lambda: copies(lab) == ["n1"], "the part lives on")
        lab.signal("n1", pid, signal.SIGTERM)
    nothing_left(lab)


@pytest.mark.thorough
def test_a_split_waits_for_the_memory_of_its_guest(lab: LabUnderTest, faults: Faults) -> None:
    """Until then the child's PID at home is its frozen original, and no guest lists it."""
    with servant(lab) as s, ThreadPoolExecutor(1) as background:
        s.do((GUESTS / "splittable.py").read_text() + "\nmemory = bytearray(os.urandom(64 << 20))")
        pid = s.ask(f"start({COUNTER!r})")
        assert s.ask(f"ask({pid}, 'next(count)')") == 0
        faults.set("n2", "mid_postcopy", "hang")
        lab.run("n1", ["migrate", "--mode", "post-copy", str(s.pid), "n2"], check=True)
        faults.wait("n2", "mid_postcopy")
        refusal = lab.run("n1", ["migrate", str(pid), "n3"])
        assert refusal.returncode == 3, refusal.stderr
        assert "memory is still arriving on n2" in refusal.stderr
        split = background.submit(lab.run, "n1", ["migrate", str(pid), "n3"])
        assert not wait([split], timeout=1).done
        faults.clear("n2", "mid_postcopy")
        assert split.result().returncode == 0, split.result().stderr
        runs_once(lab, s, pid, "n3", 1)
        ends(lab, s, pid)
