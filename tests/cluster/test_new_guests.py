"""A host knows a guest from its first instruction, not from omdiscd's next scan for keepers."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest


@pytest.mark.thorough
def test_a_host_lists_a_guest_as_soon_as_it_runs(lab: LabUnderTest) -> None:
    for n in range(4):  # a scan may happen to find one of them
        pid = lab.spawn("n1", ["mosrun", "-N", "n2", "sh", "-c", f": > /tmp/new-guest-{n}; exec sleep 600"])
        lab.wait_for(lab.path("n1", f"/tmp/new-guest-{n}").exists, "it runs")
        assert [g["state"] for g in lab.guests("n2") if g["pid"] == pid] == ["running"]


@pytest.mark.thorough
def test_max_guests_holds_for_guests_that_arrive_together(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", "--set", "max_guests=1", nodes=2)
    job = "mosrun -q -N n2 sh -c 'if [ -d /.cell ]; then echo away; else echo home; fi >> /tmp/places; exec sleep 600'"
    lab.spawn("n1", f"for i in 1 2 3; do {job} & done; wait")
    places = lab.path("n1", "/tmp/places")
    lab.wait_for(lambda: places.exists() and len(places.read_text().split()) == 3, "all have started")
    assert sorted(places.read_text().split()) == ["away", "home", "home"]
