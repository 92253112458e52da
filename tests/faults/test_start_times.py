"""When its processes were started, a guest is told the same after a move that failed."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import Faults
from tests.support.lab.helpers import migrate, servant
from tests.support.waiting import first

STARTED = "[open(f'/proc/{p}/stat').read().rpartition(')')[2].split()[19] for p in ('self', child.pid)]"


@pytest.mark.thorough
def test_after_a_move_that_failed(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab, 1000) as s:
        s.do("global child; child = subprocess.Popen(['sleep', '1000'])")
        started = s.ask(STARTED)
        for source, to, next_to in (("n2", "n2", "n3"), ("n1", "home", "n3")):
            migrate(lab, s.pid, to)
            assert s.ask(STARTED) == started
            faults.set(source, "after_dump", "fail")
            assert lab.run("n1", ["migrate", str(s.pid), next_to]).returncode == 4
            assert faults.hit(source, "after_dump")
            faults.clear(source, "after_dump")
            assert s.ask(STARTED) == started
        migrate(lab, s.pid, "n2")
        assert s.ask(STARTED) == started
        s.do("child.kill()")


@pytest.mark.parametrize("route", first(1, [("n2", "home"), ("home", "n3")]), ids="-".join)
def test_one_that_has_opened_its_stat_in_a_cell_moves_on(lab: LabUnderTest, route: tuple[str, str]) -> None:
    """As redis does ten times a second, and monitors for good."""
    with servant(lab, 1000) as s:
        for to in dict.fromkeys(("n2", route[0])):
            s.move(to)
        s.do("stat = os.open('/proc/self/stat', os.O_RDONLY)")
        s.move(route[1])
        assert s.ask("os.pread(stat, 99, 0).split()[0]") == b"%d" % s.pid
