"""A signal that is sent while a process changes its deputy arrives, or its user is told."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, Servant, migrate, servant
from tests.support.lab.split import child, parent, wait_until_listed

pytestmark = pytest.mark.thorough

BLOCK = "signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])"
SENDER = """
original = os.pidfd_open({})  # after the move, this PID is the deputy's
def send_in_gap(target):
    select.select([original], [], [])
    ctypes.CDLL(None).kill(target, int(signal.SIGUSR1))
"""


def check(lab: Any, s: Servant, guest: int, pid: int, ask: str) -> None:
    def is_told() -> bool:
        return any(f"SIGUSR1 may have missed its process {pid}" in e.get("error", "") for e in lab.events("n1", kind="error", pid=guest))

    lab.wait_for(lambda: is_told() or s.ask(ask), "the signal arrives or is reported")


@pytest.mark.parametrize("to_group", [False, True])
def test_at_a_first_move(lab: Any, to_group: bool) -> None:
    with servant(lab) as s, servant(lab) as user:
        s.do((GUESTS / "splittable.py").read_text() + BLOCK)
        pid = s.ask("start()")
        user.do(SENDER.format(pid))
        user.begin(f"send_in_gap({-s.ask('os.getpgid(0)') if to_group else pid})")
        s.move("n2")
        user.answer()
        check(lab, s, s.pid, pid, f"ask({pid}, 'len(signal.sigpending())')")


def test_at_a_split(lab: Any) -> None:
    with parent(lab) as s, servant(lab) as user:
        s.do(BLOCK)
        part = child(lab, s, "CHILDREN.clear(); grandchild = start()")
        wait_until_listed(lab, pid := s.ask(f"ask({part}, 'grandchild')"))
        user.do(SENDER.format(pid))
        user.begin(f"send_in_gap({pid})")
        migrate(lab, part, "n3")
        user.answer()
        check(lab, s, part, pid, f"ask({part}, 'ask({pid}, \"len(signal.sigpending())\")')")


def test_a_later_signal_causes_no_warning(lab: Any) -> None:
    with servant(lab) as s, servant(lab) as user:
        s.do((GUESTS / "splittable.py").read_text())
        pid = s.ask("start()")
        s.move("n2")
        wait_until_listed(lab, pid)
        user.do(f"os.kill({pid}, signal.SIGTERM)")
        s.do(f"wait({pid})")
        assert s.end() == 0 and s.last_words() == ""


PROBER = """
def probe(fd):
    while len(data := os.pread(fd, 4, 0)) < 4:
        pass
    os.ftruncate(fd, 0)
    return pid if ctypes.CDLL(None).kill(pid := int.from_bytes(data), 0) else 0
"""


@pytest.mark.parametrize("route", [["n2"], ["n2", "home"]], ids=["on a host", "at home"])
def test_a_probe_that_misses_a_young_child_causes_a_warning(lab: Any, route: list[str]) -> None:
    """No barrier recognizes a binary PID."""
    with servant(lab) as s, servant(lab) as user:
        name = f"/tmp/binary-{s.pid}"
        user.do(f"{PROBER}fd = os.open({name!r}, os.O_RDWR | os.O_CREAT)")
        s.do((GUESTS / "splittable.py").read_text())
        for node in route:
            s.move(node)
        s.do(f"fd = os.open({name!r}, os.O_RDWR); os.unlink({name!r})")

        def missed_child() -> int:
            user.begin("probe(fd)")
            s.do("os.pwrite(fd, start().to_bytes(4), 0)")
            return user.answer()

        told = f"a program at home was told that its process {lab.wait_for(missed_child)} does not exist"
        lab.wait_for(lambda: any(told in e.get("error", "") for e in lab.events("n1", kind="error", pid=s.pid)))
        s.do("for pid in CHILDREN: os.kill(pid, signal.SIGKILL); wait(pid)")
        assert s.end() == 0 and told in s.last_words()


def test_a_probe_of_an_exited_child_causes_none(lab: Any) -> None:
    with servant(lab) as s, servant(lab) as user:
        s.move("n2")
        s.move("home")
        for seconds in (0, 0.04, 0.06, 0.08, 0.1, 0.2):
            s.do(f"(p := subprocess.Popen(['sleep', '{seconds}'])).wait(); ctypes.CDLL(None).kill(p.pid, 0)")
            lab.wait_for(lambda: user.ask(f"ctypes.CDLL(None).kill({s.ask('p.pid')}, 0)"))
        assert s.end() == 0 and s.last_words() == ""
