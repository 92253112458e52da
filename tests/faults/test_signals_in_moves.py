"""A signal that comes while the guest stands frozen between two hosts, such as the SIGTERM of ``systemctl stop`` or ``scancel``."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.errors import MigError
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import Faults
from tests.support.lab.helpers import servant
from tests.support.waiting import PATIENCE


@pytest.mark.parametrize("arrives", [True, False], ids=["arrives", "rolled back"])
@pytest.mark.thorough
def test_it_is_delivered_once_afterwards(lab: LabUnderTest, faults: Faults, arrives: bool) -> None:
    with servant(lab) as s, ThreadPoolExecutor(1) as pool:
        s.do("import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN, signal.SIGRTMIN + 1])")
        s.move("n2")
        faults.set("n3", "at_barrier", "hang")
        if not arrives:
            faults.set("n2", "before_commit", "fail")
        move = pool.submit(lab.ask, "n1", "migrate", wait=PATIENCE, pid=s.pid, to="n3")
        lab.wait_for(lambda: faults.hit("n3", "at_barrier"), "its copy stands on n3")
        lab.signal("n1", s.pid, signal.SIGRTMIN)
        lab.wait_for(lambda: "ShdPnd:\t0000000000000000" in lab.path("n1", f"/proc/{s.pid}/status").read_text(), "the deputy has it")
        faults.clear("n3", "at_barrier")
        assert isinstance(move.exception(), MigError) != arrives
        lab.signal("n1", s.pid, signal.SIGRTMIN + 1)
        s.do("signal.sigwait([signal.SIGRTMIN + 1])")
        assert s.ask("[signal.sigtimedwait([signal.SIGRTMIN], 0) is not None for _ in range(2)]") == [True, False]
