"""Home sees a file closed when the guest closes it: not at a move, and not only at its exit."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, servant
from tests.support.lab.hot_folder import WATCHER


@pytest.mark.parametrize("route", [("n2",), ("n2", "n3", "home"), pytest.param(("n2", "home", "n3"), marks=pytest.mark.thorough)])
def test_a_watcher_takes_no_file_for_complete_at_a_move(lab: Any, route: tuple[str, ...]) -> None:
    with servant(lab) as watcher, servant(lab) as guest:
        watcher.do(WATCHER)
        directory = watcher.ask("directory")
        guest.do((GUESTS / "splittable.py").read_text())
        guest.do(f"os.chdir({directory!r}); child = start(); program = open('program', 'wb'); os.chmod('program', 0o755)")
        guest.ask("""ask(child, "os.open('log', os.O_WRONLY | os.O_CREAT | os.O_APPEND)")""")
        for to in route:
            guest.move(to)
            guest.do("program.write(b'#!/bin/sh\\n'); program.flush()")
            lab.wait_for(lambda: not any(row["arriving"] or row["state"] == "holding" for n in ("n1", "n2") for row in lab.guests(n)))
            assert watcher.ask("completed()") == set()
        guest.do("program.close()")
        assert lab.wait_for(lambda: watcher.ask("completed()"), "the close is reported") == {"program"}
        lab.wait_for(lambda: lab.run("n1", f"{directory}/program", 1000).returncode == 0, "the program is not busy")


def test_home_frees_the_files_that_a_guest_has_closed(lab: Any) -> None:
    def holders() -> str:
        return str(lab.run("n1", "find /proc/[0-9]*/fd -lname '*closed-by-guest*'").stdout)

    with servant(lab) as guest:
        guest.do("fds = [os.memfd_create('closed-by-guest'), os.open(name := '/var/tmp/closed-by-guest', os.O_RDWR | os.O_CREAT)]")
        assert holders()
        guest.move("n2")
        guest.do("os.unlink(name); [os.close(fd) for fd in fds]")
        lab.wait_for(lambda: not holders(), "nothing at home has them open")
