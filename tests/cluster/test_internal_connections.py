"""Connections with both ends in one tree keep their data on every hop, and so do unread datagrams."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab import round_trip

OBJECTS = ["network.full", "network.closed_with_data", "network.reset", "network.unread_of_both_families"]


@pytest.mark.thorough
def test_unread_and_unsent_data_survives_every_hop(lab: Any) -> None:
    round_trip.install(lab.lab)
    round_trip.go_round(lab.lab, round_trip.chosen(OBJECTS), 1000)
