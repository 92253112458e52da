"""What `&`, disown, setsid and logging out leave behind: jobs whose starter, session or terminal has gone."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, PYTHON, USERS, Shell, file_text, migrate, wait_text
from tests.support.waiting import first

AT = "/var/tmp/left"
JOB = f"{PYTHON} {GUESTS}/left.py {AT}"
ROUTE = ("n2", "n3", "home")


def start(lab: Any, uid: int, line: str) -> tuple[Shell, int]:
    """A login that types the line, and the job's pid."""
    lab.run("n1", f"rm -rf {AT}; install -d -m 777 {AT}", check=True)
    sh = Shell(lab, uid)
    sh.type(line)
    return sh, int(wait_text(lab, f"{AT}/pid"))


def log_out(lab: Any, sh: Shell, pid: int) -> None:
    """The terminal is closed; returns when that is over."""
    sh.c.sendline("exit")
    sh.c.expect("exit")
    sh.c.close(force=True)
    lab.wait_for(lambda: "(deleted)" in lab.run("n1", f"readlink /proc/{pid}/fd/2").stdout, what="the end of the terminal")


def said(lab: Any, pid: int) -> list[str]:
    """Let it end; the lines of its log."""
    lab.run("n1", f"touch {AT}/go", check=True)
    wait_text(lab, f"{AT}/log", when=lambda t: t.endswith("end\n"))
    lab.wait_for(lambda: not lab.alive("n1", pid), what="the end of the job at home")
    return file_text(lab, f"{AT}/log").splitlines()


@pytest.mark.parametrize("uid", USERS)
@pytest.mark.parametrize("line", first(1, [f"({JOB} 1 2 &)", f"{JOB} 0 1 2 & disown -h", f"setsid {JOB} 0 1 2 &", f"sh -c '{JOB} 1 2 &'"]))
def test_a_job_left_behind_writes_to_the_terminal(lab: Any, uid: int, line: str) -> None:
    sh, pid = start(lab, uid, line)
    for to in ROUTE:
        migrate(lab, pid, to)
    lab.run("n1", f"touch {AT}/go", check=True)
    for _ in range(3 if " 0 " in line else 2):
        sh.c.expect_exact("still here\r\n")
    before, after, *descriptors, _ = said(lab, pid)
    assert after == before
    assert all(d.split(maxsplit=1)[1] == "11 nothing True" for d in descriptors), descriptors


@pytest.mark.parametrize("uid", USERS)
@pytest.mark.parametrize("moved", first(1, ["before", "after"]))
@pytest.mark.parametrize("line", first(1, [f"({JOB} 1 2 &)", f"{JOB} 0 1 2 3 3<>/dev/tty & disown -h", f"setsid {JOB} 0 2 >/dev/null &"]))
def test_a_job_whose_terminal_was_closed(lab: Any, uid: int, moved: str, line: str) -> None:
    """``moved``: whether it moves for the first time before that, or after it."""
    sh, pid = start(lab, uid, line)
    if moved == "before":
        migrate(lab, pid, "n2")
    log_out(lab, sh, pid)
    for to in ROUTE[moved == "before" :]:
        migrate(lab, pid, to)
    before, after, *descriptors, _ = said(lab, pid)
    assert after.split()[:4] == before.split()[:4]
    assert after.endswith("terminal 0 foreground False")
    assert all(d.split(maxsplit=1)[1] == "EIO b'' False" for d in descriptors), descriptors


EDITOR = f"""
import os, select, subprocess
epoll, (r, w) = select.epoll(), os.pipe()
epoll.register(r, select.EPOLLIN)
os.dup2(epoll.fileno(), 9)
subprocess.run("exec {JOB}", shell=True, pass_fds=[9])
"""


@pytest.mark.thorough
def test_a_job_with_its_editors_epoll_descriptor(lab: Any) -> None:
    """It has none of the files that this watches, so it moves without them, while the editor goes on."""
    lab.run("n1", f"rm -rf {AT}; install -d -m 777 {AT}", check=True)
    editor = lab.spawn("n1", ["python3", "-S", "-c", EDITOR], 1000)
    pid = int(wait_text(lab, f"{AT}/pid"))
    for to in ROUTE:
        migrate(lab, pid, to)
    assert len(said(lab, pid)) == 3
    lab.wait_for(lambda: not lab.alive("n1", editor), what="the end of the editor")
