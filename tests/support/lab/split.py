"""A guest on n2 whose children can be split off."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.lab.helpers import GUESTS, Servant, servant


@contextmanager
def parent(lab: Any, at_home: str = "") -> Iterator[Servant]:
    """Yield a servant on n2 that has the functions of ``tests/guests/splittable.py``, and has executed ``at_home`` before it left."""
    with servant(lab) as s:
        s.do((GUESTS / "splittable.py").read_text() + at_home)
        s.move("n2")
        yield s


def child(lab: Any, s: Servant, before: str = "") -> int:
    """Start a child of the servant, and return its PID once it has a deputy."""
    pid: int = s.ask(f"start({before!r})")
    assert s.ask(f"ask({pid}, 'os.getpid()')") == pid
    wait_until_listed(lab, pid)
    return pid


def wait_until_listed(lab: Any, pid: int) -> None:
    """Wait until home lists ``pid`` as a child of a guest."""
    lab.wait_for(lambda: any(pid == p for r in lab.ask("n1", "guests", all=True)["guests"] for p, _ in r["children"]), "it has a deputy")


def pid_on(lab: Any, node: str, pid: int) -> int:
    """Return a node's PID for the process with that PID at home (n1), or for the only one that has it in a cell."""
    if node == "n1":
        return pid
    lines = map(str.split, lab.run(node, "grep -sh NSpid /proc/[0-9]*/status").stdout.splitlines())
    (found,) = (int(words[1]) for words in lines if words[2:] == [str(pid)])
    return found


def state_on(lab: Any, node: str, pid: int) -> str:
    """Return the state letter of a node's process."""
    return str(lab.path(node, f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0])
