"""A blocked call goes on after a move or a checkpoint, unless a signal handler has run, and no signal is lost in a first move."""

from __future__ import annotations

import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.errors import MoveFailed
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import Faults
from tests.support.lab.helpers import Servant, migrate, servant
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.thorough

SETUP = """
libc, handled = ctypes.CDLL(None), []
signal.signal(signal.SIGUSR1, lambda *_: handled.append(1))
r, w = os.pipe()
hour, semaphore = (ctypes.c_long * 2)(3600, 0), ctypes.create_string_buffer(32)
later = (ctypes.c_long * 2)(int(time.time()) + 3600, 0)
def wait(call):
    return call() != 0, len(handled)
"""
TIMED = {
    "sleep": "libc.sleep(3600)", "nanosleep": "libc.nanosleep(hour, None)", "poll": "libc.poll((ctypes.c_int * 2)(r, 1), 1, 3600000)",
    "sem_timedwait": "libc.sem_timedwait(semaphore, later)",
}  # fmt: skip
CALLS = {**TIMED, "pause": "libc.pause()", "read": "libc.read(r, semaphore, 1)", "sigwaitinfo": "libc.sigwaitinfo(bytes(128), None)"}


def wait_for_state(lab: LabUnderTest, s: Servant, state: str) -> None:
    """Wait until the servant has that state, and is in another call than the read of its input."""

    def has_it() -> bool:
        node, pid = next((("n2", r["host_pid"]) for r in lab.ask("n2", "guests", all=True)["guests"] if r["pid"] == s.pid), ("n1", s.pid))
        call = lab.path(node, f"/proc/{pid}/syscall").read_text()
        return not call.startswith(("0 0x0 ", "running", "-1")) and f"State:\t{state}" in lab.path(node, f"/proc/{pid}/status").read_text()

    lab.wait_for(has_it, f"its state is {state}")


def block(lab: LabUnderTest, s: Servant, call: str) -> None:
    s.do(SETUP)
    s.begin(f"wait(lambda: {call})")
    wait_for_state(lab, s, "S")


@pytest.mark.parametrize("call", TIMED)
def test_a_wait_that_was_stopped_and_continued_survives_a_move(lab: LabUnderTest, call: str) -> None:
    with servant(lab) as s:
        block(lab, s, TIMED[call])
        for sig, state in ((signal.SIGSTOP, "T"), (signal.SIGCONT, "S")):
            lab.signal("n1", s.pid, sig)
            wait_for_state(lab, s, state)
        s.move("n2")
        wait_for_state(lab, s, "S")
        lab.signal("n1", s.pid, signal.SIGUSR1)
        assert s.answer() == (True, 1)


@pytest.mark.parametrize("call", ["sleep", "pause", "read"])
def test_a_handler_interrupts_the_wait_of_a_job_that_was_moved_while_stopped(lab: LabUnderTest, call: str) -> None:
    with servant(lab) as s:
        block(lab, s, CALLS[call])
        lab.signal("n1", s.pid, signal.SIGSTOP)
        wait_for_state(lab, s, "T")
        s.move("n2")
        s.move("n3")
        lab.run("n1", f"kill -USR1 {s.pid}; kill -CONT {s.pid}", 1000, check=True)  # as a shell's kill does
        assert s.answer() == (True, 1)


@pytest.mark.parametrize("arrives", [True, False], ids=["arrives", "rolled back"])
@pytest.mark.parametrize("call", ["sleep", "pause", "read", pytest.param("sigwaitinfo", marks=pytest.mark.long)])
def test_so_does_one_for_a_signal_during_the_freeze(lab: LabUnderTest, faults: Faults, call: str, arrives: bool) -> None:
    with servant(lab) as s, ThreadPoolExecutor(1) as pool:
        block(lab, s, CALLS[call])
        faults.set("n1", "after_freeze", "hang")
        if not arrives:
            faults.set("n1", "before_commit", "fail")
        move = pool.submit(lab.ask, "n1", "migrate", wait=PATIENCE, pid=s.pid, to="n2")
        lab.wait_for(lambda: faults.hit("n1", "after_freeze"), "it is frozen")
        lab.signal("n1", s.pid, signal.SIGUSR1)
        faults.clear("n1", "after_freeze")
        assert (move.exception() is None) == arrives
        assert s.answer() == (True, 1)


@pytest.mark.parametrize("who", ["root", "child"])
def test_real_time_signals_before_and_after_the_dump_all_arrive_in_order(lab: LabUnderTest, faults: Faults, who: str) -> None:
    with servant(lab) as s, servant(lab) as sender, ThreadPoolExecutor(1) as pool:
        s.do("signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN, signal.SIGRTMIN + 1]); r, w = os.pipe()")
        s.do("def take(): signal.sigwait([35]); return [i.si_status for i in iter(lambda: signal.sigtimedwait([34], 0), None)]")
        s.do("if not (child := os.fork()): os.write(w, bytes(take())); os._exit(0)")
        pid = s.pid if who == "root" else s.ask("child")
        sender.do(f"def send(values): [ctypes.CDLL(None).sigqueue({pid}, 34, ctypes.c_long(v)) for v in values]")
        sender.do("send(range(3))")
        faults.set("n1", "after_dump", "hang")
        move = pool.submit(migrate, lab, s.pid, "n2")
        lab.wait_for(lambda: faults.hit("n1", "after_dump"), "it is dumped")
        sender.do("send(range(3, 100))")
        faults.clear("n1", "after_dump")
        move.result()
        lab.wait_for(lambda: lab.run("n1", f"readlink /proc/{pid}/exe").stdout.endswith("/deputy\n"), "it has a deputy")
        lab.signal("n1", pid, signal.SIGRTMIN + 1)
        assert s.ask("take()" if who == "root" else "list(os.read(r, 999))") == list(range(100))


def test_a_timeout_that_checkpoints_keep_from_expiring_is_reported(lab: LabUnderTest) -> None:
    def is_reported_after_a_checkpoint() -> bool:
        lab.ask("n1", "save", wait=PATIENCE, pid=s.pid)
        return any("a poll or sleep of 3 s does not end" in e.get("reason", "") for e in lab.events("n1", pid=s.pid))

    with servant(lab) as s:
        s.do(SETUP + f"def poll():\n while True: {TIMED['poll'].replace('3600000', '3000')}")
        s.do("threading.Thread(target=poll, daemon=True).start()")
        s.move("n2")
        lab.wait_for(is_reported_after_a_checkpoint, "its user is told")


@pytest.mark.parametrize("arrives", [True, False], ids=["arrives", "rolled back"])
def test_a_sigtimedwait_that_expires_in_the_pause_returns_no_signal(lab: LabUnderTest, faults: Faults, arrives: bool) -> None:
    """After EINTR, Python 3.11 returns an uninitialized siginfo if the timeout has passed."""
    with servant(lab) as s:
        s.do("signal.pthread_sigmask(signal.SIG_BLOCK, [34, 35]); got = []")
        s.do("def take():\n while 35 not in got:\n  if info := signal.sigtimedwait([34, 35], 0.005): got.append(info.si_signo)")
        s.do("(thread := threading.Thread(target=take)).start()")
        for source, to in (("n1", "n2"), ("n2", "home")):
            if not arrives:
                faults.set(source, "before_commit", "fail")
                with pytest.raises(MoveFailed):
                    lab.ask("n1", "migrate", wait=PATIENCE, pid=s.pid, to=to)
                faults.clear(source, "before_commit")
            s.move(to)
        lab.signal("n1", s.pid, signal.SIGRTMIN + 1)
        assert s.ask("thread.join(), got") == (None, [35])


def test_nor_does_a_long_one(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as s:
        s.do("signal.pthread_sigmask(signal.SIG_BLOCK, [34]); got = []")
        s.do("(thread := threading.Thread(target=lambda: got.append(signal.sigtimedwait([34], 3)))).start()")
        with ThreadPoolExecutor() as pool:
            faults.set("n1", "before_commit", "hang")
            moved = pool.submit(s.move, "n2")
            faults.wait("n1", "before_commit")
            time.sleep(3)
            faults.clear("n1", "before_commit")
            moved.result()
        assert s.ask("thread.join(), got") == (None, [None])
