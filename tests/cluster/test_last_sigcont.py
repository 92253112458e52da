"""A process runs after the last SIGCONT for it or its deputy, although the deputy is still following an earlier stop."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from tests.support.lab.helpers import migrate
from tests.support.lab.split import child, parent, pid_on, state_on
from tests.support.lab.stalls import row, stalled

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("kind", ["child", "part"])
def test_it_does_not_merge_with_the_sigcont_that_mirrors_the_process(lab: Any, kind: str) -> None:
    with parent(lab) as s:
        pid = child(lab, s)
        if kind == "part":
            migrate(lab, pid, "n3")
        real, deputy = ((node, pid_on(lab, node, pid)) for node in (("n3", "n2") if kind == "part" else ("n2", "n1")))
        lab.signal(*real, signal.SIGSTOP)
        lab.wait_for(lambda: state_on(lab, *deputy) == "T", "its deputy is stopped")
        with stalled(lab, *deputy):
            lab.signal(*real, signal.SIGCONT)
            pending = f"Pnd:\t{1 << (signal.SIGCONT - 1):016x}"
            lab.wait_for(lambda: pending in lab.path(deputy[0], f"/proc/{deputy[1]}/status").read_text(), "its deputy is continued")
            lab.signal(*real, signal.SIGSTOP)
            s.do(f"os.kill({pid}, signal.SIGCONT)") if kind == "part" else lab.signal("n1", pid, signal.SIGCONT)
        assert s.ask(f"ask({pid}, '1')") == 1
        lab.wait_for(lambda: state_on(lab, *real) == state_on(lab, *deputy) == "S", "both run")
        s.do(f"tell({pid}, 'os._exit(42)')")
        assert s.ask(f"wait({pid})") == "status 42" and s.end() == 0


def test_one_on_the_host_ends_a_sigstop_from_home(lab: Any) -> None:
    with parent(lab) as s:
        real = pid_on(lab, "n2", s.pid)
        lab.signal("n1", s.pid, signal.SIGSTOP)
        lab.wait_for(lambda: row(lab, "n1", s.pid)["state"] == "stopped", "it is stopped")
        lab.signal("n2", real, signal.SIGCONT)
        lab.wait_for(lambda: state_on(lab, "n1", s.pid) == "S", "its deputy runs")
        assert s.ask("1") == 1 and s.end() == 0
