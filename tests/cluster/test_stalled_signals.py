"""A signal to a process group reaches each member once, and nobody else, however late one of the deputies reports it."""

from __future__ import annotations

import signal
import time
from typing import Any

import pytest

from mig.deputy.duplicates import WINDOW_S
from tests.support.lab.helpers import servant
from tests.support.lab.split import wait_until_listed
from tests.support.lab.stalls import stalled
from tests.support.lab.survivors import rootless_guest

pytestmark = pytest.mark.thorough

COUNTER = """
signal.pthread_sigmask(signal.SIG_BLOCK, WANTED := [signal.SIGRTMIN, signal.SIGRTMAX])
def counter(before=int):
    if pid := os.fork():
        return pid
    before()
    count = len(list(iter(lambda: signal.sigwait(WANTED), signal.SIGRTMAX)))
    os.write(1, b"%d:%d " % (os.getpid(), count))
    os._exit(0)
"""
"""Children that count SIGRTMIN until SIGRTMAX, which is read last."""


@pytest.mark.parametrize("late", ["member", "successor"])
def test_a_signal_to_the_group_of_an_exited_root(lab: Any, late: str) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do(COUNTER)
        member, daemon = s.ask("counter(), counter(os.setsid)")
        lab.wait_for(lambda: lab.run("n1", f"ps -o sid= -p {daemon}").stdout.strip() == str(daemon), "the daemon has left the group")
        assert s.end() == 0
        successor = rootless_guest(lab)["pid"]
        with stalled(lab, "n1", member if late == "member" else successor):
            lab.run("n1", f"kill -RTMIN -- -{s.pid}", 1000, check=True)
            time.sleep(2 * WINDOW_S)
        lab.signal("n1", successor, signal.SIGRTMAX)
        assert set(s.last_words().split()) == {f"{member}:1", f"{daemon}:0"}


def test_a_signal_to_both_the_group_monitor_and_a_deputy(lab: Any) -> None:
    with servant(lab) as s:
        s.do(f"{COUNTER}\nctypes.CDLL(None).prctl(38, 1, 0, 0, 0)")
        s.move("n2")
        wait_until_listed(lab, child := s.ask("counter()"))
        with stalled(lab, "n1", child):
            lab.run("n1", f"kill -RTMIN -- {child} -{s.pid}", 1000, check=True)
            time.sleep(2 * WINDOW_S)
        lab.signal("n1", child, signal.SIGRTMAX)
        s.begin("os.wait(), os._exit(0)")
        assert s.last_words().split() == [f"{child}:1"]
