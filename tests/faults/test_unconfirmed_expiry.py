"""A move is rolled back if its destination may have stale pages of the guest's program."""

from __future__ import annotations

import contextlib
import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.homefs.protocol import ONLY_MAPPED
from mig.kernel import procfs
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.faults.helpers import helpers
from tests.support.lab.helpers import servant

MAPPED = "/var/tmp/mapped-ahead"


def is_opened_ahead(keeper: int) -> bool:
    with contextlib.suppress(ProcessLookupError):
        found = [procfs.descriptor(p, fd) for p, fds in procfs.targets(procfs.tree(keeper)).items() for fd in fds if MAPPED in fds[fd]]
        return any(d.flags & ONLY_MAPPED == ONLY_MAPPED for d in found)
    return False


@pytest.mark.long
def test_the_destination_stalls_while_a_changed_file_is_invalidated(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as s, ThreadPoolExecutor(1) as background:
        s.do(f"import ctypes, shutil; ctypes.CDLL(shutil.copy('/lib/x86_64-linux-gnu/libm.so.6', {MAPPED!r}))")
        faults.set(HOME, "before_freeze", "hang")
        move = background.submit(lab.run, HOME, ["migrate", str(s.pid), "n2"])
        faults.wait(HOME, "before_freeze")
        (keeper,) = (h.pid for h in helpers(lab) if (h.node, h.kind) == ("n2", "mig.cell.keeper"))
        lab.wait_for(lambda: is_opened_ahead(keeper), "the destination has the file open", timeout=30)
        os.utime(lab.path(HOME, MAPPED))
        os.kill(keeper, signal.SIGSTOP)
        try:
            faults.clear(HOME, "before_freeze")
            lab.wait_for(lambda: move.done() or not lab.run(HOME, "grep -r 'did not acknowledge' /run/mig/log").returncode, "home gives up")
        finally:
            os.kill(keeper, signal.SIGCONT)
        assert move.result().returncode == 4 and "old contents" in move.result().stderr, move.result()
        s.move("n2")
