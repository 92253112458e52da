"""A node gets another id, or two nodes have one name: guests still leave, or `mosctl expel` says why not."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from omtools.moslab import enter, ready

from tests.support.lab.helpers import migrate, where


def reconfigure(lab: Any, node: str, setting: str) -> None:
    directory = lab.path(node, "/etc/mig/omdiscd.toml.d")
    directory.mkdir(exist_ok=True)
    (directory / "test.toml").write_text(setting)
    enter.start_daemon(lab.lab, lab.lab.node(node))


def living(lab: Any, viewer: str, name: str) -> list[int]:
    return [n["id"] for n in lab.ask(viewer, "status")["nodes"] if (n["name"], n["state"]) == (name, "alive")]


@pytest.mark.thorough
def test_guests_leave_after_their_home_got_another_id(own_lab: Callable[..., Any]) -> None:
    lab = own_lab(nodes=2)
    reconfigure(lab, "n1", "id = 4242")
    ready.wait(lab.lab, lab.lab.nodes)
    lab.wait_for(lambda: living(lab, "n2", "n1") == [4242], "n2 knows the new id")
    pid = int(lab.spawn("n1", ["sleep", "600"]))
    migrate(lab, pid, "n2")
    reconfigure(lab, "n1", "id = 4243")
    ready.wait(lab.lab, lab.lab.nodes)
    assert living(lab, "n1", "n1") == [4242], "the id stays while a guest is away"
    lab.wait_for(lambda: living(lab, "n2", "n1") == [4242] and lab.guests("n1"), "n1 is back, and has found its guest")
    lab.run("n2", ["mosctl", "expel"], check=True)
    lab.wait_for(lambda: where(lab, pid) == "n1", "home has heard of its return")


@pytest.mark.thorough
def test_expel_tells_of_a_home_whose_name_two_nodes_have(own_lab: Callable[..., Any]) -> None:
    lab = own_lab(nodes=3)
    pid = int(lab.spawn("n1", ["sleep", "600"]))
    migrate(lab, pid, "n2")
    reconfigure(lab, "n3", 'name = "n1"')
    lab.wait_for(lambda: len(living(lab, "n2", "n1")) == 2, "n2 knows both")
    r = lab.run("n2", ["mosctl", "expel", "--fast"])
    assert r.returncode == 3 and "'n1' means 2 nodes" in r.stderr
