"""Signals in the last moments of a split, in which both the part and the rest of its guest run."""

from __future__ import annotations

import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.faults.conftest import Faults
from tests.support.lab.helpers import migrate
from tests.support.lab.split import child, parent, pid_on, state_on
from tests.support.lab.stalls import row

pytestmark = pytest.mark.thorough
TREE = "os.setpgid(0, 0); signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN]); pids = [start() for _ in range(3)]"


def test_the_copies_get_each_signal_once(lab: Any, faults: Faults) -> None:
    with parent(lab) as s, ThreadPoolExecutor() as pool:
        root = child(lab, s, TREE)
        counts, stops, dies = s.ask(f"ask({root}, 'pids')")
        for point in (points := ("after_freeze", "after_dump", "before_replaced")):
            faults.set("n2", point, "hang")
        move = pool.submit(migrate, lab, root, "n3")
        for point in points:
            faults.wait("n2", point)
            s.do(f"os.killpg({root}, signal.SIGRTMIN)")
            if point == "before_replaced":
                s.do(f"os.kill({stops}, signal.SIGSTOP); os.kill({dies}, signal.SIGTERM)")
            faults.clear("n2", point)
        move.result()
        assert s.ask(f"ask({root}, '[wait({stops}, os.WUNTRACED), wait({dies})]')") == ["stopped by SIGSTOP", "status -15"]
        senders = f"[i.si_pid for i in iter(lambda: signal.sigtimedwait([{signal.SIGRTMIN:d}], 0), None)]"
        assert s.ask(f"""ask({root}, "ask({counts}, '{senders}')")""") == [s.pid] * 3
        s.do(f"os.killpg({root}, signal.SIGKILL)")
        assert s.ask(f"wait({root})") == "status -9" and s.end() == 0
        assert "may have missed" not in s.last_words()


def test_one_that_comes_after_the_originals_have_been_killed_is_reported(lab: Any, faults: Faults) -> None:
    with parent(lab) as s, ThreadPoolExecutor() as pool:
        root = child(lab, s, TREE)
        faults.set("n2", "before_reverse_deputy", "hang")
        move = pool.submit(migrate, lab, root, "n3")
        faults.wait("n2", "before_reverse_deputy")
        s.do(f"os.killpg({root}, signal.SIGRTMIN)")
        faults.clear("n2", "before_reverse_deputy")
        move.result()
        s.do(f"os.killpg({root}, signal.SIGKILL)")
        assert s.ask(f"wait({root})") == "status -9" and s.end() == 0
        assert "may have missed" in s.last_words()


def test_a_part_stops_before_its_agent_has_its_deputy(lab: Any, faults: Faults) -> None:
    with parent(lab) as s, ThreadPoolExecutor() as pool:
        root = child(lab, s)
        faults.set("n2", "before_replaced", "hang")
        move = pool.submit(migrate, lab, root, "n3")
        faults.wait("n2", "before_replaced")
        lab.signal("n3", pid_on(lab, "n3", root), signal.SIGSTOP)
        lab.wait_for(lambda: row(lab, "n3", root)["state"] == "stopped", "its keeper has reported the stop")
        faults.clear("n2", "before_replaced")
        move.result()
        assert s.ask(f"wait({root}, os.WUNTRACED)") == "stopped by SIGSTOP" and state_on(lab, "n1", root) == "T"
        assert s.ask(f"os.kill({root}, signal.SIGKILL) or wait({root})") == "status -9" and s.end() == 0
