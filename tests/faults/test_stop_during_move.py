"""A job that is stopped and continued around its first move stays stopped only until then."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.kernel import procfs
from tests.faults.conftest import Background, Faults
from tests.support.lab.desktop import configure, expel_from_n2
from tests.support.lab.helpers import migrate, servant, wait_text
from tests.support.lab.split import child, parent, pid_on, state_on, wait_until_listed
from tests.support.lab.stalls import row, stalled
from tests.support.waiting import first

USER = 1000
PARENT = """
import pathlib, subprocess, sys
job = subprocess.Popen(["sh", "-c", 'cat; echo "$?"; exit 37'], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, process_group=0)
while not pathlib.Path(f"/proc/{job.pid}/task/{job.pid}/children").read_text():
    pass
pathlib.Path(sys.argv[1] + ".pid").write_text(str(job.pid))
subprocess.run(["sh", "-c", 'until [ -e "$0.go" ]; do sleep 0.1; done', sys.argv[1]])
job.communicate()
pathlib.Path(sys.argv[1] + ".status").write_text(str(job.returncode))
"""
POINTS = {"after_freeze": "n1", "at_barrier": "n2", "before_running": "n2"}
CASES = [
    (stop, *times)
    for times in (
        ("start", "at_barrier"), ("start", "before_running"), ("start", "end"), ("after_freeze", "at_barrier"),
        ("after_freeze", "before_running"), ("after_freeze", "end"), ("at_barrier", "end"),
    )
    for stop in ("TSTP", "STOP")
]  # fmt: skip


@pytest.mark.parametrize("case", first(1, CASES), ids="-".join)
def test_the_job_runs_on_after_its_sigcont(lab, case):
    stop, stop_at, continue_at = case
    name, faults = f"/var/tmp/stopped-{time.time_ns()}", Faults(lab)
    lab.spawn("n1", ["python3", "-c", PARENT, name], USER)
    pid = wait_text(lab, f"{name}.pid")

    def reach(point):
        if sig := {stop_at: stop, continue_at: "CONT"}.get(point):
            lab.run("n1", f"kill -{sig} -- -{pid}", USER, check=True)

    reach("start")
    for point, node in POINTS.items():
        faults.set(node, point, "hang")
    with ThreadPoolExecutor() as pool:
        move = pool.submit(lab.run, "n1", ["migrate", pid, "n2"], check=True)
        for point, node in POINTS.items():
            faults.wait(node, point)
            reach(point)
            faults.clear(node, point)
        move.result()
    if continue_at == "end":
        lab.wait_for(lambda: is_stopped(lab, int(pid)), "the guest is stopped")
    reach("end")
    lab.path("n1", f"{name}.go").touch()
    assert wait_text(lab, f"{name}.status") == "37"


def is_stopped(lab, pid):
    return [g["state"] for g in lab.guests("n1") if g["pid"] == pid] == ["stopped"]


@pytest.mark.parametrize(
    "case", first(1, [(last, outcome) for outcome in ("arrives", "fails") for last in ("SIGCONT", "SIGSTOP")]), ids="-".join
)
def test_it_is_stopped_and_continued_throughout_the_dump(lab, job, faults, case):
    """As by cpulimit(1). The job has several threads."""
    last, outcome = case
    (original,) = job.copies()
    for point in ("after_freeze", "after_dump"):
        faults.set("n1", point, "hang")
    if outcome == "fails":
        faults.set("n2", "at_barrier", "fail")
    move = Background(job, "n2")
    faults.wait("n1", "after_freeze")
    faults.clear("n1", "after_freeze")
    while not faults.hit("n1", "after_dump") and move.result is None:
        for sig in sorted(("SIGSTOP", "SIGCONT"), key=last.__eq__):
            os.kill(original, signal.Signals[sig])
            time.sleep(0.0005)
    faults.clear("n1", "after_dump")
    said = move.wait()
    assert "at_barrier" in said.stderr if outcome == "fails" else said.returncode == 0, said.stderr
    if last == "SIGSTOP":
        job.until(lambda: procfs.state(original) == "T" and (outcome == "fails" or is_stopped(lab, job.pid)), "it is stopped")
        os.kill(original, signal.SIGCONT)
    job.runs_once("n1" if outcome == "fails" else "n2")
    job.end()


@pytest.mark.thorough
def test_a_job_with_threads_keeps_a_sigstop_from_after_its_dump(lab, job, faults):
    faults.set("n2", "at_barrier", "hang")
    move = Background(job, "n2")
    faults.wait("n2", "at_barrier")
    lab.signal("n1", job.pid, signal.SIGSTOP)
    faults.clear("n2", "at_barrier")
    assert move.wait().returncode == 0
    job.until(lambda: is_stopped(lab, job.pid), "it is stopped")
    lab.signal("n1", job.pid, signal.SIGCONT)
    job.runs_once("n2")
    job.end()


@pytest.mark.thorough
@pytest.mark.parametrize("sig", ["SIGSTOP", "SIGCONT"])
def test_a_signal_for_the_original_on_a_host_stops_or_continues_the_copy(lab, job, faults, sig):
    job.move("n2")
    job.runs_once("n2")
    (original,) = job.copies()
    if sig == "SIGCONT":
        os.kill(original, signal.SIGSTOP)
        job.until(lambda: is_stopped(lab, job.pid), "it is stopped")
    faults.set("n2", "after_dump", "hang")
    move = Background(job, "n3")
    faults.wait("n2", "after_dump")
    os.kill(original, signal.Signals[sig])
    faults.clear("n2", "after_dump")
    assert move.wait().returncode == 0
    if sig == "SIGSTOP":
        job.until(lambda: [procfs.state(p) for p in job.copies()] == ["T"] and is_stopped(lab, job.pid), "the copy is stopped")
        lab.signal("n1", job.pid, signal.SIGCONT)
    job.runs_once("n3")
    job.until(lambda: not is_stopped(lab, job.pid), "home knows that it runs")
    job.end()


@pytest.mark.thorough
def test_a_pending_sigtstp_and_another_signal_are_each_handled_once(lab, faults):
    with servant(lab) as s, ThreadPoolExecutor() as pool:
        s.do("import signal; got = []; [signal.signal(n, lambda n, _: got.append(n)) for n in (signal.SIGUSR1, signal.SIGTSTP)]")
        faults.set("n1", "after_freeze", "hang")
        move = pool.submit(lab.run, "n1", ["migrate", str(s.pid), "n2"], check=True)
        faults.wait("n1", "after_freeze")
        lab.run("n1", f"kill -USR1 {s.pid}; kill -TSTP {s.pid}", check=True)
        faults.clear("n1", "after_freeze")
        move.result()
        assert s.ask("sorted(got)") == [signal.SIGUSR1, signal.SIGTSTP]


@pytest.mark.thorough
def test_a_blocked_sigcont_stays_pending(lab):
    with servant(lab) as s:
        s.do("import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCONT]); os.kill(os.getpid(), signal.SIGCONT)")
        for node in ("n2", "n3", "home"):
            s.move(node)
            assert s.ask("[*map(int, signal.sigpending())]") == [signal.SIGCONT]


@pytest.mark.thorough
def test_signals_for_the_originals_of_a_split_stop_and_continue_the_copies(lab, faults):
    with parent(lab) as s, ThreadPoolExecutor() as pool:
        root = child(lab, s, "ps = [subprocess.Popen(['sleep', '6020'], process_group=0) for _ in range(2)]")
        pids = [root, *s.ask(f"ask({root}, '[p.pid for p in ps]')")]
        originals = [pid_on(lab, "n2", pid) for pid in pids]
        for original, pid in zip(originals[:2], pids, strict=False):
            wait_until_listed(lab, pid)
            lab.signal("n2", original, signal.SIGSTOP)
            lab.wait_for(lambda pid=pid: state_on(lab, "n1", pid) == "T", "its deputy is stopped")
        faults.set("n2", "after_dump", "hang")
        move = pool.submit(migrate, lab, root, "n3")
        faults.wait("n2", "after_dump")
        for original, sig in zip(originals, (signal.SIGCONT, signal.SIGCONT, signal.SIGSTOP), strict=True):
            lab.signal("n2", original, sig)
        faults.clear("n2", "after_dump")
        move.result()
        copies = [pid_on(lab, "n3", pid) for pid in pids]
        lab.wait_for(lambda: [state_on(lab, "n3", copy) for copy in copies] == ["S", "S", "T"], "the copies have got the signals")
        lab.wait_for(lambda: [state_on(lab, "n1", pid) for pid in pids] == ["S", "S", "T"], "their deputies follow")
        s.do(f"tell({root}, '[[(p.kill(), p.wait()) for p in ps], os._exit(42)]')")
        assert s.ask(f"wait({root})") == "status 42" and s.end() == 0


@pytest.mark.thorough
def test_a_stored_guest_keeps_a_signal_for_its_original(own_lab):
    lab = own_lab("--set", "auto=none", nodes=2)
    configure(lab, "n1", mem_total="1000000")
    with servant(lab) as s, ThreadPoolExecutor() as pool:
        s.move("n2")
        for count, (sig, state) in enumerate(((signal.SIGSTOP, "T"), (signal.SIGCONT, "S"))):
            (faults := Faults(lab)).set("n2", "after_dump", "hang")
            expelled = pool.submit(expel_from_n2, lab, s.pid)
            faults.wait("n2", "after_dump")
            lab.signal("n2", pid_on(lab, "n2", s.pid), sig)
            faults.clear("n2", "after_dump")
            assert expelled.result() == "stored"
            lab.run("n2", "mosctl noblock", check=True)
            lab.wait_for(lambda count=count: lab.events("n1", kind="move", outcome="arrived", was="stored")[count:], "it is back")
            both = ("n1", s.pid), ("n2", pid_on(lab, "n2", s.pid))
            lab.wait_for(lambda both=both, state=state: all(state_on(lab, *p) == state for p in both), f"it has got {sig.name}")
        assert s.ask("1") == 1 and s.end() == 0


@pytest.mark.thorough
def test_a_guest_stops_before_it_has_its_deputy(lab, faults):
    with servant(lab) as s, ThreadPoolExecutor() as pool:
        faults.set("n1", "after_commit", "hang")
        move = pool.submit(migrate, lab, s.pid, "n2", mode="full")
        faults.wait("n1", "after_commit")
        with stalled(lab, "n1", int(lab.run("n1", "pgrep -nx mig-convert").stdout)):
            faults.clear("n1", "after_commit")
            lab.signal("n2", pid_on(lab, "n2", s.pid), signal.SIGSTOP)
            lab.wait_for(lambda: row(lab, "n2", s.pid)["state"] == "stopped", "its keeper has reported the stop")
        move.result()
        lab.wait_for(lambda: state_on(lab, "n1", s.pid) == "T", "its deputy follows")
        lab.signal("n1", s.pid, signal.SIGCONT)
        assert s.ask("1") == 1 and s.end() == 0
