"""A process that exits while its agent starts is reported as that, and not as a failure of the agent."""

from __future__ import annotations

import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.errors import BadInput
from tests.cluster.conftest import LabUnderTest
from tests.support.lab.helpers import servant
from tests.support.waiting import PATIENCE


@pytest.mark.thorough
def test_migrate_says_that_it_has_exited(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab(nodes=2)  # one without a standby agent, which would not need the fork server
    with servant(lab) as first, servant(lab) as s, ThreadPoolExecutor(1) as pool:
        first.move("n2")  # the fork server is ready now
        server = int(lab.run("n1", "pgrep -x mig-forkserver", check=True).stdout)
        lab.signal("n1", server, signal.SIGSTOP)
        try:
            move = pool.submit(lab.ask, "n1", "migrate", wait=PATIENCE, pid=s.pid, to="n2")
            lab.wait_for(lab.path("n1", f"/run/mig/log/agent-{s.pid}.log").exists, "its agent is being started")
            assert s.end() == 0
        finally:
            lab.signal("n1", server, signal.SIGCONT)
        error = move.exception()
        assert isinstance(error, BadInput) and error.message == f"process {s.pid} has exited", error
