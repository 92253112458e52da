"""Build the nf_tables rules at home that decide which packets belong to a guest. No I/O.

Incoming packets are classified at the point where home's own sockets would get them, after home's firewall, in this order:

* To a port of the guest during a move (``gate``): queued until the guest has arrived.
* A broadcast or multicast to a UDP port that the guest may share (``shared``): to all sockets at home, and on from the guest's placeholder.
* Of a closed connection whose remaining data a previous cell still sends (``late``): to that cell.
* Of a connection that has moved (``conns``), or for a placeholder socket that reserves a port (by its mark): to the guest.
* For any other socket at home: to home, so that no host can take over what home has.
* A datagram to a leased port from which the guest has sent recently (``spoken``): to the guest.

A server may listen on a port that another guest has leased, so a second chain sees only what no guest's first chain has taken:

* Of a connection from one of the guest's leased ports (``own``): to the guest.
* The first packet to a port that nobody has: queued while the guest is asked whether it has bound the port.

The guest's outgoing packets are accepted only from its own ports and connections, with home's addresses. Sockets of an aborted copy or
of the frozen original may remain at home, and must not close connections that continue elsewhere. During a move the original sends
nothing at all (``still``): the copy's TCP timestamps continue from the dump, so a peer that had seen a later one would discard the
copy's packets as old through many retransmissions.
"""

from __future__ import annotations

import socket
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from mig.kernel.netlink import Message
from mig.network.nft import (
    ACCEPT,
    DROP,
    EQ,
    GOTO,
    GTE,
    INPUT,
    L4PROTO,
    LTE,
    MARK,
    NE,
    NETWORK,
    NFPROTO,
    OUTPUT,
    REMEMBERED,
    SOCKET_MARK,
    TRANSPARENT,
    TRANSPORT,
    R,
    Table,
    address,
    address_type,
    among,
    compare,
    its_socket,
    key,
    masked,
    meta,
    payload,
    port,
    remember,
    set_mark,
    untracked,
    verdict,
    whose,
)

_TCP, _UDP, _ICMP, _ICMP6 = (bytes([n]) for n in (6, 17, 1, 58))
_FIN, _SYN, _RST, _ACK = 1, 2, 4, 16
_PING_S, _SPOKEN_S = 60, 300
"""Seconds for which a ping reply is expected, and for which replies to a datagram go to the guest without a query."""
_LOCAL, _MULTICAST = (2).to_bytes(4, "little"), (5).to_bytes(4, "little")
AFTER_FIREWALLS, _BEFORE_TRACKING, BEFORE_ALL = 140, -310, -1000
CRIU = 0xC114
"""The mark of packets that CRIU injects to give a restored socket its peer's FIN. They are always delivered locally."""
_UNROUTED = 0x000C0000
"""The bits in which the mark of the guest's raw sockets differs from its own."""

OVERSIZED = 65480
"""The UDP length from which a queue may truncate a datagram (:mod:`mig.network.oversized`)."""

PROTOCOLS = {"tcp": 6, "udp": 17}


class Connection(NamedTuple):
    """A connection's protocol and endpoints, from the guest's point of view."""

    protocol: str
    local: tuple[str, int]
    remote: tuple[str, int]

    @property
    def family(self) -> Family:
        """The address family of the connection's endpoints."""
        return _V6 if ":" in self.local[0] else _V4


class Family(NamedTuple):
    """The constants of IPv4 or IPv6 that the rules need."""

    name: str
    number: bytes
    size: int
    """Bytes of an address."""
    source: int
    """The offset of the source address in the IP header."""
    header: int
    icmp: bytes
    protocol: int
    """The offset of the next protocol's number in the IP header."""
    type: int
    """The nft data type of an address."""


_V4 = Family("4", bytes([socket.AF_INET]), 4, 12, 20, _ICMP, 9, 7)
_V6 = Family("6", bytes([socket.AF_INET6]), 16, 8, 40, _ICMP6, 6, 8)
FAMILIES = (_V4, _V6)


def conns(f: Family) -> str:
    """The name of the set of connections."""
    return f"conns{f.name}"


def late(f: Family) -> str:
    """The name of the map from connections to the chain of the cell that has closed them."""
    return f"late{f.name}"


@lru_cache(REMEMBERED)
def of_connection(c: Connection) -> bytes:
    """Return a connection's key in the set :func:`conns` and the map :func:`late`."""
    protocol = bytes([PROTOCOLS[c.protocol]])
    return key(protocol, address(c.remote[0]), port(c.remote[1]), address(c.local[0]), port(c.local[1]))


def of_port(protocol: str, n: int) -> bytes:
    """The key of a port in the sets ``gate``, ``ports`` and ``shared``."""
    return key(bytes([PROTOCOLS[protocol]]), port(n))


@dataclass(frozen=True)
class Numbers:
    """The packet mark of one guest, and the expressions that put packets into each of its queues."""

    mark: int
    guest: bytes
    """The expression that queues a packet for the guest; the following fields do the same for the other queues."""
    datagrams: bytes
    wait: bytes
    ask: bytes


def unrouted(mark: int) -> int:
    """The mark for the raw sockets of a guest with this mark.

    The kernel routes their packets by addresses and user.  A change of the mark has them routed again, by protocol and ports too, but in
    IPv4 without the user.
    """
    return mark ^ _UNROUTED


def all_of(t: Table, n: Numbers) -> list[Message]:
    """Return the messages that create a guest's whole table."""
    made: list[Message] = [t.table()]
    for i, f in enumerate(FAMILIES):
        fields, types = (1, f.size, 2, f.size, 2), (12, f.type, 13, f.type, 13)
        made += [t.set(conns(f), 1 + 2 * i, fields, types), t.set(late(f), 2 + 2 * i, fields, types, map=True)]
    made += [t.set("gate", 5, (1, 2), (12, 13)), t.set("ports", 6, (1, 2), (12, 13)), t.set("pings", 7, (2,), (13,), forgets=_PING_S)]
    made += [t.set("spoken", 8, (2,), (13,), forgets=_SPOKEN_S), t.port_ranges("own", 9), t.set("shared", 10, (1, 2), (12, 13))]
    # A chain must exist before the rules that jump to it.
    for name, end in (("guest", n.guest), ("wait", n.wait), ("ask", n.ask)):
        made += [t.chain(name), *(_datagrams(t, n) if name == "guest" else ()), t.rule(name, end)]
    return made + _arriving(t, n) + _leaving(t, n)


def _datagrams(t: Table, n: Numbers) -> list[Message]:
    udp = meta(L4PROTO), compare(EQ, _UDP)
    return [
        t.rule("guest", *udp, meta(MARK), _its_mark(n), address_type(2), compare(EQ, _MULTICAST), verdict(ACCEPT)),  # looped in the cell
        t.rule("guest", *udp, payload(TRANSPORT, 4, 2), compare(GTE, port(OVERSIZED)), n.ask),
        t.rule("guest", *udp, *_fragment6(), n.ask),
        t.rule("guest", *_to_all(), n.ask),
        t.rule("guest", *udp, n.datagrams),
    ]


def _to_all() -> tuple[bytes, ...]:
    """Match a broadcast or multicast to a shared port."""
    return meta(L4PROTO), compare(EQ, _UDP), *_port(), among("shared"), address_type(2), compare(NE, _LOCAL)


def _fragment6() -> tuple[bytes, ...]:
    return meta(NFPROTO), compare(EQ, _V6.number), payload(NETWORK, _V6.protocol, 1), compare(EQ, b"\x2c")


@lru_cache(1)
def still(t: Table) -> list[Message]:
    """Return the rules that drop everything that home's own sockets send on the guest's connections, until the chain is cleared."""
    drop = verdict(DROP)
    return [t.rule("still", meta(NFPROTO), compare(EQ, f.number), *_connection(f, leaves=True), among(conns(f)), drop) for f in FAMILIES]


def _its_mark(n: Numbers) -> bytes:
    return compare(EQ, n.mark.to_bytes(4, "little"))


def _from_criu() -> tuple[bytes, ...]:
    return meta(MARK), compare(EQ, CRIU.to_bytes(4, "little"))


def _not_first() -> tuple[bytes, ...]:
    """Match TCP packets other than a connection's initial SYN."""
    return meta(L4PROTO), compare(EQ, _TCP), payload(TRANSPORT, 13, 1), masked(bytes([_SYN | _ACK])), compare(NE, bytes([_SYN]))


def _flags(mask: int, value: int) -> tuple[bytes, ...]:
    return payload(TRANSPORT, 13, 1), masked(bytes([mask])), compare(EQ, bytes([value]))


def _connection(f: Family, *, leaves: bool) -> tuple[bytes, ...]:
    """Load the key of the packet's connection."""
    words = f.size // 4
    remote, local = (f.source + f.size, f.source) if leaves else (f.source, f.source + f.size)
    return (
        meta(L4PROTO),
        payload(NETWORK, remote, f.size, R + 1),
        payload(TRANSPORT, 2 if leaves else 0, 2, R + 1 + words),
        payload(NETWORK, local, f.size, R + 2 + words),
        payload(TRANSPORT, 0 if leaves else 2, 2, R + 2 + 2 * words),
    )


def _port(*, source: bool = False) -> tuple[bytes, ...]:
    return meta(L4PROTO), payload(TRANSPORT, 0 if source else 2, 2, R + 1)


SYN = (meta(L4PROTO), compare(EQ, _TCP), *_flags(_SYN | _ACK, _SYN))
"""The expressions that match the initial SYN of a TCP connection."""


def _arriving(t: Table, n: Numbers) -> list[Message]:
    accept = verdict(ACCEPT)
    made = [t.chain(f"about{f.name}") for f in FAMILIES]
    made += [rule for f in FAMILIES for rule in _errors(t, f)]
    made += [t.chain("into", INPUT, AFTER_FIREWALLS), t.chain("rest", INPUT, AFTER_FIREWALLS + 1)]
    not_ours = meta(MARK), compare(NE, CRIU.to_bytes(4, "little"))
    made += [t.rule("into", meta(L4PROTO), compare(EQ, f.icmp), *not_ours, verdict(GOTO, f"about{f.name}")) for f in FAMILIES]
    to_guest, to = verdict(GOTO, "guest"), payload(TRANSPORT, 2, 2)
    for chain in ("into", "rest"):  # a packet that has waited in a queue repeats only its own chain, so the second has all of the first
        made += [
            t.rule(chain, *_from_criu(), accept),
            t.rule(chain, meta(L4PROTO), compare(NE, _TCP), compare(NE, _UDP), accept),
            t.rule(chain, *_fragment6(), payload(NETWORK, _V6.header + 2, 2), masked(b"\xff\xf8"), compare(NE, bytes(2)), accept),
            t.rule(chain, *SYN, *_port(), among("gate"), verdict(GOTO, "wait")),
            t.rule(chain, meta(L4PROTO), compare(EQ, _UDP), *_port(), among("gate"), verdict(GOTO, "wait")),
            t.rule(chain, *_to_all(), to_guest if chain == "into" else accept),
        ]
        for f in FAMILIES:
            connection = meta(NFPROTO), compare(EQ, f.number), *_connection(f, leaves=False)
            made += [t.rule(chain, *connection, whose(late(f))), t.rule(chain, *connection, among(conns(f)), to_guest)]
        made += [
            t.rule(chain, its_socket(SOCKET_MARK), _its_mark(n), to_guest),
            t.rule(chain, its_socket(TRANSPARENT), accept),  # loading it tests for a socket: packets without one continue in the chain
            t.rule(chain, meta(L4PROTO), compare(EQ, _UDP), to, among("spoken"), among("own"), to_guest),
        ]
    return [
        *made,
        t.rule("rest", *_not_first(), to, among("own"), to_guest),
        t.rule("rest", address_type(2), compare(NE, _LOCAL), accept),
        t.rule("rest", *_not_first(), accept),
        t.rule("rest", verdict(GOTO, "ask")),
    ]


def _errors(t: Table, f: Family) -> list[Message]:
    """Return the rules that pass the guest its ping replies, and the ICMP errors that quote a packet that it has sent."""
    chain, quoted, words = f"about{f.name}", 8, f.size // 4
    kind = payload(TRANSPORT, 0, 1)
    errors = (3, 11, 12) if f is _V4 else (1, 2, 3, 4)
    answer = b"\0" if f is _V4 else b"\x81"
    protocol = payload(TRANSPORT, quoted + f.protocol, 1)
    ports = quoted + f.header
    local = payload(TRANSPORT, ports, 2, R + 1)
    return [
        t.rule(chain, kind, compare(EQ, answer), payload(TRANSPORT, 4, 2), among("pings"), verdict(GOTO, "guest")),
        t.rule(chain, kind, *(compare(NE, bytes([e])) for e in errors), verdict(ACCEPT)),
        t.rule(
            chain, protocol,
            payload(TRANSPORT, quoted + f.source + f.size, f.size, R + 1), payload(TRANSPORT, ports + 2, 2, R + 1 + words),
            payload(TRANSPORT, quoted + f.source, f.size, R + 2 + words), payload(TRANSPORT, ports, 2, R + 2 + 2 * words),
            among(conns(f)), verdict(GOTO, "guest"),
        ),
        t.rule(chain, protocol, local, among("ports"), verdict(GOTO, "guest")),
        t.rule(chain, payload(TRANSPORT, ports, 2), among("own"), verdict(GOTO, "guest")),
        t.rule(chain, protocol, compare(EQ, _UDP), local, among("gate"), verdict(GOTO, "wait")),  # the guest is frozen at home
    ]  # fmt: skip


def _leaving(t: Table, n: Numbers) -> list[Message]:
    accept, drop = verdict(ACCEPT), verdict(DROP)
    made = [t.chain(name) for name in ("said", "said4", "said6", "own4", "own6", "still")]
    for f in FAMILIES:
        chain = f"said{f.name}"
        # A later fragment has no ports; the verdict on the first one decides whether the packet is reassembled.
        part = (
            (payload(NETWORK, 6, 2), masked(b"\x1f\xff"), compare(NE, b"\0\0"))
            if f is _V4
            else (payload(NETWORK, 6, 1), compare(EQ, b"\x2c"))
        )
        made += [
            t.rule(chain, meta(L4PROTO), compare(EQ, f.icmp), payload(TRANSPORT, 0, 1), compare(GTE, b"\x85"), compare(LTE, b"\x89"), drop),
            t.rule(
                chain,
                meta(L4PROTO),
                compare(EQ, f.icmp),
                payload(TRANSPORT, 0, 1),
                compare(EQ, b"\x08" if f is _V4 else b"\x80"),
                payload(TRANSPORT, 4, 2),
                remember("pings"),
            ),
            t.rule(chain, meta(L4PROTO), compare(EQ, f.icmp), accept),
            t.rule(chain, *part, accept),
            # Home's conntrack has not seen the SYN, and a firewall may drop an unsolicited SYN-ACK.
            t.rule(chain, meta(L4PROTO), compare(EQ, _TCP), *_flags(_SYN | _ACK, _SYN | _ACK), untracked()),
            t.rule(chain, *_connection(f, leaves=True), among(conns(f)), accept),
            t.rule(chain, verdict(GOTO, "said")),
            t.rule(f"own{f.name}", *_connection(f, leaves=True), among(conns(f)), drop),
        ]
    made += [
        t.rule("said", meta(L4PROTO), compare(NE, _TCP), compare(NE, _UDP), drop),
        t.rule("said", *_port(source=True), among("ports"), accept),
        # A guest that has left home runs before its ports are reserved.
        t.rule("said", meta(L4PROTO), compare(EQ, _UDP), *_port(source=True), among("gate"), accept),
        t.rule("said", meta(L4PROTO), compare(EQ, _UDP), payload(TRANSPORT, 0, 2), among("own"), remember("spoken")),
        t.rule("said", payload(TRANSPORT, 0, 2), among("own"), accept),
        t.rule("said", *_not_first(), drop),
        t.rule("said", verdict(GOTO, "ask")),
        t.chain("route", OUTPUT, BEFORE_ALL, kind="route"),
        t.rule("route", meta(MARK), compare(EQ, unrouted(n.mark).to_bytes(4, "little")), set_mark(n.mark)),
        t.chain("out", OUTPUT, _BEFORE_TRACKING),
        t.rule("out", *_from_criu(), accept),
        t.rule("out", meta(MARK), _its_mark(n), address_type(1), compare(NE, _LOCAL), drop),
    ]  # fmt: skip
    made += [
        t.rule("out", meta(MARK), _its_mark(n), meta(NFPROTO), compare(EQ, f.number), verdict(GOTO, f"said{f.name}")) for f in FAMILIES
    ]
    for flag in (_FIN, _RST):
        for f in FAMILIES:
            made.append(
                t.rule("out", meta(L4PROTO), compare(EQ, _TCP), *_flags(flag, flag), meta(NFPROTO), compare(EQ, f.number),
                       verdict(GOTO, f"own{f.name}"))
            )  # fmt: skip
    made.append(t.rule("out", meta(L4PROTO), compare(EQ, _TCP), verdict(GOTO, "still")))
    return made
