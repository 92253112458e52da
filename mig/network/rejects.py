"""Build the rules that let a guest receive the ICMP error or reset with which home's firewall rejects its packet. No I/O.

That reply shares the rejected packet's unconfirmed conntrack entry, and the kernel drops such a packet instead of queueing it, so the
guest would wait for a timeout. The rules replace the reply with a duplicate, which has no entry.
"""

from __future__ import annotations

from mig.kernel.netlink import Message
from mig.network import nft
from mig.network.nft import ACCEPT, DROP, EQ, INPUT, MARK, NETWORK, Table, compare, meta, payload, verdict
from mig.network.rules import AFTER_FIREWALLS, FAMILIES

_TO_COPY = 0x00050000
"""The bits in which the mark of such an answer differs from the guest's."""


def rules(table: Table, mark: int) -> list[Message]:
    """Return the rules for the guest with this table and mark. Duplicating packets needs a separate table for each address family."""
    mark ^= _TO_COPY
    made = [table.rule("guest", *nft.unconfirmed_reply(), nft.set_mark(mark), verdict(ACCEPT), first=True)]
    for f in FAMILIES:
        t = table.of(f.number[0])
        copy = nft.set_mark(0), payload(NETWORK, f.source + f.size, f.size), nft.send_copy(), verdict(DROP)
        made += [t.table(), t.chain("rejects", INPUT, AFTER_FIREWALLS + 2)]
        made.append(t.rule("rejects", meta(MARK), compare(EQ, mark.to_bytes(4, "little")), *copy))
    return made
