"""A pool of different machines.  All nodes of the lab have one CPU; an omdiscd can be told that its own lacks something."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mig.cpu.features import LACKS, here
from mig.errors import MigError
from tests.support.lab.helpers import Servant, migrate, servant, where
from tests.support.waiting import PATIENCE

MOSRUN = str(Path(sys.prefix) / "bin" / "mosrun")


HANDLER = """
import ctypes, os, time
c = ctypes.CDLL(None)
@ctypes.CFUNCTYPE(None, ctypes.c_int)
def handler(signal):
    open("/tmp/in", "w").close()
    while not os.path.exists("/tmp/out"): time.sleep(0.02)
c.signal(10, handler)
c["raise"](10)
while True: time.sleep(0.02)
"""


@pytest.fixture
def mixed(lab: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """``mixed(node)``: the lab, where this node has neither sse4_2 nor popcnt, or what else is named, until the end of the test."""
    cpu = here()
    assert cpu is not None
    lesser = []

    def has(node: str, can: str) -> None:
        def known(by: str) -> bool:
            return [can] == [n["can"] for n in lab.ask(by, "status")["nodes"] if n["name"] == node]

        for n in {"n1", "n2", "n3"} - {node}:
            lab.wait_for(lambda n=n: known(n), what=f"{n} knows what {node} has")

    def make(node: str, lacks: tuple[str, ...] = ("sse4_2", "popcnt")) -> Any:
        assert {*lacks} <= cpu.features
        lesser.append(node)
        with monkeypatch.context() as m:
            m.setenv(LACKS, ",".join(lacks))
            lab.restart_daemon(node)
        has(node, cpu.without(lacks).text)
        return lab

    yield make
    for node in lesser:
        lab.restart_daemon(node)
        has(node, cpu.text)
    for n in ("n1", "n2", "n3"):
        lab.ask(n, "noblock")


def refused(lab: Any, pid: int, to: str) -> str:
    """It is told in one line why it cannot go there, and goes on where it is."""
    before = where(lab, pid)
    r = lab.run("n1", ["migrate", str(pid), to])
    assert r.returncode == 3, r.stdout + r.stderr
    assert where(lab, pid) == before
    return str(r.stderr)


@pytest.mark.thorough
def test_a_program_does_not_go_where_its_instructions_are_missing(mixed: Any) -> None:
    lab = mixed("n3")
    with servant(lab) as s:
        why = refused(lab, s.pid, "n3")
        assert f"n3's CPU lacks popcnt and sse4_2, which python3 ({s.pid}) may use since it was started on n1; n2 would do" in why
        assert s.ask("6 * 7") == 42
        dry = lab.run("n1", ["migrate", "--dry-run", str(s.pid), "n3"])
        assert dry.stdout.count("n3's CPU lacks") + dry.stderr.count("n3's CPU lacks") == 1, dry.stdout + dry.stderr
        migrate(lab, s.pid, "n2")
        assert "n3's CPU lacks popcnt and sse4_2" in refused(lab, s.pid, "n3")
        assert s.ask("6 * 7") == 42
        migrate(lab, s.pid, "home")
        why = json.loads(lab.run("n1", ["mosctl", "why", "--json", str(s.pid)], check=True).stdout)
        assert {r["node"]: r["short"] for r in why["nodes"]}["n3"] == "other CPU"


@pytest.mark.thorough
def test_a_job_for_anywhere_goes_everywhere(mixed: Any) -> None:
    lab = mixed("n3")
    loop = "import time\nwhile True: time.sleep(0.1)"
    job = lab.spawn("n1", [MOSRUN, "--anywhere", "python3", "-S", "-c", loop])
    lab.wait_for(lambda: b"MOSRUN_CPU=" in lab.path("n1", f"/proc/{job}/environ").read_bytes(), what="the command has begun")
    assert "-SSE4_2" in lab.run("n1", f"tr '\\0' '\\n' </proc/{job}/environ | grep GLIBC_TUNABLES=", check=True).stdout
    for to in ("n3", "n2", "n3", "home"):
        migrate(lab, job, to)


@pytest.mark.long
def test_one_that_begins_on_a_lesser_node_can_go_on_anywhere(mixed: Any) -> None:
    lab = mixed("n3")
    job = lab.spawn("n1", [MOSRUN, "-N", "n3", "python3", "-S", "-c", "import time\nwhile True: time.sleep(0.1)"])
    lab.wait_for(lambda: where(lab, job) == "n3", what="it has begun there")
    migrate(lab, job, "n2")
    migrate(lab, job, "n3")
    migrate(lab, job, "home")


@pytest.mark.long
def test_the_balancer_sends_only_jobs_for_anywhere_to_the_lesser_node(mixed: Any) -> None:
    lab, began = mixed("n3"), time.time()
    loop = ["python3", "-S", "-c", "while True: pass"]
    ordinary = [lab.spawn("n1", [MOSRUN, *loop]) for _ in range(4)]
    lab.let_move(True)
    lab.wait_for(lambda: "n2" in [where(lab, p) for p in ordinary], "one has gone to n2")
    anywhere = [lab.spawn("n1", [MOSRUN, "--anywhere", *loop]) for _ in range(4)]
    lab.wait_for(lambda: "n3" in [where(lab, p) for p in anywhere], "one has gone to n3")
    events = map(json.loads, lab.run("n1", "mosctl events --json", check=True).stdout.splitlines())
    moves = [e for e in events if e["t"] >= began]  # the lab has those of earlier tests
    assert {e["pid"] for e in moves if e["kind"] == "move" and e["to"] == "n3"} <= {*anywhere}
    assert not [e for e in moves if e["kind"] == "refuse"]


@pytest.mark.thorough
def test_a_signal_handler_ends_before_its_registers_would_be_elsewhere(mixed: Any) -> None:
    lab = mixed("n3", ("avx",))
    job = lab.spawn("n1", [MOSRUN, "--anywhere", "python3", "-S", "-c", HANDLER])
    lab.wait_for(lambda: lab.path("n1", "/tmp/in").exists(), what="it is in its handler")
    r = lab.run("n1", ["migrate", str(job), "n3"])
    assert r.returncode == 4 and f"process {job} has been in a signal handler, and n3's CPU" in r.stderr, r.stderr
    migrate(lab, job, "n2")  # where the registers are as on n1
    lab.path("n1", "/tmp/out").touch()
    lab.wait_for(lambda: lab.run("n1", ["migrate", str(job), "n3"]).returncode == 0, what="it goes on to n3")
    migrate(lab, job, "home")


@pytest.mark.long
def test_what_is_started_on_a_better_node_keeps_a_guest_there_until_it_has_ended(mixed: Any) -> None:
    lab = mixed("n1")
    with servant(lab) as s:
        migrate(lab, s.pid, "n2")
        migrate(lab, s.pid, "home")
        migrate(lab, s.pid, "n2")
        child = started(s)
        assert "n1's CPU lacks popcnt and sse4_2, which python3" in (why := refused(lab, s.pid, "home"))
        assert "since it has run on another node; n3 would do" in why
        migrate(lab, s.pid, "n3")
        assert "n1's CPU lacks" in refused(lab, s.pid, "home")
        s.do(f"os.kill({child}, 9); os.waitpid({child}, 0)")  # on the node after the one where it began
        lab.wait_for(lambda: lab.run("n1", ["migrate", str(s.pid), "home"]).returncode == 0, what="it can come home")
        assert s.ask("6 * 7") == 42


@pytest.mark.thorough
def test_one_that_only_better_nodes_can_run_is_stored_at_home_until_one_is_free(mixed: Any) -> None:
    lab = mixed("n1")
    with servant(lab) as s:
        migrate(lab, s.pid, "n2")
        started(s)
        lab.run("n3", "mosctl block", check=True)
        told = lab.run("n2", "mosctl expel", check=True).stderr
        assert "is stored on n1" in told, told
        s.begin("6 * 7")
        lab.run("n3", "mosctl noblock", check=True)
        assert s.answer() == 42
        lab.wait_for(lambda: where(lab, s.pid) == "n3", what="it is on the other node that will do")


def said(lab: Any, pid: int) -> str:
    """Why it did not move to n2; "" when it did."""
    try:
        lab.ask("n1", "migrate", wait=PATIENCE, pid=pid, to="n2")
    except MigError as e:
        return "\n".join(e.lines())
    return ""


@pytest.mark.long
def test_a_node_without_a_criu_that_works_is_refused_until_it_has_one(own_lab: Any) -> None:
    lab = own_lab(nodes=2)
    criu = Path(sys.prefix) / "libexec" / "mig" / "criu" / "criu"
    with servant(lab) as s:
        lab.run("n2", f"mv {criu} {criu}.away", check=True)
        lab.restart_daemon("n2")
        lab.wait_for(lambda: "n2 cannot restore processes: its CRIU is missing" in said(lab, s.pid), "n1 knows")
        lab.run("n1", f"mv {criu} {criu}.away", check=True)
        lab.restart_daemon("n1")
        lab.wait_for(lambda: "n1 cannot save processes: its CRIU is missing" in said(lab, s.pid), "n1 says so")
        for node in ("n1", "n2"):
            lab.run(node, f"mv {criu}.away {criu}", check=True)
        lab.restart_daemon("n1")
        lab.wait_for(lambda: not said(lab, s.pid), "it can go there")
        assert s.ask("6 * 7") == 42


def started(s: Servant) -> int:
    """A program that it starts where it is."""
    s.do("import os")
    return int(s.ask("os.posix_spawn('/bin/sleep', ['sleep', '1000'], {})"))


COMPILE = "gcc {} -O2 -S -o /dev/null -x c - <<< '#include <immintrin.h>'"


@pytest.mark.thorough
def test_native_compiles_are_placed_only_on_the_same_cpu(mixed: Any) -> None:
    lab = mixed("n3")

    def hosts(option: str) -> set[str]:
        began = time.time()
        r = lab.run("n1", ["bash", "-c", f"for i in 1 2 3 4 5 6; do mosrun -b {COMPILE.format(option)} & done; wait"], 1000)
        assert (r.returncode, r.stderr) == (0, "")
        return {e["to"] for e in lab.events("n1", after=began, kind="move", outcome="arrived")}

    assert hosts("-march=native") <= {"n2"}
    assert "n3" in hosts("-march=x86-64")


@pytest.mark.thorough
@pytest.mark.parametrize(
    "command", [COMPILE, f'bash -c "true; {COMPILE}; true"', COMPILE.replace("{}", "@$(f=$(mktemp); echo {} >$f; echo $f)")],
    ids=["root", "child", "response file"],
)  # fmt: skip
def test_a_native_compile_on_another_cpu_gets_a_warning(mixed: Any, command: str) -> None:
    lab = mixed("n3")
    for node, option, warnings in ("n3", "-march=native", 1), ("n3", "-march=x86-64", 0), ("n2", "-march=native", 0):
        r = lab.run("n1", ["bash", "-c", f"mosrun -N {node} {command.format(option)}"], 1000)
        assert (r.returncode, r.stderr.count("it has compiled with -march=native on n3, whose CPU differs")) == (0, warnings), r.stderr


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("script", "is_probing"),
    [
        ("gcc -o conftest main.c; ./conftest", True),
        ("grep -q avx2 /proc/cpuinfo; gcc main.c", True),
        ("grep -q avx2 /proc/cpuinfo; true", False),
        ("gcc main.c && ./a.out", False),
    ],
    ids=["test program", "cpuinfo", "no build", "no probe"],
)
def test_a_build_that_probes_another_cpu_gets_a_warning(mixed: Any, script: str, is_probing: bool) -> None:
    lab = mixed("n3")
    job = 'cd $(mktemp -d); echo "int main() {}" >main.c; mosrun -N $0 sh -ec "$1" && rm -r $PWD'
    for node, warnings in ("n3", is_probing), ("n2", 0):
        r = lab.run("n1", ["bash", "-c", job, node, script], 1000, check=True)
        assert r.stderr.count(f"it has compiled on {node}, whose CPU differs from its home's, and may have probed") == warnings, r.stderr


@pytest.mark.long
def test_the_balancer_keeps_native_compiles_on_the_same_cpu(own_lab: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    lab = own_lab("--set", "auto=mosrun")
    monkeypatch.setenv(LACKS, "sse4_2,popcnt")
    for node in "n1", "n2":  # so n3 has all that their programs use
        lab.restart_daemon(node)
    lab.wait_for(lambda: len({n["can"] for n in lab.ask("n1", "status")["nodes"] if n["name"] != "n3"}) == 1, "n1 knows n2's CPU")
    jobs = [lab.spawn("n1", [MOSRUN, "sh", "-c", "while :; do :; done", "-march=native"], uid=1000) for _ in range(6)]
    lab.wait_for(lambda: sum(where(lab, pid) == "n2" for pid in jobs) >= 2, "two have moved to n2")
    assert not lab.events("n1", kind="move", to="n3")


@pytest.mark.thorough
def test_an_illegal_instruction_on_a_lesser_cpu_is_explained(mixed: Any) -> None:
    lab = mixed("n3")
    script = "cd $(mktemp -d); gcc -o trap -x c - <<< 'int main() { __builtin_trap(); }'; mosrun -N $0 sh -c './trap; true'; rm -r $PWD"
    for node, warnings in ("n3", 1), ("n2", 0):
        r = lab.run("n1", ["bash", "-c", script, node], 1000, check=True)
        assert r.stderr.count("an illegal instruction on n3, whose CPU lacks popcnt and sse4_2") == r.stderr.count("mosrun:") == warnings
