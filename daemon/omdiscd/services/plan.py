"""What nodes advertise about their services, and the shares of new connections that follow from it. No I/O."""

from __future__ import annotations

import base64
import struct
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from mig.economy.price import NodeView, added
from mig.model import NodeInfo
from mig.service_config import PROTOCOLS, Port

SLOTS = 1000
"""The number of slots among which new connections are drawn."""
_HEAD, _PORT = struct.Struct("!I6sB"), struct.Struct("!BH")
_FRONT = 0x80

Flow = tuple[str, int, int]
"""A TCP connection to the service address: the client's address, the client's port and the service's port."""


class Advert(NamedTuple):
    """A node's state for one service: the MAC address of its interface, whether it is the front, and the ports on which it listens."""

    mac: str
    is_front: bool
    listening: frozenset[Port]


class Member(NamedTuple):
    """A node that has the service configured."""

    node: NodeInfo
    advert: Advert


def encode(adverts: Mapping[int, Advert]) -> str:
    """Encode adverts, by service key, for :attr:`mig.model.NodeInfo.serves`."""
    data = b""
    for key, a in sorted(adverts.items()):
        data += _HEAD.pack(key, bytes.fromhex(a.mac.replace(":", "")), len(a.listening) | _FRONT * a.is_front)
        data += b"".join(_PORT.pack(PROTOCOLS.index(p.protocol), p.number) for p in sorted(a.listening))
    return base64.b64encode(data).decode()


def decode(text: str) -> dict[int, Advert]:
    """Invert :func:`encode`; malformed text advertises nothing."""
    adverts = {}
    try:
        data = base64.b64decode(text, validate=True)
        while data:
            key, mac, flags = _HEAD.unpack_from(data)
            end = _HEAD.size + (flags & ~_FRONT) * _PORT.size
            ports = frozenset(Port(PROTOCOLS[protocol], number) for protocol, number in _PORT.iter_unpack(data[_HEAD.size : end]))
            adverts[key], data = Advert(mac.hex(":"), bool(flags & _FRONT), ports), data[end:]
    except (ValueError, IndexError, struct.error):
        return {}
    return adverts


def members(key: int, nodes: Iterable[NodeInfo]) -> list[Member]:
    """Return the nodes that advertise the service ``key`` and are not known to be gone, by node id."""
    found = [Member(n, a) for n in nodes if n.serves and n.state in ("alive", "suspect") and (a := decode(n.serves).get(key))]
    return sorted(found, key=lambda m: m.node.id)


def shares(port: Port, among: Sequence[Member]) -> list[tuple[Member, int]]:
    """Divide :data:`SLOTS` among the members that listen on ``port``, in inverse proportion to the price of one more thread on each.

    Nodes that accept no guests, and then suspect nodes, are used only if there is no other.
    """
    listening = [m for m in among if port in m.advert.listening]
    alive = [m for m in listening if m.node.state == "alive"] or listening
    chosen = [m for m in alive if m.node.accepting] or alive
    weights = [1 / added(NodeView.of(m.node), 1, 0, len(among)) for m in chosen]
    ends = [round(SLOTS * sum(weights[: i + 1]) / sum(weights)) for i in range(len(chosen))]
    return [(m, end - start) for m, start, end in zip(chosen, [0, *ends], ends, strict=False) if end > start]


def may_be_front(me: NodeInfo, among: Sequence[Member]) -> bool:
    """Return whether this node stands for election. A node that is being drained does so only if all others are drained too."""
    return me.accepting or not any(m.node.accepting and m.node.state == "alive" for m in among if m.node.id != me.id)


def predecessor(me: int, among: Sequence[Member]) -> Member | None:
    """Return the member whose connections node ``me`` keeps a list of: the previous one in the ring of node ids."""
    others = [m for m in among if m.node.id != me]
    return max(others, key=lambda m: (m.node.id < me, m.node.id), default=None)
