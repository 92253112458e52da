"""Helpers have high priority only from the freeze until the memory has arrived."""

from __future__ import annotations

from typing import Any

import pytest

from tests.faults.conftest import Faults
from tests.support.lab.helpers import servant, where


def nice(lab: Any, node: str, what: str) -> set[int]:
    """Nice values of a node's helpers whose command line has ``what`` in it."""
    lines = lab.run(node, "ps -eo ni=,args=", check=True).stdout.splitlines()
    return {int(line.split()[0]) for line in lines if f"-m mig.{what}" in line}


@pytest.mark.thorough
def test_helpers_are_high_only_for_the_pause(lab: Any) -> None:
    faults = Faults(lab)
    with servant(lab) as s:
        own = s.ask("os.getpriority(os.PRIO_PROCESS, 0)")
        s.do("block = os.urandom(32 << 20)")  # so that it has a page source and a pager
        faults.set("n1", "before_freeze", "hang")
        migrate = lab.spawn("n1", ["migrate", str(s.pid), "n2"])
        faults.wait("n1", "before_freeze")
        helpers = [
            ("n1", "agent.main"),
            ("n1", "criu.dump_helper"),
            ("n1", "memory.source_main"),
            ("n2", "cell.keeper"),
            ("n2", "memory.pager_main"),
        ]
        before = {x: nice(lab, *x) for x in helpers}
        faults.set("n2", "at_barrier", "hang")
        faults.clear("n1", "before_freeze")
        faults.wait("n2", "at_barrier")
        during = nice(lab, "n1", "agent.main"), nice(lab, "n2", "cell.keeper")
        faults.clear("n2", "at_barrier")
        lab.wait_for(lambda: where(lab, s.pid) == "n2" and not lab.alive("n1", migrate), what="it has arrived")
        assert before == {x: {0} for x in helpers}
        assert during[0] == {-10} and -10 in during[1]
        lab.wait_for(lambda: are_ordinary(lab), what="the helpers are back at normal priority")
        assert s.ask("os.getpriority(os.PRIO_PROCESS, 0)") == own, "a guest keeps its own"
        lab.run("n1", ["migrate", str(s.pid), "--checkpoint"], check=True)
        lab.wait_for(lambda: are_ordinary(lab), what="the helpers are back at normal priority after a checkpoint")
        assert s.end() == 0


def are_ordinary(lab: Any) -> bool:
    """Whether the helpers that serve a guest of n1 on n2 all have nice 0."""
    ours = "ps -o ni= -C mig-agent,mig-fileserver,mig-keeper,mig-cell,mig-foster"
    return all(set(lab.run(node, ours, check=True).stdout.split()) == {"0"} for node in ("n1", "n2"))
