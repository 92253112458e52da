"""A warning at a job's exit follows its output, and appears on its parent's standard error if its own cannot take it."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough

CAUSE, WARNING = ": < /proc/locks", "has listed the file locks"


def start(script: str) -> str:
    return f"p = subprocess.Popen({['mosrun', '-q', '-N', 'n2', 'sh', '-c', script]}, stdin=-1, stdout=-3, stderr=-1)"


def test_after_it_was_closed(lab: Any) -> None:
    with servant(lab) as s:
        s.do(start(f"echo /proc/* > /dev/null; exec 2>&-; read line; {CAUSE}"))
        early = s.ask("p.stderr.read().decode()")
        assert s.ask("p.stdin.close(), p.wait()") == (None, 0) and s.end() == 0
        assert (late := s.last_words()).count(WARNING) == 1 and (early + late).count("has searched the processes") == 1


def test_while_it_is_full(lab: Any) -> None:
    with servant(lab) as s:
        s.do(start(f"{CAUSE}; head -c 65536 /dev/zero >&2"))
        assert s.ask("p.wait()") == 0 and s.end() == 0 and s.last_words().count(WARNING) == 1


def test_about_a_process_that_outlives_the_root(lab: Any) -> None:
    with servant(lab) as s:
        s.do(start(f"exec 3<&0; {{ read line <&3; {CAUSE}; }} &"))
        assert s.ask("p.wait(), p.stdin.close()") == (0, None)
        lab.wait_for(lambda: any(WARNING in e.get("reason", "") for e in lab.events("n1", kind="end")), "its last process has exited")
        assert s.end() == 0 and s.last_words().count(WARNING) == 1


@pytest.mark.parametrize(
    ("line", "after"),
    [("{job} >out 2>&1 & wait", []), ("{job} >out 2>out & wait", []), ("{{ {job}; echo end; }} >out 2>&1", ["end"])],
    ids=["its own file", "opened twice", "shared with the shell"],
)
def test_it_overwrites_nothing_in_a_file(lab: Any, line: str, after: list[str]) -> None:
    job = f"mosrun -q -N n2 sh -c 'seq 100; {CAUSE}'"
    lines = lab.run("n1", f"cd $(mktemp -d); {line.format(job=job)}; cat out; rm -r $PWD", 1000, check=True).stdout.splitlines()
    assert lines[:100] == [str(n + 1) for n in range(100)] and WARNING in lines[100] and lines[101:] == after


@pytest.mark.parametrize(
    ("options", "line"),
    [
        ("-N n2", "{job} >out 2>&1 & wait"), ("-N n2", "{job} >out 2>out & wait"), ("-N n2", "{{ {job}; :; }} >out 2>&1"),
        ("-N n2", "{job} >>out 2>&1 & wait"), ("-N n2 -A 60", "{job} >out 2>&1 & wait"),
    ],
    ids=["its own file", "opened twice", "shared with the shell", "appended", "with checkpoints"],
)  # fmt: skip
def test_a_process_that_outlives_the_root_writes_after_it(lab: Any, options: str, line: str) -> None:
    job = f"mosrun -q {options} sh -c 'seq 100; {CAUSE}; {{ until [ -e go ]; do sleep 0.1; done; seq 101 300; : >done; }} &'"
    script = f"cd $(mktemp -d); {line.format(job=job)}; : >go; until [ -e done ]; do sleep 0.1; done; cat out; rm -r $PWD"
    lines = lab.run("n1", script, 1000, check=True).stdout.splitlines()
    assert WARNING in lines.pop(100) and lines == [str(n + 1) for n in range(300)]
