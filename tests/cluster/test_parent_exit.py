"""A guest that polls for the exit of its parent at home sees it, or its user is told that it cannot."""

from __future__ import annotations

import signal
import sys
from typing import Any

import pytest

from tests.support.lab.helpers import migrate, servant, where
from tests.support.lab.split import child, parent
from tests.support.lab.stalls import row, stalled

pytestmark = pytest.mark.thorough

WORKER = """
import os, signal, sys, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
first = os.getppid()
def exists():
    try: os.kill(first, 0)
    except OSError as e: return isinstance(e, PermissionError)
    return True
print("worker", os.getpid(), first, flush=True)
while eval(sys.argv[1]):
    time.sleep(0.05)
print("orphan", flush=True)
signal.sigwait([signal.SIGUSR1])
print("parent", os.getppid(), flush=True)
sys.exit(7)
"""


def start(lab: Any, prefix: str, condition: str) -> tuple[int, int, int]:
    """Return the PIDs of a process that has the worker's output, of the worker, and of its parent."""
    top = lab.spawn("n1", ["sh", "-c", f'{prefix} python3 -Sc "$0" "$1" & wait', WORKER, condition], 1000)
    lab.wait_for(lambda: lab.output("n1", top).endswith("\n"), "the worker runs")
    _, pid, first = lab.output("n1", top).split()
    return top, int(pid), int(first)


def end(lab: Any, top: int, pid: int) -> None:
    lab.signal("n1", pid, signal.SIGUSR1)
    (event,) = lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    assert event["status"] == 7 << 8, event
    assert lab.output("n1", top).splitlines()[1:] == ["orphan", "parent 1"] and not lab.events("n1", kind="error", pid=pid)


def test_getppid_changes_and_stays_so_after_a_move(lab: Any) -> None:
    top, pid, first = start(lab, "", "os.getppid() == first")
    migrate(lab, pid, "n2")
    lab.signal("n1", first, signal.SIGKILL)
    lab.wait_for(lambda: "orphan" in lab.output("n1", top), "it sees the exit")
    migrate(lab, pid, "n3")
    end(lab, top, pid)


def test_the_parent_of_a_started_job_is_gone_and_it_exits_there(lab: Any) -> None:
    top, pid, first = start(lab, "mosrun -q -N n2", "exists()")
    lab.wait_for(lambda: where(lab, pid) == "n2", "it is listed")
    lab.signal("n1", first, signal.SIGKILL)
    lab.wait_for(lambda: "orphan" in lab.output("n1", top), "it sees the exit")
    end(lab, top, pid)


def test_a_part_that_polls_in_vain_is_reported(lab: Any) -> None:
    with parent(lab) as s:
        migrate(lab, pid := child(lab, s), "n3")
        poll = "import time\nwhile os.getppid() > 1: time.sleep(0.05)"
        s.do(f"tell({pid}, {f'exec({poll!r})'!r})")
        assert s.end() == 0
        (event,) = lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "its user is told")
        assert f"its parent {s.pid} has exited" in event["reason"]
        lab.signal("n1", pid, signal.SIGKILL)
        lab.wait_for(lambda: not where(lab, pid), "it has ended")


WATCHDOG = "echo $$ $PPID; until test -d /.cell; do sleep 0.05; done; kill -0 $PPID; echo $?; while kill -0 $PPID; do sleep 0.05; done"


@pytest.mark.parametrize("prefix", ["", "mosrun -q -N n2"])
def test_a_shells_watchdog_runs_as_long_as_its_parent(lab: Any, prefix: str) -> None:
    top = lab.spawn("n1", ["sh", "-c", f'{prefix} sh -c "$0" 2>/dev/null & wait', WATCHDOG], 1000)
    lab.wait_for(lambda: "\n" in lab.output("n1", top), "it runs")
    pid, first = map(int, lab.output("n1", top).split()[:2])
    if not prefix:
        migrate(lab, pid, "n2")
    lab.wait_for(lambda: lab.output("n1", top).count("\n") > 1, "it has probed its parent")
    assert lab.output("n1", top).split()[2] == "0"
    lab.wait_for(lambda: where(lab, pid) == "n2", "it is listed")
    migrate(lab, pid, "n3")
    lab.signal("n1", first, signal.SIGKILL)
    (event,) = lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    assert event["status"] == 0 and not lab.events("n1", kind="error", pid=pid)


@pytest.mark.parametrize("send", ["os.kill(p, 9)", "os.kill(p, 19)", "signal.pidfd_send_signal(os.pidfd_open(p), 15)"])
def test_a_signal_for_the_parent_is_reported_and_harms_nothing(lab: Any, send: str) -> None:
    program = f"import os, signal, sys; p = os.getppid(); open('/proc/locks'); input(); {send}; sys.exit(7)"
    command = ["mosrun", "-q", "-N", "n2", "/usr/bin/python3", "-Sc", program]
    with servant(lab) as s:
        s.do(f"import subprocess; p = subprocess.Popen({command}, stdin=-1, stderr=-1, text=True)")
        lab.wait_for(lambda: lab.events("n1", kind="error", pid=s.ask("p.pid")), "it runs there")
        said, status = s.ask("p.communicate('\\n')[1], p.returncode")
        assert status == 7 and said.count("has not reached its parent") == 1


def test_another_users_parent_refuses_the_probe_as_at_home(lab: Any) -> None:
    job = "setpriv --reuid 1000 --regid 1000 --clear-groups mosrun -q -N n2 sh -c 'test -d /.cell && kill -0 $PPID 2>/dev/null; echo $?'"
    said = lab.run("n1", f"cd /; {job}; true", check=True)
    assert (said.stdout, said.stderr) == ("1\n", "")


def test_a_refused_probe_for_the_leader_of_its_terminal_is_reported(lab: Any) -> None:
    shell = lab.pty("n1", ["bash", "--norc", "-i"], 1000)
    shell.sendline("mosrun -N n2 sh -c 'echo parent=$PPID; kill -0 $PPID'")
    shell.expect(r"parent=(\d+)\r")
    shell.expect(f"for process {int(shell.match[1])}, its parent, has failed with EPERM")
    shell.sendline("exit")


ONCE = """
import ctypes, os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGUSR2])
ctypes.CDLL(None).prctl(1, int(sys.argv[1]))
print(os.getpid(), first := os.getppid(), flush=True)
signal.sigwait([int(sys.argv[1]) or signal.SIGUSR1])
print("woken", flush=True)
signal.sigwait([signal.SIGUSR1])
print(eval(sys.argv[2]), flush=True)
"""


def orphan(lab: Any, death_signal: int, check: str) -> tuple[int, int]:
    """Return the PIDs of a process that has the output of a guest, and of that guest. Its parent has led its session, and has exited."""
    top = lab.spawn("n1", ["setsid", "-w", "sh", "-c", 'python3 -Sc "$0" "$@" & wait', ONCE, str(death_signal), check], 1000)
    lab.wait_for(lambda: lab.output("n1", top).endswith("\n"), "the worker runs")
    pid, first = map(int, lab.output("n1", top).split())
    migrate(lab, pid, "n2")
    lab.signal("n1", first, signal.SIGKILL)
    lab.wait_for(lambda: not lab.alive("n1", first), "its parent has exited")
    if not death_signal:
        lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: "woken" in lab.output("n1", top), "it has had a signal since")
    return top, pid


def answer(lab: Any, top: int, pid: int) -> tuple[str, list[str]]:
    """Let the guest make its check. Return what it has printed since its signal, and its warnings."""
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="end", pid=pid), "it has ended")
    return lab.output("n1", top).split("woken\n")[1], [event["reason"] for event in lab.events("n1", kind="error", pid=pid)]


def test_a_single_check_is_right(lab: Any) -> None:
    assert answer(lab, *orphan(lab, 0, "os.getppid(), os.path.exists(f'/proc/{first}')")) == ("(1, False)\n", [])


def test_an_orphan_moves_on_with_its_session_and_group(lab: Any) -> None:
    top, pid = orphan(lab, 0, "os.getppid(), os.getsid(0) == os.getpgid(0) == first")
    migrate(lab, pid, "n3")
    assert answer(lab, top, pid) == ("(1, True)\n", [])


@pytest.mark.parametrize("check", ["os.getppid()", "os.kill(first, 0)", "os.stat(f'/proc/{first}')"])
def test_a_single_stale_answer_is_reported(lab: Any, check: str) -> None:
    assert len(answer(lab, *orphan(lab, int(signal.SIGUSR2), check))[1]) == 1


def test_a_stale_answer_at_the_start_of_another_program_is_reported(lab: Any) -> None:
    program = "import os, signal; os.getppid(); signal.sigwait([signal.SIGUSR1])"
    top, pid = orphan(lab, int(signal.SIGUSR2), f"os.execlp('python3', 'python3', '-Sc', {program!r})")
    lab.signal("n1", pid, signal.SIGUSR1)
    lab.wait_for(lambda: lab.events("n1", kind="error", pid=pid), "its user is told")
    (warning,) = answer(lab, top, pid)[1]
    assert "has exited, which it did not see" in warning


def test_the_start_of_a_shell_is_not(lab: Any) -> None:
    assert answer(lab, *orphan(lab, int(signal.SIGUSR2), "os.execlp('bash', 'bash', '-c', 'sh -c true; echo ran')")) == ("ran\n", [])


FILL = """
import contextlib, socket, sys
from mig import wire
from mig.kernel import libc, procfs
parent = procfs.stat(int(sys.argv[1])).ppid
with socket.socket(fileno=libc.pidfd_getfd(parent, int(procfs.cmdline(parent)[2]))) as control, contextlib.suppress(BlockingIOError):
    while True: control.send(wire.dumps({"op": "continued"}), socket.MSG_DONTWAIT)
print(parent)
"""


def test_a_guest_is_lost_if_its_parent_is_killed_before_it_has_reported_the_exit(lab: Any) -> None:
    """A full socket holds the placeholder between reaping the guest and reporting that."""
    _, pid, _ = start(lab, "mosrun -q -N n2", "True")
    lab.wait_for(lambda: where(lab, pid) == "n2", "it is listed")
    guest = lab.wait_for(lambda: (found := row(lab, "n2", pid))["state"] == "running" and found, "it runs")
    with stalled(lab, "n2", guest["helper"]):
        placeholder = int(lab.run("n2", [sys.executable, "-c", FILL, str(guest["host_pid"])], check=True).stdout)
        lab.signal("n2", guest["host_pid"], signal.SIGKILL)
        lab.wait_for(lambda: not lab.path("n2", f"/proc/{guest['host_pid']}").exists(), "it is reaped")
        lab.signal("n2", placeholder, signal.SIGKILL)
        lab.wait_for(lambda: not lab.alive("n2", placeholder), "the report is lost")
    lab.wait_for(lambda: lab.events("n1", kind="lost", pid=pid), "its loss is reported")
