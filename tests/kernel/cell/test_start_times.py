"""Start times where nothing can be mounted: nobody waits for that, as the guest stands still meanwhile."""

from __future__ import annotations

import os

import pytest

from mig.cell.namespaces import start_times
from mig.cell.namespaces.start_times import StartTimes, proc_of


def test_a_failure_is_not_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(start_times, "_STAGING", "no such directory")
    monkeypatch.setattr(start_times.timeouts, "FACTS", lambda: 3600)  # longer than a test may take
    s = StartTimes(os.getpid(), proc_of(os.getpid()))
    s.tell({os.getpid(): 7})
    assert s.current() == {}
    s.withdraw()
