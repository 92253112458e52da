"""The nftables rules of one service, as text. They are the same on every node. No I/O.

At the interface's ingress hook, a frame for the service address is one of three kinds:

* Flooded (to :data:`ALL_NODES`): it reaches a socket only if conntrack knows its connection here. Other nodes must not reset it.
* Forwarded (from a member's MAC address): it is for this node.
* From a client: this node is the front, or was until a moment ago. It picks a member for a new connection, remembers that in ``flows``,
  and floods packets of connections that it does not know or whose member is gone.

Both tables have the flag ``owner``: the kernel removes them when their netlink socket is closed, and ``nft flush ruleset`` spares them.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence

from mig.service_config import PROTOCOLS, Port, Service
from omdiscd.services.plan import SLOTS, Flow

ALL_NODES = "03:6d:69:67:00:01"
"""The multicast MAC address to which the front floods."""
MAX_FLOWS = 1 << 20
MAX_LISTED = 10_000
"""The maximum number of connections that are claimed, or listed for another node, at a time."""
_FLOW_TIMEOUT, _SYN_TIMEOUT, _FLOOD_TIMEOUT = "2m", "8s", "10s"


def table_name(service: Service) -> str:
    """Return the name of the service's tables in the families netdev and inet."""
    return f"mig_service_{service.key:08x}"


def tables(service: Service, interface: str, mac: str) -> str:
    """Return the commands that create both tables for the interface with the address ``mac``. :func:`steering` fills the empty chains."""
    ip, flow = _ip(service), _flow(service)
    flow_type = f"{'ipv6_addr' if service.is_ipv6 else 'ipv4_addr'} . inet_service . inet_service"
    syn = f"{ip} saddr . tcp sport . tcp sequence"
    dynamic = "flags dynamic, timeout; timeout"
    errors = "icmpv6 type packet-too-big" if service.is_ipv6 else "icmp type destination-unreachable"
    fragment = "frag frag-off != 0" if service.is_ipv6 else "ip frag-off & 0x1fff != 0"
    netdev = [
        f"set members {{ type ether_addr; elements = {{ {mac} }}; }}",
        f"set syns {{ typeof {syn}; size {MAX_FLOWS}; {dynamic} {_SYN_TIMEOUT}; }}",
        f"set unknown {{ type {flow_type}; size {MAX_LISTED}; {dynamic} {_FLOOD_TIMEOUT}; }}",
        _chain("flood", f'ether saddr set {mac} ether daddr set {ALL_NODES} dup to "{interface}" accept'),
        _chain("known"),
    ]
    for p in PROTOCOLS:
        # Sets of flow and member, tried for each member: nftables 1.0.6 cannot update a map whose key holds an IPv6 address.
        remember, forward = f"update @flows_{p} {{ {flow} . ether daddr }}", f'ether saddr set {mac} fwd to "{interface}"'
        netdev += [f"set flows_{p} {{ type {flow_type} . ether_addr; size {MAX_FLOWS}; {dynamic} {_FLOW_TIMEOUT}; }}"]
        netdev += [_chain(f"send_{p}", remember, f"ether daddr {mac} accept", forward), _chain(f"forget_{p}")]
    netdev += [_chain("old", "jump known", f"update @unknown {{ {flow} }}", "goto flood")]
    arriving = []
    for port in service.ports:
        p, suffix = port.protocol, _suffix(port)
        # a retransmitted SYN goes where the first one went, and a datagram where the previous one went
        again = [f"{syn} @syns jump again_{suffix}", f"update @syns {{ {syn} }}"] if p == "tcp" else [f"jump again_{suffix}"]
        refuse = f"ether daddr set {mac} accept"  # nobody listens, and this node's kernel answers
        netdev += [_chain(f"again_{suffix}"), _chain(f"pick_{suffix}")]
        netdev += [_chain(f"new_{suffix}", *again, f"jump forget_{p}", f"jump pick_{suffix}", refuse)]
        arriving += [f"tcp dport {port.number} tcp flags & (syn | ack) != syn goto old"] * (p == "tcp")
        arriving += [f"{p} dport {port.number} goto new_{suffix}"]
    netdev += [_chain(
        "service", f"ether daddr {ALL_NODES} meta pkttype set host accept", "ether saddr @members accept", "meta pkttype != host accept",
        f"{fragment} goto flood", f"{errors} goto flood", *arriving,
    )]  # fmt: skip
    hook = f'type filter hook ingress device "{interface}" priority 0;'
    netdev += [_chain("ingress", hook, f"{ip} daddr {service.address} goto service")]
    is_flooded = f"{ip} daddr {service.address} meta l4proto tcp ether daddr {ALL_NODES}"
    inet = [
        f"set claimed {{ type {flow_type}; size {MAX_LISTED}; {dynamic} {_FLOOD_TIMEOUT}; }}",
        _chain("flooded", f"ct state established update @claimed {{ {flow} }}", "ct state established accept", "drop"),
        _chain("input", "type filter hook input priority -10;", f"{is_flooded} goto flooded"),
    ]
    parts = (("netdev", netdev), ("inet", inet))
    return "".join("\n".join([f"table {family} {table_name(service)} {{", "flags owner", *body, "}\n"]) for family, body in parts)


def steering(service: Service, members: Collection[str], shares: Mapping[Port, Sequence[tuple[str, int]]]) -> str:
    """Return the transaction that replaces the members' MAC addresses, and the slots of each member for each port."""
    table, key = f"netdev {table_name(service)}", f"{_flow(service)} . ether daddr"

    def lookups(protocol: str, macs: Iterable[str]) -> list[str]:
        return [f"ether daddr set {mac} {key} @flows_{protocol} goto send_{protocol}" for mac in sorted(macs)]

    chains = {f"forget_{p}": [f"ether daddr set {mac} delete @flows_{p} {{ {key} }}" for mac in sorted(members)] for p in PROTOCOLS}
    chains["known"] = lookups("tcp", members)
    for port, slots in shares.items():
        starts = itertools.accumulate((count for _, count in slots), initial=0)
        ranges = ", ".join(f"{start}-{start + count - 1} : {mac}" for (mac, count), start in zip(slots, starts, strict=False))
        pick = f"ether daddr set numgen random mod {SLOTS} map {{ {ranges} }} goto send_{port.protocol}"
        chains[f"again_{_suffix(port)}"] = lookups(port.protocol, (mac for mac, _ in slots))
        chains[f"pick_{_suffix(port)}"] = [pick] if slots else []
    lines = [f"flush set {table} members", f"add element {table} members {{ {', '.join(sorted(members))} }}"]
    for name, rules in chains.items():
        lines += [f"flush chain {table} {name}", *(f"add rule {table} {name} {rule}" for rule in rules)]
    return "\n".join(lines)


def assignment(service: Service, owners: Mapping[Flow, str]) -> str:
    """Return the transaction that directs each flow to a MAC address, and empties the set of unknown flows."""
    table = f"netdev {table_name(service)}"
    listed = ", ".join(" . ".join(map(str, (*flow, mac))) for flow, mac in owners.items())
    return f"add element {table} flows_tcp {{ {listed} }}\nflush set {table} unknown"


def _ip(service: Service) -> str:
    return "ip6" if service.is_ipv6 else "ip"


def _flow(service: Service) -> str:
    return f"{_ip(service)} saddr . th sport . th dport"


def _suffix(port: Port) -> str:
    return f"{port.protocol}_{port.number}"


def _chain(name: str, *rules: str) -> str:
    return "\n".join([f"chain {name} {{", *rules, "}"])
