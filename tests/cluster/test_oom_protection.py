"""The OOM killer takes a guest's helpers last, and no process of a user inherits that protection."""

from __future__ import annotations

from typing import Any

from mig.kernel import oom
from tests.support.lab.helpers import servant

HELPERS = {"n1": {"mig-agent", "mig-fileserver"}, "n2": {"mig-keeper", "mig-cell", "mig-homefs-pump"}}
LOWER = "os.system('exec 2> /dev/null; echo -1 > /proc/self/oom_score_adj')"


def test_only_helpers_are_protected(lab: Any) -> None:
    may_protect = lab.run("n1", f"echo {oom.HELPER} > /proc/self/oom_score_adj").returncode == 0  # not in most containers
    with servant(lab) as s:
        s.move("n2")
        for node, names in HELPERS.items():
            rows = [row.split() for row in lab.run(node, "ps -e -o oomadj=,comm=", check=True).stdout.splitlines()]
            assert {(int(adj), name) for adj, name, *_ in rows if name in names} == {(oom.HELPER * may_protect, name) for name in names}
        assert s.ask(LOWER) != 0
        s.move("home")
        assert s.ask(LOWER) != 0
        for node in HELPERS:
            assert set(lab.run(node, "ps -u 1000 -o oomadj=").stdout.split()) <= {"0"}
