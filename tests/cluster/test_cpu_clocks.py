"""The user can learn that a process depends on its CPU time, which a move sets back to zero."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough

WORK = "while time.process_time() < 1.2: sum(range(10000))"


def test_a_reading_is_an_event_and_a_missed_limit_a_warning(lab: Any) -> None:
    with servant(lab) as s:
        s.do(f"import resource; resource.setrlimit(resource.RLIMIT_CPU, (2, 2))\n{WORK}")
        s.move("n2")
        s.do(WORK)
        lab.wait_for(lambda: lab.events("n1", kind="limits", pid=s.pid), "the limit is reported")
        s.do("time.process_time()")  # the keeper starts counting while the guest runs, and only that event shows that it has
        assert s.end() == 0 and "ulimit -t" in (said := s.last_words()) and said.count("\n") == 1
        assert len(lab.events("n1", kind="cpu time", pid=s.pid)) == 1


def test_a_process_that_does_not_depend_on_it_gets_neither(lab: Any) -> None:
    with servant(lab) as s:
        s.do(f"import resource; resource.setrlimit(resource.RLIMIT_CPU, (60, 60))\n{WORK}")
        s.move("n2")
        s.do("subprocess.run(['bash', '-c', 'times'], stdout=-3)")
        assert s.end() == 0 and s.last_words() == "" and not lab.events("n1", kind="cpu time", pid=s.pid)
