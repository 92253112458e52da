"""The way out of home for a guest's large segments of TCP, which home's card cuts, as it does for home's own sockets.

A raw socket takes no more than a cable does, so 64 KiB would pass home's rules and routes 45 times.  A packet socket takes them whole, but
past all rules.  So the relay sends them to the loopback device with a mark of their own, where a rule sends a copy as home's own and drops
the original.  The copy gets the guest's mark before any other rule looks at it, and goes the way of all that the guest says.

The kernel routes such a copy by its destination alone, and hides it from connection tracking.  The change of the mark has it routed anew,
through IPsec too; and to put it into a zone of tracking shows it to firewalls and NAT again, though that has home track connections even
where no firewall asks for it.

The copy has no socket, so no rule can tell who sent it.  This way is closed once home has such a rule (:mod:`mig.network.policy`).
"""

from __future__ import annotations

import socket

from mig.kernel.netlink import Message
from mig.network import nft
from mig.network.nft import DROP, EQ, MARK, NETWORK, OUTPUT, PREROUTING, Table, compare, meta, payload, verdict
from mig.network.rules import BEFORE_ALL, FAMILIES, Family

_ON_ITS_WAY = 0x00030000
"""The bits in which the mark of a segment differs from the guest's until it is home's own."""
_SOL_PACKET, _VNET_HEADER = 263, 15


def way_out(table: Table, mark: int) -> socket.socket:
    """Make the rules beside ``table``, with which they end; the socket for the relay.  Raises ``OSError`` where this kernel cannot."""
    s = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)  # of no protocol, so nothing arrives
    try:
        s.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark ^ _ON_ITS_WAY)
        s.setsockopt(_SOL_PACKET, _VNET_HEADER, 1)
        table.make(m for f in FAMILIES for m in _rules(table.of(f.number[0]), f, mark))
    except BaseException:
        s.close()
        raise
    return s


def _rules(t: Table, f: Family, mark: int) -> list[Message]:
    ours = meta(MARK), compare(EQ, (mark ^ _ON_ITS_WAY).to_bytes(4, "little"))
    return [
        t.table(),
        t.chain("turn", PREROUTING, BEFORE_ALL),
        t.rule("turn", *ours, payload(NETWORK, f.source + f.size, f.size), nft.send_copy(), verdict(DROP)),
        t.chain("own", OUTPUT, BEFORE_ALL, kind="route"),
        t.rule("own", *ours, nft.tracked(), nft.set_mark(mark)),
    ]
