"""An open that works only at home fails on a host, or is reported if it has returned there."""

import errno
import os
import subprocess

import pytest

from mig import losses
from mig.cell.resources.pending_opens import PendingOpens
from mig.kernel import fifo_openers, libc, procfs
from tests.support.waiting import until


@pytest.mark.parametrize("has_returned", [False, True])
def test_it_never_returns_unnoticed(tmp_path, has_returned):
    os.mkfifo(pipe := tmp_path / "pipe")
    opens = PendingOpens()
    with subprocess.Popen(["perl", "-e", "$| = 1; print open(F, shift) ? 0 : $! + 0, $/; sleep", pipe], stdout=subprocess.PIPE) as p:
        try:
            until(lambda: libc.identity(str(pipe)) in fifo_openers.awaited())
            opens.add(p.pid, procfs.syscall(p.pid, p.pid))
            pipe.write_text("") if has_returned else opens.fail()
            assert int(p.stdout.readline()) == (0 if has_returned else errno.EOPNOTSUPP)
            opens.fail()
        finally:
            p.kill()
    assert ("before it was at home" if has_returned else "has failed") in losses.take()[-1]
