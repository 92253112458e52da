"""An eviction whose attempts fail slowly still reaches every guest, and ``mosctl expel`` returns."""

from __future__ import annotations

import time
from typing import Any

import pytest
from omdiscd.moves.evict import AT_ONCE, RETRY_S

from tests.support.lab.desktop import STOP, back_on_n2, counters, end_counters


@pytest.mark.long
def test_slow_retries_starve_neither_other_guests_nor_expel(lab: Any) -> None:
    pids, faults = counters(lab, AT_ONCE + 1), lab.path("n1", "/run/mig/faults")
    try:
        lab.run("n3", "mosctl block", check=True)
        (faults / "before_running").write_text("fail")
        (faults / "before_prepare").write_text("hang")
        expel = lab.spawn("n2", "mosctl expel; echo status $?", 0)

        def has_returned() -> bool:
            time.sleep(RETRY_S)
            (faults / "before_prepare").unlink()
            time.sleep(0.1)
            (faults / "before_prepare").write_text("hang")
            return "status" in lab.output("n2", expel)

        lab.wait_for(has_returned, "mosctl expel has returned")
        said = lab.output("n2", expel)
        assert "status 3" in said and [said.count(f"{pid} (python3) of n1 is frozen") for pid in pids] == [1] * len(pids)
        (faults / "before_prepare").unlink()
        for pid in pids:
            back_on_n2(lab, pid)
        assert all(end_counters(lab, pids))
    finally:
        for node in ("n2", "n3"):
            lab.ask(node, "noblock")
        lab.run("n1", f"rm -f {STOP} /tmp/out.*", check=True)
