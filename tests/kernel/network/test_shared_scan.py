"""An agent skips its scan of home only if another's has just had the same result."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time

import pytest

from mig import paths
from mig.kernel import ipc, netlink
from mig.network import home_names
from mig.network.home_names import Poller
from mig.network.shared_scan import SharedScan
from mig.network.used_ports import PortUsage, bind_tcp


@pytest.fixture(autouse=True)
def quiet_home(tmp_path, monkeypatch):
    monkeypatch.setattr(paths, "RUN", tmp_path)
    monkeypatch.setattr(home_names, "_BOUND_AGE_S", 3600)
    monkeypatch.setattr(ipc, "objects", list)  # other tests create some
    monkeypatch.setattr(ipc, "queues", list)
    with netlink.entered():
        yield


def _is_confirmed_by_another(poller):
    since = time.monotonic()
    assert not poller.is_confirmed(since)
    Poller(lambda _: set()).now()
    return poller.is_confirmed(since)


@pytest.mark.parametrize(("family", "address"), [(socket.AF_UNIX, "\0name"), (socket.AF_INET, ("", 80)), (socket.AF_INET6, ("", 80))])
def test_only_an_equal_result_confirms(family, address):
    poller = Poller(lambda _: set())
    empty = poller.now()
    assert _is_confirmed_by_another(poller)
    with socket.create_server(address, family=family):
        assert not _is_confirmed_by_another(poller)
        assert poller.now() != empty
        assert _is_confirmed_by_another(poller)
    assert not _is_confirmed_by_another(poller)


def test_a_port_that_is_no_longer_the_guests_needs_a_scan():
    own = {80}
    poller = Poller(lambda _: set(own))
    with socket.create_server(("", 80)):
        assert not poller.now().ports and _is_confirmed_by_another(poller)
        own.clear()
        assert not _is_confirmed_by_another(poller)
        assert poller.now().ports == [("0.0.0.0", 80)]


def test_the_keeper_hears_of_a_change_that_a_moves_scan_has_seen_first(monkeypatch):
    monkeypatch.setattr(home_names, "last_beat", lambda _: 0.0)  # each scan stays confirmed

    async def main():
        poller, told = Poller(lambda _: set()), asyncio.Queue()
        following = asyncio.create_task(poller.follow(poller.now, told.put_nowait, lambda: True))
        assert not (await told.get()).taken.ports
        with socket.create_server(("", 80)):
            poller.now()
            async with asyncio.timeout(60):
                assert (await told.get()).taken.ports == [("0.0.0.0", 80)]
        following.cancel()

    asyncio.run(main())


def test_an_unfinished_scan_confirms_nothing():
    ours = SharedScan("x")
    ours.run(list)
    since = time.monotonic()
    assert SharedScan("x").run(lambda: (ours.is_under_way(since), ours.is_confirmed(since))) == (True, False)
    assert not ours.is_under_way(since)


@pytest.mark.parametrize("damage", [lambda f: None, lambda f: f.write_bytes(b"x"), lambda f: f.mkdir()], ids=["gone", "short", "unusable"])
def test_an_agent_scans_for_itself_without_the_file(tmp_path, damage):
    scan = SharedScan("x")
    scan.run(list)
    (tmp_path / "scan-x").unlink()
    damage(tmp_path / "scan-x")
    since = time.monotonic()
    assert not scan.is_confirmed(since)
    assert scan.run(list) == [] and scan.is_confirmed(since)


def test_one_dump_lists_the_listeners_of_both_families():
    with (
        socket.create_server(("", 80)), socket.create_server(("", 81), family=socket.AF_INET6), bind_tcp("::", 83, reuse=False),
        socket.create_server(("", 82), family=socket.AF_INET6, dualstack_ipv6=True), contextlib.closing(PortUsage()) as census,
    ):  # fmt: skip
        assert census.bound("tcp") == {("tcp", "0.0.0.0", 80), ("tcp", "::", 81), ("tcp", "::", 82), ("tcp", "0.0.0.0", 82)}
