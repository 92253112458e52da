"""A guest's core dump is complete, or causes a warning."""

from __future__ import annotations

import signal

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import migrate, servant

SETUP = """
import resource, tempfile
os.chdir(tempfile.mkdtemp(dir="/var/tmp"))
resource.setrlimit(resource.RLIMIT_CORE, (-1, -1))
block = os.urandom(24 << 20)
"""


@pytest.mark.parametrize("is_arriving", [True, False])
def test_a_crash_is_reported_only_while_memory_is_missing(lab: LabUnderTest, faults: Faults, is_arriving: bool) -> None:
    with servant(lab) as s:
        s.do(SETUP)
        directory = s.ask("os.getcwd()")
        if is_arriving:
            faults.set("n2", "mid_postcopy", "hang")
        migrate(lab, s.pid, "n2", mode="post-copy")
        host_pid = int(lab.run("n2", "pgrep -u 1000 -x python3", check=True).stdout)
        if is_arriving:
            faults.wait("n2", "mid_postcopy")
        else:
            lab.wait_for(lambda: lab.events(HOME, kind="memory", pid=s.pid), "all memory has arrived")
        lab.signal("n2", host_pid, signal.SIGABRT)
        lab.wait_for(lambda: not lab.alive("n2", host_pid), "it has dumped core")
        if is_arriving:
            faults.clear("n2", "mid_postcopy")
        assert s.wait() == 128 + signal.SIGABRT
        assert ("a core dump has zeros for missing pages" in s.last_words()) == is_arriving
    lab.run(HOME, ["rm", "-r", directory], check=True)
