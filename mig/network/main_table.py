"""Copy home's main routing table into a cell, where programs read it (``ip route``, /proc/net/route). No packet is routed by the copy."""

from __future__ import annotations

import contextlib
import logging
import socket
import struct

from mig.kernel.netlink import ACK, APPEND, CREATE, REQUEST, Netlink, attribute, attributes
from mig.messages.migration import MainRoute

log = logging.getLogger(__name__)

MAIN = 254
_NEW_ROUTE, _DEL_ROUTE, _GET_ROUTE = 24, 25, 26
_DESTINATION, _DEVICE, _GATEWAY, _METRIC, _SOURCE = 1, 4, 5, 6, 7
_UNICAST, _ONLINK, _CLONED = 1, 4, 0x200
_RTMSG = struct.Struct("=BB2x4BI")  # family, prefix length, table, protocol, scope, type, flags
_SIZES: dict[int, int] = {socket.AF_INET: 4, socket.AF_INET6: 16}
_MOST = 64


def read(link: Netlink, ifindex: int) -> tuple[list[MainRoute], bool]:
    """Return the routes through the interface ``ifindex``, and whether the table has no others."""
    routes, total = list[MainRoute](), 0
    for _, body in link.dump(_GET_ROUTE, bytes(_RTMSG.size)):
        family, length, table, protocol, scope, kind, flags = _RTMSG.unpack_from(body)
        if family not in _SIZES or table != MAIN or flags & _CLONED:
            continue
        about = {_DESTINATION: bytes(_SIZES[family])} | dict(attributes(body[_RTMSG.size :]))
        to, gateway, source = (socket.inet_ntop(family, about[key]) if key in about else "" for key in (_DESTINATION, _GATEWAY, _SOURCE))
        device, metric = (int.from_bytes(about.get(key, b""), "little") for key in (_DEVICE, _METRIC))
        total += to != "::1"
        if total > _MOST:
            break
        if kind == _UNICAST and device == ifindex:
            routes.append((to, length, gateway, source, metric, protocol, scope, bool(flags & _ONLINK)))
    return routes, len(routes) == total


def write(link: Netlink, ifindex: int, old: list[MainRoute], new: list[MainRoute]) -> None:
    """Replace the routes ``old`` through the interface ``ifindex`` by ``new``. One that the kernel refuses is only logged."""
    changes = [(_DEL_ROUTE, 0, route) for route in old[:_MOST] if route not in new]
    changes += [(_NEW_ROUTE, CREATE | APPEND, route) for route in sorted(new[:_MOST], key=_has_gateway)]  # which must be reachable
    for kind, flags, route in changes:
        try:
            with contextlib.suppress(FileExistsError, ProcessLookupError):  # it is so already
                link.change([(kind, REQUEST | ACK | flags, _encode(route, ifindex))], "the main routing table")
        except OSError as e:  # the guest cannot use it either: its gateway is unreachable, or the cell has no IPv6
            log.info("the cell does not show home's route to %s: %s", route[0], e)


def _has_gateway(route: MainRoute) -> bool:
    return bool(route[2])


def _encode(route: MainRoute, ifindex: int) -> bytes:
    to, length, gateway, source, metric, protocol, scope, is_onlink = route
    family = socket.AF_INET6 if ":" in to else socket.AF_INET
    fields = {key: socket.inet_pton(family, a) for key, a in ((_DESTINATION, to), (_GATEWAY, gateway), (_SOURCE, source)) if a}
    fields |= {_DEVICE: struct.pack("=I", ifindex), _METRIC: struct.pack("=I", metric)}
    head = _RTMSG.pack(family, length, MAIN, protocol, scope, _UNICAST, _ONLINK if is_onlink else 0)
    return head + b"".join(attribute(*field) for field in fields.items())
