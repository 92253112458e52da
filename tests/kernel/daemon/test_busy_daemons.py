"""A daemon that is short of CPU neither accuses its peers nor makes their orders fail."""

import asyncio
import signal
import socket
import threading

import pytest
from omdiscd.gossip.sockets import Binding, GossipSockets

from tests.support.kernel.daemon_lab import PORT, base, nodes, sleeper
from tests.support.waiting import PATIENCE, until

__all__ = ["base", "nodes", "sleeper"]


@pytest.mark.thorough
def test_an_order_waits_for_a_suspect_node_to_answer(nodes, sleeper):
    n1, n2 = nodes
    n1.stop()
    n1.config.write_text(n1.config.read_text().replace("suspect_s = 0.6\ndead_s = 1.2", "suspect_s = 30\ndead_s = 60\npatience = 6"))
    n1.start()
    until(lambda: n1.states().get("n2") == "alive")
    n2.process.send_signal(signal.SIGSTOP)
    resume = threading.Timer(1, n2.process.send_signal, [signal.SIGCONT])
    try:
        until(lambda: n1.states()["n2"] == "suspect")
        resume.start()
        reasons = n1.ask("migrate", pid=sleeper.pid, to="n2", dry_run=True)["result"]["reasons"]
    finally:
        resume.cancel()
        n2.process.send_signal(signal.SIGCONT)
    assert not [r for r in reasons if "suspect" in r]


def test_a_backlog_of_datagrams_is_read_in_one_pass_of_the_event_loop():
    async def first_pass():
        got, some = [], asyncio.Event()
        sockets = GossipSockets(Binding("127.0.0.1", "", []), PORT, lambda data, *_: (got.append(data[0]), some.set()))
        sockets.open()
        with socket.socket(type=socket.SOCK_DGRAM) as peer:
            for n in range(20):
                peer.sendto(bytes([n]), ("127.0.0.1", PORT))
        await asyncio.wait_for(some.wait(), PATIENCE)
        sockets.close()
        return got

    assert asyncio.run(first_pass()) == list(range(20))
