"""Only standard signals that have waited together are merged."""

import signal
import socket

import pytest

from mig import wire
from mig.cell.children.floods import FloodFilter
from mig.messages.children import Origin
from mig.messages.home import Signal


@pytest.mark.parametrize(("sig", "count", "least", "most"), [(signal.SIGUSR1, 2, 2, 2), (signal.SIGUSR1, 200, 1, 20), (34, 200, 200, 200)])
def test_the_last_of_a_flood_is_delivered(sig: int, count: int, least: int, most: int) -> None:
    m = Signal(sig=int(sig), sender=1 << 22, origin=Origin(pid=1 << 22, uid=1 << 31, value=1 << 63)).to_map()
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall((packet := wire.dumps(m)) * count)
        floods = FloodFilter(ours)
        absorbed = [floods.absorbs(wire.unpack(ours.recv(len(packet)))) for _ in range(count)]
    assert least <= absorbed.count(False) <= most and not absorbed[-1]


def test_serial_numbers_do_not_keep_sigconts_apart() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(bytes(1024))
        floods = FloodFilter(ours)
        assert [floods.absorbs(Signal(sig=int(signal.SIGCONT), serial=n).to_map()) for n in (1, 2)] == [False, True]
