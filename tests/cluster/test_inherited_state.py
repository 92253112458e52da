"""What a guest has in common with its parent at home: open file descriptions, working directory and process group."""

from __future__ import annotations

from typing import Any

import pytest

pytestmark = pytest.mark.thorough

SETUP = """
top=$(mktemp -d); cd $top; trap 'rm -r $top' EXIT
await() { until test -e $1; do sleep 0.05; done; }
away() { exec mosrun -N n2 sh -c "test -d /.cell || echo at home; $1"; }
"""


def test_a_lock_on_an_inherited_descriptor_outlives_the_guest(lab: Any) -> None:
    is_free = "flock -n file true && echo free || echo locked"
    script = f"exec 9> file; (away 'flock 9'); sleep 1; {is_free}; (away 'sleep 1; flock -u 9'); {is_free}"
    assert lab.run("n1", SETUP + script, 1000, check=True).stdout.split() == ["locked", "free"]


def test_the_working_directory_follows_a_rename_at_home(lab: Any) -> None:
    guest = "touch up; for i in $(seq 200); do test -e ../flag && break; sleep 0.1; done; basename $(/bin/pwd); ls .."
    script = f"mkdir old done; touch done/flag; (cd old; away '{guest}') & await old/up; mv old done/new; wait"
    assert lab.run("n1", SETUP + script, 1000, check=True).stdout.split() == ["new", "flag", "new"]


@pytest.mark.parametrize("target", ["$PPID", "0", "-1"])
def test_a_signal_that_misses_its_parent_is_reported(lab: Any, target: str) -> None:
    said = lab.run("n1", f"{SETUP}(away 'kill -WINCH {target} 2>/dev/null; true'); true", 1000, check=True)
    assert said.stderr.count("has not reached its parent or process group at home") == 1


def test_signals_within_the_guest_are_not(lab: Any) -> None:
    said = lab.run("n1", f"{SETUP}(away 'timeout 0.1 sleep 9; kill -WINCH $$; kill -0 $PPID 2>/dev/null; true'); true", 1000, check=True)
    assert (said.stdout, said.stderr) == ("", "")
