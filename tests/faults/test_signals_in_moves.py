"""A signal that comes while the guest stands frozen between two hosts, such as the SIGTERM of ``systemctl stop`` or ``scancel``."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.errors import MigError
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import Faults
from tests.support.lab.helpers import GUESTS, migrate, servant
from tests.support.lab.split import wait_until_listed
from tests.support.waiting import PATIENCE

_READER = "import os, signal; signal.signal(15, lambda *_: os._exit(9)); os.write(1, b'\\n'); os.read(0, 1); os.write(1, b'complete')"


@pytest.mark.parametrize("arrives", [True, False], ids=["arrives", "rolled back"])
@pytest.mark.thorough
def test_it_is_delivered_once_afterwards(lab: LabUnderTest, faults: Faults, arrives: bool) -> None:
    with servant(lab) as s, ThreadPoolExecutor(1) as pool:
        s.do("import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN, signal.SIGRTMIN + 1])")
        s.move("n2")
        faults.set("n3", "at_barrier", "hang")
        if not arrives:
            faults.set("n2", "before_commit", "fail")
        move = pool.submit(lab.ask, "n1", "migrate", wait=PATIENCE, pid=s.pid, to="n3")
        lab.wait_for(lambda: faults.hit("n3", "at_barrier"), "its copy stands on n3")
        lab.signal("n1", s.pid, signal.SIGRTMIN)
        lab.wait_for(lambda: "ShdPnd:\t0000000000000000" in lab.path("n1", f"/proc/{s.pid}/status").read_text(), "the deputy has it")
        faults.clear("n3", "at_barrier")
        assert isinstance(move.exception(), MigError) != arrives
        lab.signal("n1", s.pid, signal.SIGRTMIN + 1)
        s.do("signal.sigwait([signal.SIGRTMIN + 1])")
        assert s.ask("[signal.sigtimedwait([signal.SIGRTMIN], 0) is not None for _ in range(2)]") == [True, False]


@pytest.mark.parametrize(
    ("route", "stall"),
    [("n2", "n1 after_dump"), *((route, f"{route[-2:]} at_barrier") for route in ("n2", "n2 n3", "n2 n1", "n2 n1 n3"))],
)
@pytest.mark.thorough
def test_the_end_of_its_input_does_not_overtake_it(lab: LabUnderTest, faults: Faults, route: str, stall: str) -> None:
    *stays, last = route.split()
    with servant(lab) as home, ThreadPoolExecutor(1) as pool:
        pid = home.ask(f"(p := subprocess.Popen(['python3', '-Sc', {_READER!r}], stdin=-1, stdout=-1)).pid")
        home.do("p.stdout.readline()")
        for node in stays:
            migrate(lab, pid, node)
        faults.set(*stall.split(), "hang")
        move = pool.submit(lab.ask, "n1", "migrate", wait=PATIENCE, pid=pid, to=last)
        faults.wait(*stall.split())
        home.do("p.terminate(); p.stdin.close()")
        faults.clear(*stall.split())
        move.exception()
        assert home.ask("p.stdout.read(), p.wait()") == (b"", 9)


@pytest.mark.parametrize("order", [{"op": "migrate", "to": "n3"}, {"op": "save"}], ids=lambda order: order["op"])
@pytest.mark.thorough
def test_nor_does_an_end_that_is_on_its_way_when_home_holds_the_input(lab: LabUnderTest, faults: Faults, order: dict[str, str]) -> None:
    with servant(lab) as home, ThreadPoolExecutor(1) as pool:
        argv = ["mosrun", "-q", "-A", "1h", "-N", "n2", "python3", "-Sc", _READER]
        pid = home.ask(f"(p := subprocess.Popen({argv}, stdin=-1, stdout=-1)).pid")
        home.do("p.stdout.readline()")
        lab.wait_for(lambda: [e for e in lab.events("n1", kind="checkpoint") if e["pid"] == pid], "its first checkpoint is taken")
        faults.set("n1", "before_held", "hang")
        ordered = pool.submit(lab.ask, "n1", wait=PATIENCE, pid=pid, **order)
        faults.wait("n1", "before_held")
        home.do("p.terminate(); p.stdin.close()")
        home.do("select.select([p.stdout], [], [], 1)")  # an end that overtakes the signal has its effect in this time
        faults.clear("n1", "before_held")
        ordered.exception()
        assert home.ask("p.stdout.read(), p.wait()") == (b"", 9)


@pytest.mark.thorough
def test_nor_does_it_after_a_rollback(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as home, ThreadPoolExecutor(1) as pool:
        pid = home.ask(f"(p := subprocess.Popen(['mosrun', '-N', 'n2', 'python3', '-Sc', {_READER!r}], stdin=-1, stdout=-1)).pid")
        home.do("p.stdout.readline()")
        faults.set("n2", "after_dump", "hang")
        faults.set("n3", "at_barrier", "fail")
        move = pool.submit(migrate, lab, pid, "n3")
        faults.wait("n2", "after_dump")
        home.do("p.terminate(); p.stdin.close()")
        faults.clear("n2", "after_dump")
        assert move.exception() is not None
        assert home.ask("p.stdout.read(), p.wait()") == (b"", 9)


@pytest.mark.thorough
def test_nor_does_it_while_a_child_is_split_off(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as home, ThreadPoolExecutor(1) as pool:
        program = f"import subprocess; print(subprocess.Popen(['sleep', '600'], stdin=-3, stdout=-3, stderr=-3).pid, flush=True); {_READER}"
        home.do(f"p = subprocess.Popen(['mosrun', '-N', 'n2', 'python3', '-Sc', {program!r}], stdin=-1, stdout=-1, stderr=-3)")
        child = home.ask("int(p.stdout.readline() + p.stdout.readline())")
        wait_until_listed(lab, child)
        faults.set("n2", "after_dump", "hang")
        split = pool.submit(migrate, lab, child, "n3")
        faults.wait("n2", "after_dump")
        home.do("p.terminate(); p.stdin.close(); select.select([p.stdout], [], [], 1)")
        faults.clear("n2", "after_dump")
        split.result()
        assert home.ask(f"p.wait(), os.kill({child}, 9), p.stdout.read()") == (9, None, b"")


@pytest.mark.thorough
def test_sigkill_ends_the_move_with_its_reason(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as s, ThreadPoolExecutor(1) as pool:
        s.move("n2")
        faults.set("n2", "before_freeze", "hang")
        move = pool.submit(lab.ask, "n1", "migrate", wait=PATIENCE, pid=s.pid, to="n3")
        faults.wait("n2", "before_freeze")
        lab.signal("n1", s.pid, signal.SIGKILL)
        assert s.wait() == 137 and "was killed" in str(move.exception())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_jobs_that_end_at_random_moments_have_the_status_of_a_local_process(lab: LabUnderTest, seed: int) -> None:
    drivers = [lab.spawn("n1", f"python3 {GUESTS}/random_endings.py {seed}.{i} 40; echo status $?") for i in range(3)]
    lab.wait_for(lambda: not any(lab.alive("n1", pid) for pid in drivers), "all jobs end", timeout=500)
    assert (output := "".join(lab.output("n1", pid) for pid in drivers)) == "status 0\n" * 3, output
