"""What the web page is sent: changes only, and nothing of a node that is gone."""

from __future__ import annotations

import json
from typing import Any

from omtools.web.__main__ import printable
from omtools.web.updates import Updates

from mig.model import GuestState, NodeInfo


def status(*nodes: NodeInfo) -> dict[str, Any]:
    return {"self": "n1", "auto": "all", "policy": "economy", "efficiency": 1.0, "nodes": [n.to_map() for n in nodes]}


def report(node: str, *guests: GuestState, missing: str = "") -> dict[str, Any]:
    return {"report": {"node": node, "guests": [g.to_map() for g in guests], "checkpoints": [], "missing": missing}}


N1, N2 = NodeInfo(1, "n1", "10.0.0.1"), NodeInfo(2, "n2", "10.0.0.2")
JOB = GuestState("job", 17, "n2", "n2", "running", host_pid=17)


def test_a_process_is_sent_once_and_removed_when_its_node_falls_silent() -> None:
    updates = Updates(1000)
    assert updates.next(0, status(N1, N2), [])["missing"] == ["n2 has not answered yet"]
    updates.receive(report("n2", JOB))
    assert [(row["key"], row["local_pid"]) for row in updates.next(1, status(N1, N2), [])["changed"]] == [("n2/17", 0)]
    assert updates.next(2, status(N1, N2), [])["changed"] == []
    updates.receive(report("n2", missing="n2 does not answer"))
    update = updates.next(3, status(N1, N2), [])
    assert (update["removed"], update["missing"]) == (["n2/17"], ["n2 does not answer"])


def test_a_guest_is_ordered_by_its_pid_on_this_node() -> None:
    updates = Updates(1000)
    updates.receive(report("n2", GuestState("agent", 17, "n2", "n1", "running")))
    keeper = GuestState("keeper", 17, "n2", "n1", "running", host_pid=99)
    assert [row["local_pid"] for row in updates.next(0, status(N1, N2), [keeper.to_map()])["changed"]] == [99]


def test_a_reinstalled_node_is_shown_once() -> None:
    old = NodeInfo(7, "n2", "10.0.0.2", state="dead")
    assert [n["id"] for n in Updates(0).next(0, status(N1, old, N2), [])["nodes"]] == ["1", "2"]


def test_any_name_and_number_becomes_valid_json() -> None:
    text = json.dumps(printable({"comm": ["a\udcff\n"], "price": float("inf")}), allow_nan=False)
    assert json.loads(text) == {"comm": [r"a\xff\n"], "price": None}
