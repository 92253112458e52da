"""``mosrun --children``: the balancer leaves the command at home and spreads its descendants."""

from __future__ import annotations

from typing import Any

import pytest
from omtools import mosrun

from tests.support.lab.helpers import where

LOOP = "awk 'BEGIN {while (1);}'"
STAYS = "only its descendants move (mosrun --children)"


def children(lab: Any, pid: int, count: int) -> list[int]:
    lab.wait_for(lambda: len(lab.run("n1", f"pgrep -P {pid}").stdout.split()) == count, "its children")
    return [int(child) for child in lab.run("n1", f"pgrep -P {pid}").stdout.split()]


def test_the_balancer_excludes_the_root_alone(lab: Any) -> None:
    root = lab.spawn("n1", ["mosrun", "--children", "sh", "-c", "sleep 600 & wait"])
    (child,) = children(lab, root, 1)
    lab.let_move(True)
    lab.wait_for(lambda: STAYS in " ".join(lab.run("n1", f"mosctl why {root}").stdout.split()), "the root stays")
    why = " ".join(lab.run("n1", f"mosctl why {child}", check=True).stdout.split())
    assert "mosrun" not in why, why


@pytest.mark.long
def test_the_children_of_a_busy_root_spread(lab: Any) -> None:
    root = lab.spawn("n1", ["mosrun", "--children", "sh", "-c", f"{LOOP} & {LOOP} & {LOOP} & exec {LOOP}"])
    workers = children(lab, root, 3)
    lab.let_move(True)
    lab.wait_for(lambda: {where(lab, pid) for pid in workers} >= {"n2", "n3"}, "workers on both other nodes")
    assert not [e for e in lab.events("n1", kind="balance") if e["pid"] == root]


@pytest.mark.parametrize("other", ["-b", "-h", "-L", "-Nn2", "-jn2,n3", "-A5"])
def test_options_that_move_or_pin_the_whole_tree_are_refused(other: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert mosrun.main(["--children", other, "false"]) == 2
    assert "--children cannot be combined" in capsys.readouterr().err
