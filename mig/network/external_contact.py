"""Record when a guest last had traffic with anything but itself, because a restart from a checkpoint cannot undo that.

A rule refreshes the timeout of the protocol's set element, so its remaining time shows when the last such packet passed.
"""

from __future__ import annotations

import contextlib
import struct
import time

from mig.kernel.netlink import APPEND, NETFILTER, Message, Netlink, attributes, text
from mig.network import nft
from mig.network.nft import EQ, NE, compare, masked, meta, payload

_SET, _TIMEOUT_S = "contact", 30 * 24 * 3600
_TCP, _UDP, _RST, _ACK = b"\x06", b"\x11", 4, 16
_DESTINATION, _LOCAL = 2, (2).to_bytes(4, "little")
_QUERY_PORTS = (53, 5353, 5355, 123)
"""The UDP ports of name and time servers, whose queries may be repeated."""
_GET_ELEMENTS, _INET, _ELEMENTS, _EXPIRATION = 10 << 8 | 13, 1, 3, 5


def rules(t: nft.Table, mark: int) -> list[Message]:
    """Return the set and rules for a guest whose packets and placeholders have this ``mark``. Each rule comes first in its chain."""
    tcp = meta(nft.L4PROTO), compare(EQ, _TCP)
    of_connection = *tcp, payload(nft.TRANSPORT, 13, 1), masked(bytes([_ACK | _RST])), compare(EQ, bytes([_ACK]))
    is_guests, is_others = (compare(operator, mark.to_bytes(4, "little")) for operator in (EQ, NE))
    sent = meta(nft.MARK), is_guests, *_datagram(peer_port_at=2)
    matches = [
        ("guest", (*of_connection, meta(nft.MARK), is_others)),
        ("guest", (*_datagram(peer_port_at=0), meta(nft.MARK), is_others)),
        ("out", (*sent, nft.address_type(_DESTINATION), compare(NE, _LOCAL))),
        ("into", (*sent, nft.its_socket(nft.SOCKET_MARK), is_others)),
    ]
    made = (t.rule(chain, *match, meta(nft.L4PROTO), nft.remember(_SET)) for chain, match in matches)
    return [t.set(_SET, 1, (1,), (12,), forgets=_TIMEOUT_S), *((kind, flags & ~APPEND, body) for kind, flags, body in made)]


def _datagram(*, peer_port_at: int) -> tuple[bytes, ...]:
    """Match a datagram that is neither a query nor its answer."""
    is_no_query = (compare(NE, nft.port(port)) for port in _QUERY_PORTS)
    return meta(nft.L4PROTO), compare(EQ, _UDP), payload(nft.TRANSPORT, peer_port_at, 2), *is_no_query


def last(t: nft.Table) -> float:
    """Return the wall time of the guest's last external packet, or 0 if there was none. Raises ``OSError``."""
    left_ms = []
    with contextlib.closing(Netlink(NETFILTER)) as link:
        for _, body in link.dump(_GET_ELEMENTS, struct.pack(">BBH", _INET, 0, 0) + text(1, t.name) + text(2, _SET)):
            for _, element in attributes(dict(attributes(body[4:])).get(_ELEMENTS, b"")):
                left_ms.append(int.from_bytes(dict(attributes(element))[_EXPIRATION], "big"))
    return time.time() - _TIMEOUT_S + max(left_ms) / 1000 if left_ms else 0.0
