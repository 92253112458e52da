"""Input from home does not reach a guest before the invalidations for what home changed earlier."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, migrate, where

pytestmark = pytest.mark.thorough


def test_stat_after_any_input_sees_what_home_did_before(lab: Any) -> None:
    top = "/tmp/input-barrier"
    home = lab.spawn("n1", ["python3", str(GUESTS / "stat_after_input.py"), top], 1000)
    lab.wait_for(lambda: "\n" in lab.output("n1", home), "the PID of the guest")
    guest = int(lab.output("n1", home))
    migrate(lab, guest, "n2")
    lab.run("n1", ["touch", f"{top}/go"], 1000, check=True)
    lab.wait_for(lambda: lab.path("n1", f"{top}/done").exists() or not lab.alive("n1", home), "the last round")
    host = where(lab, guest)
    lab.run("n1", ["touch", f"{top}/end"], 1000, check=True)
    lab.wait_for(lambda: not lab.alive("n1", home), "the end")
    assert (lab.output("n1", home).splitlines()[1:], host) == (["wrong: {}", "status 0"], "n2")
    lab.run("n1", ["rm", "-r", top], check=True)
