"""Record when a guest last had TCP traffic with anything but itself, because a restart from a checkpoint cannot undo that.

A rule refreshes the timeout of one set element, so the element's remaining time shows when the last such packet arrived.
"""

from __future__ import annotations

import contextlib
import struct
import time

from mig.kernel.netlink import APPEND, NETFILTER, Message, Netlink, attributes, text
from mig.network import nft
from mig.network.nft import EQ, NE, compare, masked, meta, payload

_SET, _TIMEOUT_S = "contact", 30 * 24 * 3600
_TCP, _RST, _ACK = b"\x06", 4, 16
_GET_ELEMENTS, _INET, _ELEMENTS, _EXPIRATION = 10 << 8 | 13, 1, 3, 5


def rules(t: nft.Table, mark: int) -> list[Message]:
    """Return the set and rule for a guest whose own packets have this ``mark``. The rule precedes those that queue packets for the
    guest.
    """
    tcp = meta(nft.L4PROTO), compare(EQ, _TCP)
    of_connection = *tcp, payload(nft.TRANSPORT, 13, 1), masked(bytes([_ACK | _RST])), compare(EQ, bytes([_ACK]))
    from_other = meta(nft.MARK), compare(NE, mark.to_bytes(4, "little"))
    kind, flags, body = t.rule("guest", *of_connection, *from_other, meta(nft.L4PROTO), nft.remember(_SET))
    return [t.set(_SET, 1, (1,), (12,), forgets=_TIMEOUT_S), (kind, flags & ~APPEND, body)]


def last(t: nft.Table) -> float:
    """Return the wall time of the guest's last external TCP packet, or 0 if there was none. Raises ``OSError``."""
    with contextlib.closing(Netlink(NETFILTER)) as link:
        for _, body in link.dump(_GET_ELEMENTS, struct.pack(">BBH", _INET, 0, 0) + text(1, t.name) + text(2, _SET)):
            for _, element in attributes(dict(attributes(body[4:])).get(_ELEMENTS, b"")):
                return time.time() - _TIMEOUT_S + int.from_bytes(dict(attributes(element))[_EXPIRATION], "big") / 1000
    return 0.0
