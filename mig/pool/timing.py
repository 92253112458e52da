"""The intervals and limits of the gossip, in seconds and counts, each with its reason."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Self

from mig.records import record

if TYPE_CHECKING:
    from mig.config import Config


@record(frozen=True)
class Timing:
    """One pool's intervals; they need not be equal on all nodes."""

    # Steady interval of hellos to the group and to seeds that are not alive.  The group's is stretched in large pools, so that all nodes
    # together send about 4 in this time.
    hello_s: float = 5.0
    # Interval at which a node tells its load, and in which it sends `fanout` datagrams, evenly spread: an entry then makes several hops
    # in one interval.  Shorter: fresher loads, bytes grow with 1/interval.
    gossip_s: float = 1.0
    # Datagrams in each interval, each to one random node.  While the whole vector fits into one (about 90 nodes), one is enough, since a
    # probe and its answer carry it too; three as long as there is a rumour to tell.
    fanout: int = 10
    small_fanout: int = 3
    # The probe interval and the timeout for a reply (times Lifeguard's awareness, 1 to 9). As in memberlist: a LAN answers in 1 ms, but a
    # node with busy CPUs may need half a second.
    probe_s: float = 1.0
    timeout_s: float = 0.5
    # A probe is sent so often while it is not answered, evenly over `probe_s`: one lost datagram must not accuse anybody.  In a pool of n
    # nodes n probes a second may fail, and each failure is told to all.  1: as SWIM.
    pings: int = 4
    # Of so many nodes that are due, the one with the oldest entry is probed: silence attracts probes.  1: plain round robin, as SWIM.
    choices: int = 4
    # Others asked to probe a node that did not answer us: its trouble may be the path between us.
    helpers: int = 3
    # How long a suspect node may show that it lives: `dead_s` when nobody else suspects it, down to `suspect_s` when others do too.
    suspect_s: float = 4.0
    dead_s: float = 8.0
    # The same for a node whose kernel still answers a TCP connection: its daemon is starved or stopped, the machine is not gone.
    stalled_s: float = 45.0
    # For this long such a node is only probed again, not suspected. Otherwise a daemon that waits for a CPU would flap between suspect and
    # alive, and each change would be gossiped. Longer: stalls are detected later. A node whose kernel is silent too is suspected at once.
    busy_s: float = 4.0
    # A rumour is sent retransmit x log10(nodes + 1) times by everybody who hears it.  As memberlist: beyond it, repair is cheaper.
    retransmit: int = 4
    # Interval of comparing digests with a random node.
    repair_s: float = 10.0
    # For so long after the start hellos go out each interval, so that a pool that is switched on at once finds itself.
    early_s: float = 5.0
    # A tick that is later than this means that this node was suspended, so no other node is suspected for the gap.
    slept_s: float = 2.0
    # For this long after returning from the dead, a node's reports of deaths are not believed unless our own probe has failed: in a
    # partition, each side declares the other dead. This exceeds the time that a large pool needs to heal.
    returned_s: float = 60.0
    forget_s: float = 3600.0
    # Whether a fresh load entry, or any datagram of its own, clears a suspect: without it (plain SWIM) only its refutation does.
    evidence: bool = True
    # Whether a node that knows a suspicion only by rumour declares the death when it expires, as in SWIM. Otherwise only nodes whose own
    # probe failed do.
    hearsay: bool = False
    # Whether an unresponsive node is tested with a TCP connection before it is declared dead.
    knock: bool = True
    # Whether load entries are told at all, and whether death and leave are passed on at once instead of with the next gossip.
    loads: bool = True
    urgent: bool = True
    # After an urgent datagram, further urgent news is batched for this long: isolated news is not delayed, and a burst shares datagrams.
    # Longer: fewer datagrams when a partition heals, but later news.
    gather_s: float = 0.05
    # memberlist lets the suspicion time grow with the pool: suspect_s x max(1, log10(nodes)).
    grows: bool = False

    @classmethod
    def of(cls, config: Config) -> Self:
        """Derive the intervals from a node's configuration. The probe timeout never drops below what a busy node needs."""
        probe = max(0.8, config.gossip_s)
        return cls(
            hello_s=config.hello_s, gossip_s=config.gossip_s, fanout=config.fanout, small_fanout=min(3, config.fanout),
            probe_s=probe, timeout_s=probe / 2, suspect_s=config.suspect_s, dead_s=config.dead_s,
            forget_s=config.forget_s,
        )  # fmt: skip

    def suspicion(self, nodes: int) -> tuple[float, float]:
        """Shortest and longest suspicion in a pool of ``nodes``."""
        scale = max(1.0, math.log10(max(1, nodes))) if self.grows else 1.0
        return self.suspect_s * scale, self.dead_s * scale

    def transmissions(self, nodes: int) -> int:
        """How often one node passes one rumour on."""
        return self.retransmit * math.ceil(math.log10(nodes + 1))


def memberlist() -> Timing:
    """The published defaults of hashicorp/memberlist (``DefaultLANConfig``): probe 1 s, timeout 500 ms, 3 indirect checks, suspicion
    multipliers 4 and 6, gossip every 200 ms to 3 nodes, retransmit 4, push-pull every 30 s.  It tells no loads."""
    return Timing(
        gossip_s=0.2, fanout=3, small_fanout=3, probe_s=1.0, timeout_s=0.5, pings=1, choices=1, helpers=3, suspect_s=4.0, dead_s=24.0,
        retransmit=4, repair_s=30.0, evidence=False, hearsay=True, knock=False, loads=False, urgent=False, grows=True,
    )  # fmt: skip
