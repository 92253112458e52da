"""What the doctor says of those who do not hear us, or whom we do not hear; clocks that go wrong."""

from __future__ import annotations

import dataclasses
import time
from pathlib import Path

import pytest
from omdiscd.gossip import node_id
from omdiscd.gossip.reach import ProbeResult, findings
from omdiscd.gossip.seal import Outlived, Seal

from mig import paths
from mig.model import NodeInfo

ME = NodeInfo(1, "a", "10.0.0.1", 7230)
WELL = ProbeResult("b", "10.0.0.2", 7230, heard=True, answers=True, refused="")


def said(*seen: ProbeResult) -> list[tuple[bool | None, str]]:
    return [(c.ok, c.text) for c in findings(ME, list(seen))]


def test_each_who_cannot_be_reached_is_named_with_what_is_wrong() -> None:
    assert said(WELL) == [(True, "1 node heard, answered and connected to")]
    deaf = dataclasses.replace(WELL, name="c", addr="10.0.0.3", answers=False, refused="timed out")
    assert said(WELL, deaf)[0] == (False, "c (10.0.0.3) is heard here, but does not hear this node")
    assert said(deaf) == said(WELL, deaf)[:1]
    assert said(deaf, dataclasses.replace(deaf, name="d")) == [(False, "c, d are heard here, but none of them hears this node")]
    mute = dataclasses.replace(WELL, answers=False, hears=True)
    assert said(mute) == [(False, "b (10.0.0.2) hears this node, but its packets do not arrive here")]
    closed = dataclasses.replace(WELL, refused="Connection refused")
    assert said(closed) == [(False, "b (10.0.0.2) answers datagrams, but no connection can be made: Connection refused")]
    assert "takes connections, but answers no datagrams" in said(dataclasses.replace(WELL, heard=False, answers=False))[0][1]
    assert "known from others only" in said(dataclasses.replace(deaf, heard=False))[0][1]


@pytest.mark.parametrize(("ahead", "text"), [(86400 * 1.5, "1.5 days ahead of"), (-7200, "2.0 hours behind"), (90, "1.5 minutes ahead of")])
def test_a_clock_that_is_off_is_a_note(ahead: float, text: str) -> None:
    ok, line = said(dataclasses.replace(WELL, ahead=ahead))[1]
    assert ok is None and f"that of b is {text} this node's" in line
    assert len(said(dataclasses.replace(WELL, ahead=1))) == 1


def test_a_clock_that_was_set_back_by_a_day_silences_nobody(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each life of a node is newer than the last one, whatever the clock says; a node that has forgotten is told of."""
    monkeypatch.setattr(paths, "STATE", tmp_path / "state")
    first = node_id.incarnation()
    now = time.time_ns()
    monkeypatch.setattr(node_id.time, "time_ns", lambda: now - 86_400_000_000_000)
    second = node_id.incarnation()
    assert second > first
    key = bytes(32)
    receiver = Seal(key, 2, 1)
    receiver.open(Seal(key, 1, first).seal({}))
    receiver.open(Seal(key, 1, second).seal({}))
    with pytest.raises(Outlived, match=r"by 1\.0 days: if its clock was set back, restart omdiscd here"):
        receiver.open(Seal(key, 1, first - 86_400_000).seal({}))
