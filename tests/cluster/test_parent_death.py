"""The parent-death signal arrives once, or the user is told that it cannot."""

from __future__ import annotations

import signal
import time
from typing import Any

import pytest

from tests.support.lab.helpers import migrate
from tests.support.lab.split import child, parent, wait_until_listed
from tests.support.lab.stalls import row, stalled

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


def test_it_arrives_once_under_a_seccomp_filter(lab: Any) -> None:
    count = "signal.sigwait([signal.SIGRTMIN]); print('twice' if signal.sigtimedwait([signal.SIGRTMIN], 1.5) else 'once')"
    shell, pid = start(lab, "ask(); confine()", f"ask(); open('/proc/locks').close(); {count}")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "home knows what it has done")
    lab.signal("n1", shell, signal.SIGKILL)
    lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    assert "once" in lab.output("n1", shell).splitlines()


def test_a_filter_that_kills_for_new_arguments_neither_keeps_it_at_home_nor_kills_its_deputy(lab: Any) -> None:
    rules = [(32, 0, 0, 0), (21, 0, 3, 157), (32, 0, 0, 16), (21, 0, 1, 35), (6, 0, 0, 0x80000000), (6, 0, 0, 0x7FFF0000)]  # PR_SET_MM
    code = f"code = ctypes.create_string_buffer(b''.join(struct.pack('HBBI', *rule) for rule in {rules}))"
    confine = f"{code}; assert prctl(38, 1, 0, 0, 0) == prctl(22, 2, struct.pack('HP', 6, ctypes.addressof(code))) == 0"
    _, pid = start(lab, confine, "os.execlp('sleep', 'sleep', '600')")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.run("n1", f"ps -o comm= -p {pid}").stdout == "sleep\n", "its deputy has the new name")
    lab.signal("n1", pid, signal.SIGTERM)
    assert [e["status"] for e in lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")] == [signal.SIGTERM]


def test_a_request_after_the_parents_exit_is_reported(lab: Any) -> None:
    shell, pid = start(lab, "", "ask(); signal.sigwait([signal.SIGUSR1])")
    lab.signal("n1", shell, signal.SIGKILL)
    lab.wait_for(lambda: not lab.alive("n1", shell), "its parent has exited")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "its user is told")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: "PR_SET_PDEATHSIG" in lab.output("n1", shell), "it exits with a warning")


def test_the_old_signal_is_cancelled_under_a_seccomp_filter(lab: Any) -> None:
    change = "prctl(1, 10); open('/proc/locks').close(); signal.sigwait([10]); print('pending', len(signal.sigpending()))"
    shell, pid = start(lab, "ask(); confine()", change)
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "home knows what it has done")
    lab.wait_for(lambda: lab.run("n1", f"ps -o stat= -p {pid}").stdout.startswith("S"), "its deputy is idle")
    lab.signal("n1", shell, signal.SIGKILL)
    lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    assert "pending 0" in lab.output("n1", shell)


def test_a_cancellation_counts_although_home_hears_of_it_too_late(lab: Any) -> None:
    cancel = "signal.sigwait([10]); prctl(1, 0); prctl(15, b'cancelled'); signal.sigwait([10]); print('pending', len(signal.sigpending()))"
    shell, pid = start(lab, "", f"ask(); open('/proc/locks').close(); {cancel}")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "home knows of the request")
    guest = row(lab, "n2", pid)
    with stalled(lab, "n2", guest["helper"]):
        lab.signal("n2", guest["host_pid"], signal.SIGUSR1)
        lab.wait_for(lambda: "cancelled" in lab.path("n2", f"/proc/{guest['host_pid']}/comm").read_text(), "it has cancelled it")
        lab.signal("n1", shell, signal.SIGKILL)
        time.sleep(1)
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    assert "pending 0" in lab.output("n1", shell)


PART = """
signal.pthread_sigmask(signal.SIG_BLOCK, BOTH := [40, 41])
prctl = ctypes.CDLL(None).prctl
def report():
    got = [signal.sigtimedwait(BOTH, 20), *iter(lambda: signal.sigtimedwait(BOTH, 1), None)]
    os.write(1, json.dumps([True, str([info.si_signo for info in got if info])]).encode() + b"\\n")
def start_alone():
    return start("".join(f"os.close({n});" for n in range(3, 64) if os.path.exists(f"/dev/fd/{n}")) + "prctl(1, 40)")
"""


@pytest.mark.parametrize(("sig", "no_new_privs"), [(40, 0), (41, 0), (41, 1)])
def test_a_part_gets_its_last_signal_once(lab: Any, sig: int, no_new_privs: int) -> None:
    with parent(lab, f"{PART}\nprctl(38, {no_new_privs}, 0, 0, 0)") as s:
        middle = child(lab, s, "CHILDREN.clear()")
        wait_until_listed(lab, pid := s.ask(f"ask({middle}, 'start_alone()')"))
        migrate(lab, pid, "n3")
        assert "socket" in lab.run("n1", f"migrate {middle} n3", 1000).stderr, "the reverse deputy stays in the guest that watches it"
        for call in (f"ask({pid}, 'prctl(1, {sig}), open(\"/proc/locks\").close()')", f"tell({pid}, 'report()')"):
            s.do(f"ask({middle}, {call!r})")
            lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "home knows what it has done")
        s.do(f"tell({middle}, 'os._exit(0)')")
        assert s.answer() == [sig]


def test_a_part_gets_it_at_the_exit_of_the_root(lab: Any) -> None:
    with parent(lab, PART) as s:
        migrate(lab, pid := child(lab, s), "n3")
        s.do(f"ask({pid}, 'prctl(1, 40), open(\"/proc/locks\").close()'); tell({pid}, 'report()')")
        lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "home knows of the request")
        assert s.end() == 0 and s.answer() == [40]
