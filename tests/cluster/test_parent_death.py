"""The parent-death signal arrives once, or the user is told that it cannot."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from tests.support.lab.helpers import migrate

pytestmark = pytest.mark.thorough

PROGRAM = """
import ctypes, os, signal, struct, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN, signal.SIGUSR1])
prctl = ctypes.CDLL(None).prctl
def ask():
    prctl(1, int(signal.SIGRTMIN))
def confine():
    allow = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0x7FFF0000))
    assert prctl(38, 1, 0, 0, 0) == prctl(22, 2, struct.pack("HP", 1, ctypes.addressof(allow))) == 0
exec(sys.argv[1])
print(os.getpid(), flush=True)
signal.sigwait([signal.SIGUSR1])
exec(sys.argv[2])
"""


def start(lab: Any, at_home: str, on_host: str) -> tuple[int, int]:
    shell = lab.spawn("n1", ["sh", "-c", 'python3 -Sc "$0" "$@" & wait', PROGRAM, at_home, on_host], 1000)
    lab.wait_for(lambda: "\n" in lab.output("n1", shell), "the PID of the guest")
    migrate(lab, pid := int(lab.output("n1", shell)), "n2")
    return shell, pid


def test_it_arrives_once_although_the_deputy_cannot_cancel_its_own(lab: Any) -> None:
    count = "signal.sigwait([signal.SIGRTMIN]); print('twice' if signal.sigtimedwait([signal.SIGRTMIN], 1.5) else 'once')"
    shell, pid = start(lab, "ask(); confine()", f"ask(); open('/proc/locks').close(); {count}")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "home knows what it has done")
    lab.signal("n1", shell, signal.SIGKILL)
    lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    assert "once" in lab.output("n1", shell).splitlines()


def test_a_request_after_the_parents_exit_is_reported(lab: Any) -> None:
    shell, pid = start(lab, "", "ask(); signal.sigwait([signal.SIGUSR1])")
    lab.signal("n1", shell, signal.SIGKILL)
    lab.wait_for(lambda: not lab.alive("n1", shell), "its parent has exited")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "its user is told")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: "PR_SET_PDEATHSIG" in lab.output("n1", shell), "it exits with a warning")
