"""A stop signal that closely follows a SIGCONT stops both a process and the deputy that its parent sees."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, Servant, migrate, servant
from tests.support.lab.split import child, parent, pid_on, state_on
from tests.support.lab.stalls import row, stalled

pytestmark = [pytest.mark.thorough, pytest.mark.parametrize("kind", ["guest", "part"])]


@contextmanager
def moved_child(lab: Any, kind: str) -> Iterator[tuple[Servant, int, tuple[str, int], tuple[str, int]]]:
    """Yield a parent, the PID of its child on n3, and node and local PID of that child and of the deputy beside the parent."""
    with parent(lab) if kind == "part" else servant(lab) as s:
        if kind == "part":
            node, pid = "n2", child(lab, s, "os.setpgid(0, 0)")
        else:
            s.do((GUESTS / "splittable.py").read_text())
            node, pid = "n1", s.ask("ask(start('os.setpgid(0, 0)'), 'os.getpid()')")
        migrate(lab, pid, "n3")
        yield s, pid, ("n3", pid_on(lab, "n3", pid)), (node, pid_on(lab, node, pid))
        s.do(f"os.kill({pid}, signal.SIGCONT); tell({pid}, 'os._exit(42)')")
        assert s.ask(f"wait({pid})") == "status 42" and s.end() == 0


def test_the_late_report_of_an_earlier_stop_does_not_cancel_it(lab: Any, kind: str) -> None:
    with moved_child(lab, kind) as (s, pid, real, deputy):
        with ExitStack() as later:
            with stalled(lab, "n3", row(lab, "n3", pid)["helper"]):
                lab.signal(*real, signal.SIGSTOP)
                lab.wait_for(lambda: state_on(lab, *real) == "T", "it is stopped")
                s.do(f"os.kill({pid}, signal.SIGCONT)")
                lab.wait_for(lambda: state_on(lab, *deputy) == "S", "its deputy has reported the SIGCONT")
                later.enter_context(stalled(lab, *deputy))
                s.do(f"os.kill({pid}, signal.SIGTSTP)")
            lab.wait_for(lambda: state_on(lab, *real) == "S", "it runs")
            lab.wait_for(lambda: row(lab, "n1", pid)["state"] == "running", "home knows that it runs")
        lab.wait_for(lambda: state_on(lab, *real) == state_on(lab, *deputy) == "T", "both are stopped")


def test_it_discards_the_sigcont_that_has_ended_a_sigstop(lab: Any, kind: str) -> None:
    with moved_child(lab, kind) as (s, pid, real, deputy):
        s.do(f"os.kill({pid}, signal.SIGSTOP)")
        lab.wait_for(lambda: row(lab, "n1", pid)["state"] == "stopped", "it is stopped")
        with stalled(lab, *deputy):
            s.do(f"os.kill({pid}, signal.SIGCONT); os.kill({pid}, signal.SIGTSTP)")
        assert s.ask(f"wait({pid}, os.WUNTRACED)") == "stopped by SIGTSTP" and state_on(lab, *real) == "T"
