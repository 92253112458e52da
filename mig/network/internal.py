"""Connections with both ends in one process tree. They stay inside the cell, so they depend on neither home's ports nor its addresses.

This makes it possible to checkpoint such a tree: both ends roll back together, whatever has happened at home since.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterable

from mig.kernel import netlink
from mig.kernel.netlink import ACK, CREATE, REQUEST, ROUTE, Message, Netlink, attribute
from mig.network import nft
from mig.network.nft import DROP, EQ, GOTO, NE, NETWORK, TRANSPORT, R, among, compare, meta, payload, verdict
from mig.network.rules import CRIU, FAMILIES, Connection, Family, of_port
from mig.network.sockets import CLOSE_WAIT, CLOSING, LAST_ACK, SYN_SENT, Inet, listening, plain_address

_TCP, _MARK = b"\x06", CRIU.to_bytes(4, "little")
_AFTER_DEAF = -350
"""Priority of our chain: after that of :meth:`mig.network.cell_rules.CellRules.deafen`."""
_DESTINATION, _LOCAL_TYPE = 2, (2).to_bytes(4, "little")
_NEW_ADDRESS, _NEW_RULE, _LOOPBACK, _NO_DAD, _LOCAL_TABLE, _BEFORE_HOME = 20, 32, 1, 2, 255, 1


def paired(connections: Iterable[Connection]) -> set[Connection]:
    """Return the TCP connections whose other end is also in ``connections``."""
    tcp = {c for c in connections if c.protocol == "tcp"}
    return {c for c in tcp if Connection("tcp", c.remote, c.local) in tcp}


def external(its: Collection[Inet]) -> set[str]:
    """Describe the connections of a tree's sockets to peers outside it, each worded to follow "it has ".

    A local peer that has sent its FIN does not count: all its data has arrived, and it cannot be distinguished from a process of the
    tree that has closed its end.
    """
    pairs = paired(s.connection for s in its if s.connection is not None)
    listens, bound = set(listening(its)), {s.local[1] for s in its if s.protocol == "udp"}

    def is_internal(s: Inet) -> bool:
        if s.protocol == "udp":
            return not s.remote[1] or (s.has_local_peer and s.remote[1] in bound)
        if s.connection is None or s.connection in pairs:
            return True
        return s.has_local_peer and (s.state in (CLOSE_WAIT, LAST_ACK, CLOSING) or (s.state == SYN_SENT and s.remote[1] in listens))

    def described(s: Inet) -> str:
        if s.protocol == "tcp" and s.local[1] in listens:
            return f"a TCP connection from {s.remote[0]} to its port {s.local[1]}"
        return f"a {s.protocol.upper()} connection to {s.peer}"

    return {described(s) for s in its if not is_internal(s)}


class Internal:
    """Packet rules that deliver a tree's internal connections locally, in the network namespace of process ``pid``. Raises ``OSError``.

    Nothing is delivered locally until :meth:`release`. CRIU restores sockets one by one and each starts sending at once, so a packet for
    an end that does not exist yet would cause a reset.

    ``ports`` lists (protocol, port) that another program has at home and the guest keeps for its own processes. ``addresses`` lists
    those that the guest's sockets have and home does not.
    """

    def __init__(self, pid: int, ports: Iterable[tuple[str, int]], addresses: Collection[str]) -> None:
        self._known: list[Connection] = []
        with netlink.within(pid):
            if addresses:
                _add_addresses(addresses)
            self._table = nft.Table("mig-internal")
        try:
            self._table.make(_rules(self._table, [of_port(protocol, port) for protocol, port in ports]))
        except BaseException:
            self._table.close()
            raise

    def note(self, ends: Iterable[tuple[tuple[str, int], tuple[str, int]]]) -> None:
        """Record TCP connections of the tree, given as local and remote endpoints."""
        self._known += [Connection("tcp", plain_address(local), plain_address(remote)) for local, remote in ends]

    def pin(self) -> None:
        """Add the recorded connections that form pairs to the rules, just before CRIU restores them."""
        pairs, self._known = paired(self._known), []
        if pairs:
            self._table.make(m for f in FAMILIES for m in self._table.add(_pairs(f), [_key(c) for c in pairs if c.family is f]))

    def release(self) -> None:
        """Start local delivery once all sockets are restored, by marking packets so that the cell routes them by its local table."""
        t = self._table
        t.make([*t.end_chain("early"), t.clear("here"), t.rule("here", nft.set_mark(CRIU))])

    def close(self) -> None:
        """Remove the rules; idempotent."""
        self._table.close()


def _rules(t: nft.Table, ports: list[bytes]) -> list[Message]:
    here, drop, loopback = verdict(GOTO, "here"), verdict(DROP), _LOOPBACK.to_bytes(4, "little")
    made = [t.table(), t.chain("here"), t.rule("here", drop), t.chain("into", nft.INPUT, _AFTER_DEAF)]
    made += [t.chain("early", nft.OUTPUT, _AFTER_DEAF - 1), t.chain("out", nft.OUTPUT, _AFTER_DEAF, kind="route")]
    made += [t.rule("early", meta(nft.OIF), compare(EQ, loopback), meta(nft.MARK), compare(NE, _MARK), drop)]
    made += [t.rule("out", meta(nft.MARK), compare(EQ, _MARK), verdict(nft.ACCEPT))]
    for number, f in enumerate(FAMILIES, 1):
        is_pinned = meta(nft.L4PROTO), compare(EQ, _TCP), *_load_key(f), among(_pairs(f))
        made += [t.set(_pairs(f), number, (f.size, 2, f.size, 2), (f.type, 13, f.type, 13)), t.rule("out", *is_pinned, here)]
        # from home comes only what is stale, or a reset by a kernel that does not know the connection
        made += [t.rule("into", meta(nft.MARK), compare(NE, _MARK), *is_pinned, drop)]
    if ports:
        made += [t.set("ports", len(FAMILIES) + 1, (1, 2), (12, 13)), *t.add("ports", ports)]
        local = nft.address_type(_DESTINATION), compare(EQ, _LOCAL_TYPE)
        made += [t.rule("out", meta(nft.L4PROTO), payload(TRANSPORT, at, 2, R + 1), among("ports"), *local, here) for at in (0, 2)]
    return made


def _pairs(f: Family) -> str:
    return f"pairs{f.name}"


def _key(c: Connection) -> bytes:
    return nft.key(nft.address(c.local[0]), nft.port(c.local[1]), nft.address(c.remote[0]), nft.port(c.remote[1]))


def _load_key(f: Family) -> tuple[bytes, ...]:
    words = f.size // 4
    return (
        meta(nft.NFPROTO), compare(EQ, f.number),
        payload(NETWORK, f.source, f.size), payload(TRANSPORT, 0, 2, R + words),
        payload(NETWORK, f.source + f.size, f.size, R + words + 1), payload(TRANSPORT, 2, 2, R + 2 * words + 1),
    )  # fmt: skip


def _add_addresses(addresses: Iterable[str]) -> None:
    """Add addresses to the loopback interface, each with a routing rule ahead of the one that sends everything home."""
    messages: list[Message] = []
    for raw in map(nft.address, addresses):
        family, bits = socket.AF_INET if len(raw) == 4 else socket.AF_INET6, len(raw) * 8
        address = struct.pack("=BBBBI", family, bits, _NO_DAD, 0, _LOOPBACK) + attribute(2, raw) + attribute(1, raw)
        rule = struct.pack("=8BI", family, bits, 0, 0, _LOCAL_TABLE, 0, 0, 1, 0) + attribute(1, raw)
        rule += attribute(6, struct.pack("=I", _BEFORE_HOME))
        messages += [(_NEW_ADDRESS, REQUEST | ACK | CREATE, address), (_NEW_RULE, REQUEST | ACK | CREATE, rule)]
    link = Netlink(ROUTE)
    try:
        link.change(messages, "the addresses of a guest's sockets")
    finally:
        link.close()
