"""A job that tells what its private /tmp contains, for the programs that give it one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

JOB = """exec 3>>/tmp/kept; echo $$ >pid
until [ -e stop ]; do
    if [ -e ask ]; then rm ask; echo line >&3; { ls /tmp; cat /tmp/kept; } >new; mv new answer; fi
    sleep 0.05
done; echo done; exit 37"""


def check_route(lab: Any, directory: Path, run: Callable[[list[str]], object], route: Sequence[str]) -> None:
    """Move :data:`JOB`, which runs in ``directory``, along ``route``, check its /tmp on each node, and let it exit.

    It is also checkpointed on its first host. ``run`` runs a command at home as root, and fails if that does.
    """
    pid = int(lab.wait_for(lambda: (directory / "pid").exists() and (directory / "pid").read_text(), "the job's start"))
    for number, to in enumerate(("", *route), 1):
        if to:
            run(["migrate", str(pid), to])
        if number == 2:
            run(["migrate", "--checkpoint", str(pid)])
        (directory / "ask").touch()
        lab.wait_for((directory / "answer").exists, "the job's answer")
        assert (directory / "answer").read_text() == "kept\n" + "line\n" * number, to
        (directory / "answer").unlink()
    (directory / "stop").touch()
