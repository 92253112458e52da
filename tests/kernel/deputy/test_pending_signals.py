"""Signals are taken from an original that cannot handle them."""

import os
import signal
import subprocess
import sys

from mig.deputy import pending_signals
from mig.kernel import cgroup

TICKING = """import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
signal.setitimer(signal.ITIMER_REAL, 1e-6, 1e-6)
print(flush=True)
sys.stdin.read()
"""


def test_a_fast_timer_does_not_hide_other_signals() -> None:
    """Taking its signal restarts it, and lower numbers are taken first."""
    group = cgroup.Cgroup(cgroup.root() / f"mig-test-timer-{os.getpid()}")
    group.create()
    try:
        with subprocess.Popen([sys.executable, "-Sc", TICKING], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
            child.stdout.readline()
            group.add(child.pid)
            for sig in (sent := [signal.SIGTERM, *[signal.SIGRTMIN] * 3]):
                os.kill(child.pid, sig)
            assert [s.sig for s in pending_signals.take_sent(child.pid)] == sent
    finally:
        group.remove()
