"""The user can learn that a process depends on its CPU time, which a move sets back to zero."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.lab.helpers import migrate, servant

pytestmark = pytest.mark.thorough

WORK = "while time.process_time() < 1.2: sum(range(10000))"
WARNING = "has read its CPU time, which restarted from zero in a move or restart"


def test_an_ignored_reading_is_an_event_and_a_missed_limit_a_warning(lab: Any) -> None:
    with servant(lab, env={"MOSRUN_IGNORE_CPU_TIME": "1"}) as s:
        s.do(f"import resource; resource.setrlimit(resource.RLIMIT_CPU, (2, 2))\n{WORK}")
        s.move("n2")
        s.do(WORK)
        lab.wait_for(lambda: lab.events("n1", kind="limits", pid=s.pid), "the limit is reported")
        assert s.end() == 0 and "ulimit -t" in (said := s.last_words()) and said.count("\n") == 1
        assert len(lab.events("n1", kind="cpu time", pid=s.pid)) == 1


def test_a_process_that_does_not_depend_on_it_gets_neither(lab: Any) -> None:
    with servant(lab) as s:
        s.do(f"import resource; resource.setrlimit(resource.RLIMIT_CPU, (60, 60))\n{WORK}")
        s.move("n2")
        s.do("subprocess.run(['bash', '-c', 'times'], stdout=-3)")
        assert s.end() == 0 and s.last_words() == "" and not lab.events("n1", kind="cpu time", pid=s.pid)


def test_a_reading_right_after_the_arrival_is_a_warning(lab: Any) -> None:
    with servant(lab) as s, ThreadPoolExecutor(1) as pool:
        s.do(f"{WORK}\ndef arrive():\n while not os.path.isdir('/.cell'): time.sleep(0.01)")
        s.begin("arrive(), time.process_time(), ctypes.CDLL(None).prctl(15, b'has-read')")
        (point := lab.path("n2", "/run/mig/faults/after_go")).write_text("hang")
        moved = pool.submit(s.move, "n2")
        lab.wait_for(lambda: lab.run("n2", "pgrep -x has-read").stdout, "it has read its clock")
        point.unlink()
        moved.result()
        s.answer()
        assert s.end() == 0 and WARNING in s.last_words() and len(lab.events("n1", kind="cpu time", pid=s.pid)) == 1


@pytest.mark.parametrize(
    ("threads", "reading"),
    [
        (0, "os.times()"),
        (0, "time.thread_time()"),
        (0, "resource.getrusage(resource.RUSAGE_CHILDREN)"),
        (0, "time.clock_gettime(time.pthread_getcpuclockid(threading.get_ident()))"),
        (0, "pool.submit(time.process_time).result()"),
        (1, "pool.submit(resource.getrusage, resource.RUSAGE_THREAD).result()"),
        (150, "pool.submit(time.process_time).result()"),
    ],
    ids=["times", "thread's clock", "children", "clock ID", "new thread", "old thread", "many threads"],
)
def test_a_later_reading_is_a_warning(lab: Any, threads: int, reading: str) -> None:
    with servant(lab) as s:
        s.do("import concurrent.futures, resource, threading; pool = concurrent.futures.ThreadPoolExecutor(200)")
        s.do(f"all_run = threading.Barrier({threads or 1}); list(pool.map(lambda _: all_run.wait(), range({threads})))\n{WORK}")
        s.move("n2")
        s.do(f"time.sleep(1.5); {reading}")
        assert s.end() == 0 and s.last_words().count(WARNING) == len(lab.events("n1", kind="cpu time", pid=s.pid)) == 1


@pytest.mark.parametrize(("reading", "warnings"), [("child.communicate()", 0), ("time.process_time()", 1)], ids=["child", "root"])
def test_only_a_process_that_has_itself_lost_a_second_gets_the_warning(lab: Any, reading: str, warnings: int) -> None:
    with servant(lab, wrapper=["mosrun", "-N", "n3"]) as s:
        s.do("child = subprocess.Popen([sys.executable, '-Sc', 'import sys, time; sys.stdin.read(); time.process_time()'], stdin=-1)")
        for node in "home", "n2":  # neither stay is long enough by itself
            s.do("subprocess.run([sys.executable, '-Sc', 'import time\\nwhile time.process_time() < 0.6: pass'])")
            s.move(node)
        s.do(f"{reading}; child.kill(); child.wait()")
        assert (s.end(), s.last_words().count(WARNING)) == (0, warnings)


def test_a_program_that_reads_it_in_every_run_gets_only_an_event(lab: Any) -> None:
    script = "until (($(cut -d' ' -f14 /proc/$$/stat) > 120)); do for i in {1..99999}; do :; done; done; echo worked"
    pid = lab.spawn("n1", ["bash", "-c", f"{script}; until test -d /.cell; do :; done; time :"], 1000)
    lab.wait_for(lambda: "worked" in lab.output("n1", pid), "it has worked")
    migrate(lab, pid, "n2")
    lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    assert [e["reason"].endswith("mosps has the total") for e in lab.events("n1", kind="cpu time", pid=pid)] == [True]


@pytest.mark.long
def test_so_does_lammps(lab: Any) -> None:
    atoms = "lattice fcc 0.84\nregion b block 0 6 0 6 0 6\ncreate_box 1 b\ncreate_atoms 1 box\nmass 1 1.0\n"
    steps = 'label again\nrun 100\nif "$(is_file(/var/tmp/moved-lmp)) == 0" then "jump SELF again"\nrun 1'
    lab.run("n1", "cat > /var/tmp/melt.in", 1000, input=f"{atoms}pair_style lj/cut 2.5\npair_coeff 1 1 1.0 1.0\n{steps}\n", check=True)
    pid = lab.spawn("n1", ["lmp", "-in", "/var/tmp/melt.in", "-log", "none", "-screen", "none"], 1000)
    lab.wait_for(lambda: int(lab.path("n1", f"/proc/{pid}/stat").read_text().split()[13]) > 150, "it has worked")
    migrate(lab, pid, "n2")
    lab.run("n1", "touch /var/tmp/moved-lmp", 1000, check=True)
    (end,) = lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    assert (end["status"], lab.output("n1", pid), len(lab.events("n1", kind="cpu time", pid=pid))) == (0, "", 1)


TIMED = f"import os, time\n{WORK}\nprint('worked', flush=True)\nwhile not os.path.isdir('/.cell'): time.sleep(0.01)"


@pytest.mark.parametrize(("script", "is_wrong"), [("time job; time true", True), ("time true; job; time true", False)])
def test_a_move_during_a_timed_command_is_a_warning(lab: Any, script: str, is_wrong: bool) -> None:
    pid = lab.spawn("n1", ["bash", "-c", f'job() {{ python3 -Sc "$0"; }}; {script}; true', TIMED], 1000)
    lab.wait_for(lambda: "worked" in lab.output("n1", pid), "it has worked")
    migrate(lab, pid, "n2")
    (event,) = lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    warnings = [e["reason"] for e in lab.events("n1", kind="error", pid=pid)]
    assert event["status"] == 0 and ["`time` reports for it are too small" in w for w in warnings] == [True] * is_wrong, warnings
