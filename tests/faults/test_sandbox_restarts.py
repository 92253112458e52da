"""A sandboxed job restarts from its checkpoint in the same sandbox, with its own files rolled back."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import file_text, where
from tests.support.lab.sandboxes import TOP, sandboxed
from tests.support.waiting import PATIENCE


@pytest.mark.parametrize("name", [pytest.param("chroot", marks=pytest.mark.long), pytest.param("bwrap", marks=pytest.mark.thorough)])
def test_a_sandboxed_job_outlives_its_host(lab: Any, name: str) -> None:
    with sandboxed(lab, name, redirect=f"3>>{TOP}/secret/log") as s:
        s.do("out = open('/tmp/out', 'w', buffering=1); print('saved', file=out); os.write(3, b'saved ')")
        before = s.ask("confinement()")
        s.move("n2")
        lab.run("n1", f"migrate --checkpoint {s.pid}", 0, check=True, timeout=PATIENCE)
        s.do("print('later', file=out); os.write(3, b'later '); os.mkdir('/tmp/once'); text('/usr/lib/os-release')")
        lab.kill("n2")
        lab.wait_for(lambda: where(lab, s.pid) not in ("", "n2"), "it is restarted")
        assert s.ask("confinement()") == before
        assert file_text(lab, f"{TOP}/private/out").split() == file_text(lab, f"{TOP}/secret/log").split() == ["saved", "later"]
        assert s.end() == 0
