"""Once the balancer has moved a step of a job, it places the next ones at their exec."""

from __future__ import annotations

import time

import pytest

from mig.economy.steps import MAX_AGE_S
from tests.support.lab.helpers import file_text

pytestmark = pytest.mark.thorough

USER = 1000
AT = "/var/tmp/steps"
STEP = """
import os, sys
from time import process_time
init, used = open("/proc/1/comm").read().strip(), 0
while used < 0.8 and sys.argv[1] != "where":  # a move resets the CPU clock
    before = process_time()
    sum(range(99999))
    used += max(0, process_time() - before)
os.write(1, f"{sys.argv[1]} {os.getpid()} {init == 'mig-cell'}\\n".encode())
sys.exit(37)
"""
RUN = "/usr/bin/python3 -S step.py"
WORKERS = f"""
for worker in a b c d e; do
    until [ -e stop ]; do ((++n)); {RUN} $worker$n & wait $!; echo $worker$n $! $? >> reaped; done &
done >> ran 2>> errors
wait; touch done
"""


def placed(lab):
    return [e for e in lab.events("n1", kind="move", outcome="arrived") if e["mode"] == "exec"]


def watches(lab):
    return lab.run("n1", "pgrep -x mig-exec-watch").stdout.split()


def rows(lab, name):
    return sorted(line.split() for line in file_text(lab, f"{AT}/{name}").splitlines())


@pytest.mark.long
def test_steps_start_on_hosts_and_each_runs_once(own_lab):
    lab = own_lab("--cpus", "0.5", "--set", "move_cpu_s=0.1", nodes=2)
    lab.run("n1", f"install -d -o {USER} {AT}", check=True)
    lab.path("n1", f"{AT}/step.py").write_text(STEP)
    job = lab.spawn("n1", ["mosrun", "env", "-C", AT, "bash", "-c", WORKERS], USER)
    lab.wait_for(lambda: lab.events("n1", kind="move", outcome="arrived"), "a step has moved")
    lab.wait_for(lambda: watches(lab), "its program is watched")
    first = lab.wait_for(lambda: placed(lab), "a step was placed")[0]
    assert (first["comm"], first["to"]) == ("python3", "n2") and f"a step of job {job}" in first["reason"]

    for prefix in ("", "mosrun -h", "mosrun -L", "mosrun -N n1"):
        assert lab.run("n1", f"{prefix} sh -c '{RUN} where; echo $?'", USER, cwd=AT).stdout.split()[2:] == ["False", "37"], prefix

    lab.run("n1", "mosctl stay", check=True)
    lab.wait_for(lambda: not watches(lab), "the watch has ended")
    lab.run("n1", "mosctl nostay", check=True)
    lab.run("n1", ["kill", "-9", *lab.wait_for(lambda: watches(lab), "the watch is back")])
    before = len(rows(lab, "reaped"))
    lab.wait_for(lambda: len(rows(lab, "reaped")) > before + 2, "the job goes on")
    lab.path("n1", f"{AT}/stop").touch()
    lab.wait_for(lab.path("n1", f"{AT}/done").exists, "the job has ended")

    ran = rows(lab, "ran")
    assert [[name, pid, "37"] for name, pid, _ in ran] == rows(lab, "reaped")
    assert {int(pid) for _, pid, was_away in ran if was_away == "True"} >= {e["pid"] for e in placed(lab)}
    assert rows(lab, "errors") == []


@pytest.mark.long
def test_the_first_steps_of_a_repeated_command_are_placed(own_lab):
    lab = own_lab("--cpus", "0.5", "--set", "move_cpu_s=0.1", nodes=2)
    lab.run("n1", f"install -d -o {USER} {AT}", check=True)
    lab.path("n1", f"{AT}/step.py").write_text(STEP)

    def build(steps):
        lab.path("n1", f"{AT}/names").write_text("".join(f"{n}\n" for n in range(steps)))
        return lab.run("n1", f"mosrun xargs -a names -n1 -P4 {RUN}", USER, cwd=AT, timeout=120).stdout.split()[2::3]

    assert "True" in build(16)
    time.sleep(MAX_AGE_S)
    lab.wait_for(lambda: not watches(lab), "the history has expired")
    before = len(placed(lab))
    assert build(4).count("True") == len(placed(lab)) - before > 0
