"""Jobs of mosrun: placed before their first instruction, balanced while they run, and like any other program for whoever started them."""

from __future__ import annotations

import json
import re
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from tests.support.lab.helpers import servant, where

MOSRUN = str(Path(sys.prefix) / "bin" / "mosrun")

LOOP = "while True: pass"


def moves(lab: Any, after: float) -> list[dict[str, Any]]:
    """The moves that n1 knows of since this wall time."""
    return list(lab.events("n1", kind="move", after=after))


def test_a_job_for_a_node_runs_there_and_its_pipes_and_status_are_home_s(lab: Any) -> None:
    began = time.time()
    squares = "while read x; do echo $((x * x)); done; sleep 1; exit 37"
    done = lab.run("n1", f"seq 5 | mosrun -N n2 sh -c '{squares}' | cat; echo ${{PIPESTATUS[*]}}", 1000)
    assert done.stdout.split() == ["1", "4", "9", "16", "25", "0", "37", "0"], done.stderr
    (move,) = lab.wait_for(lambda: moves(lab, began), what="the event of the move")
    assert (move["from"], move["to"], move["outcome"]) == ("n1", "n2", "arrived")


def test_every_spelling_of_a_placement_means_the_same(lab: Any) -> None:
    """The compiled mosrun parses -N and -j itself, and leaves whatever it cannot encode or place to the one in Python."""
    many = ",".join(["n1"] * 16)
    here = ["-N n1", "-Nn1", "-qLN n1", "-N n1 -S --", "-j n1", "-Sjn1,n1", "-j ,n1,", f"-j {many}", "-N n2 -N n1"]
    refused = ["-N ''", "-j ,", "-b -N n1", "-N n1 -h", "-N n1 -j n1", "-N nowhere", "-j n1,nowhere", f"-N {'n' * 40}"]
    done = lab.run("n1", "; ".join(f"mosrun {options} sh -c 'exit 37'; echo $?" for options in (*here, *refused)), 1000)
    assert done.stdout.split() == ["37"] * len(here) + ["2"] * len(refused), done.stderr
    began = time.time()
    lab.run("n1", "mosrun -qj n2,n2 true", 1000, check=True)
    assert lab.wait_for(lambda: moves(lab, began), what="the event of the move")[0]["to"] == "n2"


@pytest.mark.thorough
def test_programs_are_told_to_do_without_what_cannot_move(lab: Any) -> None:
    """As the compiled mosrun says it, and the one in Python, which sees to all but the plainest options."""
    told = "; ".join(f"{mosrun} printenv UV_USE_IO_URING || echo none" for mosrun in (
        "mosrun", "mosrun -A 5", "UV_USE_IO_URING=1 mosrun", "UV_USE_IO_URING=1 mosrun -A 5", "mosrun -h", "mosrun -h -A 5"))  # fmt: skip
    assert lab.run("n1", told, 1000).stdout.split() == ["0", "0", "1", "1", "none", "none"]


def test_the_best_node_for_a_job_is_not_the_busy_one(lab: Any) -> None:
    for _ in range(3):
        lab.spawn("n1", ["mosrun", "-h", "-L", "python3", "-c", LOOP])

    def loaded() -> bool:
        nodes = json.loads(lab.run("n1", "mosctl status --json", check=True).stdout)
        return any(n["name"] == "n1" and n["load"] > 1.5 for n in nodes)

    lab.wait_for(loaded, what="n1 is loaded")
    job = lab.spawn("n1", ["mosrun", "-b", "python3", "-c", LOOP])
    lab.wait_for(lambda: where(lab, job) in ("n2", "n3"), what="the job is placed")


@pytest.mark.thorough
def test_one_that_was_moved_before_its_mosrun_asked_is_a_job_all_the_same(lab: Any) -> None:
    """`mosrun CMD & migrate $! n2`: mosrun would end with an error, and CMD never start."""
    pid = lab.spawn("n1", ["python3", "-c", LOOP])
    lab.run("n1", f"migrate {pid} n2", check=True)

    def ask(flags: str) -> Any:
        code = f"from omtools.client import Client; print(Client().call('job', pid={pid}, flags={{{flags}}})['hold'])"
        return lab.run("n1", [sys.executable, "-c", code])

    refused = ask("'nodes': ['n3']")
    assert refused.returncode and "was moved by another order before it had asked for its nodes" in refused.stderr
    assert ask("'best': True, 'locked': True").stdout.strip() == "False"
    rows = json.loads(lab.run("n1", "mosps --json", check=True).stdout)
    assert [r["locked"] for r in rows if r["pid"] == pid] == [True]


@pytest.mark.thorough
def test_in_a_job_that_was_moved(lab: Any) -> None:
    """A script may call it wherever it runs; what cannot be split off stays part of the job, here because of its input."""
    with servant(lab, 1000) as s:
        for to in ("n2", "home"):
            s.move(to)

            def run(*words: str) -> tuple[int, str, str]:
                said = s.ask(f"(lambda r: (r.returncode, r.stdout, r.stderr))(subprocess.run({words!r}, capture_output=True, text=True))")
                return tuple(said)

            assert run(MOSRUN, "-S", "echo", "it") == (0, "it\n", "")
            assert run(MOSRUN, "-qb", "echo", "it") == (0, "it\n", "")
            for option, told in (("-h", "echo stays with the job" if to == "n2" else ""), ("-L", "only its placement counts")):
                status, out, said = run(MOSRUN, option, "echo", "it")
                assert (status, out) == (0, "it\n") and told in said, said
            for option in ("-Nn3", "-jn3"):
                status, out, said = run(MOSRUN, option, "echo", "it")
                assert (status, out) == (2, "") and "echo was not started" in said, said
        s.move("n3")
        status, out, said = run(MOSRUN.replace("mosrun", "migrate"), "1", "n2")
        assert status == 2 and "process 1 is init" in said, f"home's omdiscd answers, as it does at home: {said}"


@pytest.mark.thorough
def test_the_balancer_spreads_jobs_and_leaves_others_alone(lab: Any) -> None:
    mine = [lab.spawn("n1", ["mosrun", "python3", "-c", LOOP]) for _ in range(3)]
    others = lab.spawn("n1", ["python3", "-c", LOOP])
    lab.wait_for(lambda: len({where(lab, p) for p in mine} - {"n1"}) == 2, what="a job on n2 and one on n3")
    assert where(lab, others) in ("", "n1"), "auto = mosrun: what mosrun did not start stays"


@pytest.mark.thorough
def test_the_balancer_moves_a_job_with_checkpoints_as_a_whole(lab: Any) -> None:
    """It cannot be split, and always has new children."""
    for _ in range(2):
        lab.spawn("n2", ["mosrun", "-h", "-L", "python3", "-c", LOOP])
    began, steps = time.time(), "yes | xargs -P2 -I. timeout --foreground 4 sh -c 'while :; do :; done'"
    job = lab.spawn("n1", ["mosrun", "-A", "1h", "-N", "n2", "sh", "-c", steps])
    lab.wait_for(lambda: any(m["from"] == "n2" and m["pid"] == job for m in moves(lab, began)), what="the job leaves the busy node")
    assert {m["pid"] for m in moves(lab, began)} == {job}


@pytest.mark.thorough
def test_balance_moves_to_where_it_runs_best_and_a_lock_holds(lab: Any) -> None:
    jobs = [lab.spawn("n1", ["python3", "-c", LOOP]) for _ in range(2)]

    def best() -> str:
        r = lab.run("n1", f"migrate --json {jobs[0]} balance")
        return str(json.loads(r.stdout)["to"]) if r.returncode == 0 else ""

    lab.wait_for(lambda: best() in ("n2", "n3"), what="another node is better")
    assert where(lab, jobs[0]) in ("n2", "n3")
    lab.run("n1", f"mosctl lock {jobs[0]}", check=True)
    rows = json.loads(lab.run("n1", "mosps --json", check=True).stdout)
    assert [r["locked"] for r in rows if r["pid"] == jobs[0]] == [True]


@pytest.mark.long
def test_steps_move_before_they_are_old_enough_for_their_age_to_tell(own_lab: Any) -> None:
    """A step that reaches ``min_age_s`` has about 0.2 s of CPU time left."""
    lab = own_lab("--cpus", "0.5", "--set", "min_age_s=6", "--set", "move_cpu_s=0.1", nodes=2)
    # A move resets the CPU clock, and must not make the step longer.
    step = "from time import process_time as t\ns = t()\nwhile s < 0.8: a = t(); sum(range(99999)); s += max(0, t() - a)"
    # With the same first argument, the steps after the first move would be placed at their exec, and no young one would have to move.
    lab.spawn("n1", ["mosrun", "sh", "-c", f"seq 999 | xargs -P5 -I@ python3 -Xstep=@ -S -c '{step}'"], 1000)

    def young() -> list[dict[str, Any]]:
        return [e for e in lab.events("n1", kind="move", outcome="arrived") if re.search(r"with 0\.[5-9] s of CPU left", e["reason"])]

    assert lab.wait_for(young, "a young step has moved")[0]["comm"] == "python3"
