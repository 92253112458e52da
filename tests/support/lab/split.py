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
