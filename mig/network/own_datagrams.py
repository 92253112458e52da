"""Deliver a guest's datagrams to its own sockets inside the cell, from the first one on, so that none overtakes another.

A packet is routed before netfilter can look up its receiving socket. So the output hook first sends a copy, the probe, through the
loopback interface, where the lookup is possible, and its result goes into a set. Loopback delivery is synchronous, so the next rule can
route the original by that set.
"""

from __future__ import annotations

import contextlib
import os
import socket

from mig.kernel.netlink import Message
from mig.messages.migration import HomesNetwork
from mig.network import nft
from mig.network.nft import ACCEPT, DROP, EQ, GOTO, MARK, NE, NETWORK, TRANSPORT, R, among, compare, meta, payload, set_mark, verdict
from mig.network.rules import CRIU, FAMILIES, Family

PLACEHOLDER = 0xC115
"""The mark of the keeper's sockets that stand for those of programs at home."""
_PROBE = 0xC116
_TABLE, _UDP, _LOOPBACK = "mig-own", b"\x11", 1
_AFTER_INTERNAL, _BEFORE_ALL = -340, -600
"""Chain priorities. :mod:`mig.network.internal` must see a datagram first, or it would deliver the probe too."""
_EXPIRY_S = 60
warning = ""
"""What a guest that sends datagrams is to be told, if the last :func:`install` has failed."""


def install(home: HomesNetwork) -> None:
    """Create the rules in the current network namespace, with which they end. If the kernel cannot, all datagrams go through home."""
    global warning
    warning = ""
    with contextlib.closing(nft.Table(_TABLE)) as table:
        try:
            table.make(m for t, f in _tables(table) for m in (*_rules(t, f), *_elements(t, f, home)))
        except OSError as e:
            what = f"its host's nf_tables lacks dup or socket ({e.strerror}), so datagrams between its own sockets may be reordered"
            warning = f"{what}; if it depends on their order, run it at home (mosrun -h)"


def update(was: HomesNetwork, home: HomesNetwork) -> None:
    """Apply a change of home's network to the rules of the current network namespace. Raises ``OSError``."""
    if (was.addresses, was.shared) != (home.addresses, home.shared):
        with contextlib.closing(nft.Table(_TABLE)) as table, contextlib.suppress(FileNotFoundError):  # install() has failed
            table.make(m for t, f in _tables(table) for m in (t.empty("addresses"), t.empty("shared"), *_elements(t, f, home)))


def _tables(table: nft.Table) -> list[tuple[nft.Table, Family]]:
    """Return a table for each address family, because a common one cannot duplicate packets."""
    return [(table.of(f.number[0]), f) for f in FAMILIES if f.number[0] == socket.AF_INET or os.path.exists("/proc/sys/net/ipv6")]


def _elements(t: nft.Table, f: Family, home: HomesNetwork) -> list[Message]:
    addresses = {a for a in map(nft.address, [*home.addresses, "::1"]) if len(a) == f.size}
    return [*t.add("addresses", sorted(addresses)), *t.add("shared", [nft.key(nft.port(p)) for p in home.shared])]


def _rules(t: nft.Table, f: Family) -> list[Message]:
    is_v4, accept, drop = f.number[0] == socket.AF_INET, verdict(ACCEPT), verdict(DROP)
    to = payload(NETWORK, f.source + f.size, f.size)
    endpoint = to, payload(TRANSPORT, 2, 2, R + f.size // 4)
    is_probe = _has_mark(_PROBE)
    is_guests = nft.its_socket(nft.SOCKET_MARK), compare(NE, PLACEHOLDER.to_bytes(4, "little"))
    in_loopback_net = payload(NETWORK, f.source + f.size, 1), compare(EQ, b"\x7f")
    ids = range(3 * is_v4 + 1, 3 * is_v4 + 4)
    return [
        t.table(is_owned=False),
        t.set("addresses", ids[0], (f.size,), (f.type,)),
        t.set("shared", ids[1], (2,), (13,)),
        t.set("own", ids[2], (f.size, 2), (f.type, 13), forgets=_EXPIRY_S),
        t.chain("lookup", nft.PREROUTING, _BEFORE_ALL),
        t.rule("lookup", *is_probe, *is_guests, *endpoint, nft.remember("own"), drop),
        t.rule("lookup", *is_probe, *endpoint, nft.forget("own")),
        t.rule("lookup", *is_probe, drop),
        t.chain("probe"),
        t.rule("probe", payload(TRANSPORT, 2, 2), among("shared"), accept),  # home chooses among the sockets there
        t.rule("probe", set_mark(_PROBE), nft.send_copy_through(nft.address("127.0.0.1" if is_v4 else "::1"), _LOOPBACK), set_mark(0)),
        t.rule("probe", *endpoint, among("own"), set_mark(CRIU)),
        t.chain("out", nft.OUTPUT, _AFTER_INTERNAL, kind="route"),
        t.rule("out", meta(nft.L4PROTO), compare(NE, _UDP), accept),
        t.rule("out", meta(nft.OIF), compare(EQ, _LOOPBACK.to_bytes(4, "little")), accept),
        t.rule("out", *_has_mark(CRIU), accept),
        t.rule("out", to, among("addresses"), verdict(GOTO, "probe")),
        *([t.rule("out", *in_loopback_net, verdict(GOTO, "probe"))] if is_v4 else []),
    ]


def _has_mark(mark: int) -> tuple[bytes, ...]:
    return meta(MARK), compare(EQ, mark.to_bytes(4, "little"))
