"""The OOM killer takes a guest's helpers last, and no process of a user inherits that protection."""

from __future__ import annotations

from typing import Any

from mig.kernel import oom
from tests.support.lab.helpers import servant

HELPERS = {"n1": {"mig-agent", "mig-fileserver"}, "n2": {"mig-keeper", "mig-cell"}}
PROTECT = f"exec 2> /dev/null; echo {oom.HELPER} > /proc/self/oom_score_adj"


def test_only_helpers_are_protected(lab: Any) -> None:
    expected = lab.run("n1", f"{PROTECT}; cat /proc/self/oom_score_adj").stdout.strip()  # most containers do not permit the change
    with servant(lab) as s:
        own = s.ask("open('/proc/self/oom_score_adj').read()")
        s.move("n2")
        for node, names in HELPERS.items():
            rows = [row.split() for row in lab.run(node, "ps -e -o oomadj=,comm=", check=True).stdout.splitlines()]
            assert {(adj, name) for adj, name, *_ in rows if name in names} == {(expected, name) for name in names}
        assert s.ask("open('/proc/self/oom_score_adj').read()") == own
        assert s.ask(f"os.system({PROTECT!r})") != 0
