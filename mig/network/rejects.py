"""The answer of home's firewall to a packet that it rejects, an ICMP error or a reset, reaches the guest.  Nothing is done here.

That answer shares the unconfirmed conntrack entry of the rejected packet, and the kernel drops such a packet instead of queueing it: the
guest would wait for a timeout.  So it is replaced with a copy, which has no entry.
"""

from __future__ import annotations

from mig.kernel.netlink import Message
from mig.network import nft
from mig.network.nft import ACCEPT, DROP, EQ, INPUT, MARK, NETWORK, Table, compare, meta, payload, verdict
from mig.network.rules import AFTER_FIREWALLS, FAMILIES

_TO_COPY = 0x00050000
"""The bits in which the mark of such an answer differs from the guest's."""


def rules(table: Table, mark: int) -> list[Message]:
    """For the guest with this table and mark.  Only a table of one family can copy packets."""
    mark ^= _TO_COPY
    made = [table.rule("guest", *nft.unconfirmed_reply(), nft.set_mark(mark), verdict(ACCEPT), first=True)]
    for f in FAMILIES:
        t = table.of(f.number[0])
        copy = nft.set_mark(0), payload(NETWORK, f.source + f.size, f.size), nft.send_copy(), verdict(DROP)
        made += [t.table(), t.chain("rejects", INPUT, AFTER_FIREWALLS + 2)]
        made.append(t.rule("rejects", meta(MARK), compare(EQ, mark.to_bytes(4, "little")), *copy))
    return made
