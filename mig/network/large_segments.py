"""Send a guest's large TCP segments from home unsegmented, so that home's interface segments them as it does for local sockets.

A raw socket accepts only MTU-sized packets, so 64 KiB would traverse home's rules and routes 45 times. A packet socket accepts whole
segments, but bypasses all rules. So the relay sends them to the loopback interface with a special mark, where a rule duplicates each as
a locally generated packet and drops the original. The duplicate gets the guest's mark before any other rule sees it, and then takes the
same path as all the guest's packets.

The kernel routes such a duplicate by destination only, and hides it from connection tracking. Changing its mark reroutes it, through
IPsec too. Assigning it a conntrack zone exposes it to firewalls and NAT again, at the cost of enabling connection tracking at home.

The duplicate has no socket, so no rule can identify its sender. This path is disabled once home has such a rule
(:mod:`mig.network.policy`).
"""

from __future__ import annotations

import socket

from mig.kernel.netlink import Message
from mig.network import nft
from mig.network.nft import DROP, EQ, MARK, NETWORK, OUTPUT, PREROUTING, Table, compare, meta, payload, verdict
from mig.network.rules import BEFORE_ALL, FAMILIES, Family

_ON_ITS_WAY = 0x00030000
"""The bits in which a segment's mark differs from the guest's, until the segment has been duplicated."""
_SOL_PACKET, _VNET_HEADER = 263, 15


def way_out(table: Table, mark: int) -> socket.socket:
    """Create the rules, which are removed with ``table``, and return the relay's packet socket. Raises ``OSError`` without kernel
    support.
    """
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
