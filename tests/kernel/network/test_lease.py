"""Leases of ephemeral ports: disjoint, never empty, and given back."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
from pathlib import Path

from mig.network import lease, portset
from mig.network.lease import Lease


def test_each_of_many_guests_gets_ports_though_the_first_wants_all(tmp_path: Path) -> None:
    with contextlib.ExitStack() as stack:
        leases = [stack.enter_context(contextlib.closing(Lease(tmp_path)))]
        leases[0].adjust(65536)
        leases += [stack.enter_context(contextlib.closing(Lease(tmp_path))) for _ in range(lease.GUESTS - 1)]
        assert min(one.lent.bit_count() for one in leases) >= lease.LEAST
        assert not any(a.held & b.held for a, b in itertools.combinations(leases, 2))
    assert list(tmp_path.iterdir()) == []


def test_two_guests_can_have_ten_thousand_each(tmp_path: Path) -> None:
    with contextlib.closing(Lease(tmp_path)) as first, contextlib.closing(Lease(tmp_path)) as second:
        first.adjust(12288)
        second.adjust(12288)
        assert min(first.lent.bit_count(), second.lent.bit_count()) > 10_000


def test_a_recalled_port_goes_to_another_guest_only_when_it_is_unused(tmp_path: Path) -> None:
    with contextlib.closing(Lease(tmp_path)) as first, contextlib.closing(Lease(tmp_path)) as second:
        had = first.lent
        busy = portset.of_ports([portset.ranges(had)[-1][1]])
        first.recall(0)
        second.adjust(65536)
        assert not second.lent & had
        first.release(busy)
        second.adjust(65536)
        assert second.lent & had
        assert first.held == portset.of([first.base]) | busy
        assert not second.lent & first.held


def test_the_block_of_an_agent_of_version_0_1_is_respected(tmp_path: Path) -> None:
    with (tmp_path / "10240").open("w") as old:
        fcntl.flock(old, fcntl.LOCK_EX)
        with contextlib.closing(Lease(tmp_path)) as new:
            new.adjust(65536)
            assert portset.ranges(new.lent)[0][0] == 10240 + 176
