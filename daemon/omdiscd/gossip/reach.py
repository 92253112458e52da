"""Connectivity checks for ``mosctl doctor``: which nodes answer datagrams and accept connections, and likely causes if they do not."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterable

from mig import wire
from mig.messages.message import read
from mig.messages.nodes import AskInfo, Info
from mig.model import NodeInfo
from mig.records import record
from mig.trust import links
from omdiscd.gossip.discovery import Discovery

_MAX_NODES = 48
"""Maximum number of nodes to probe; a larger pool is sampled at random."""
_LATELY = 30.0
"""Seconds since a node's last datagram within which it counts as heard."""
_TIMEOUT_S = 4.0
"""Timeout of a probe in seconds, long enough for a busy node."""
_CLOCK = 60.0
"""Clock skew in seconds above which a warning is shown."""


@record(frozen=True)
class ProbeResult:
    """The result of probing one node.

    ``refused`` is why the TCP connection failed, or "". ``ahead`` is how many seconds its clock is ahead. ``hears`` is whether it
    reports receiving this node's datagrams.
    """

    name: str
    addr: str
    port: int
    heard: bool
    answers: bool
    refused: str
    ahead: float = 0.0
    hears: bool = False


@record(frozen=True)
class Check:
    """One line of ``mosctl doctor``: the subject, whether it passed (None: degraded), the observation and the remedy."""

    name: str
    ok: bool | None
    text: str
    remedy: str = ""


async def look(discovery: Discovery, nodes: Iterable[NodeInfo]) -> list[ProbeResult]:
    """Probe ``nodes``, skipping those that are dead or have left and are also silent."""
    some = [n for n in nodes if n.state in ("alive", "suspect") or discovery.silent_for(n.id) < _LATELY]
    return list(await asyncio.gather(*(_ask(discovery, n) for n in random.sample(some, min(len(some), _MAX_NODES)))))


async def _ask(discovery: Discovery, n: NodeInfo) -> ProbeResult:
    answers = await discovery.answers(n, _TIMEOUT_S)
    refused, ahead, hears = await _connect(n)  # after the ping, so that the node can report whether it received it
    return ProbeResult(n.name, n.addr, n.port, discovery.silent_for(n.id) < _LATELY, answers, refused, ahead, hears)


async def _connect(n: NodeInfo) -> tuple[str, float, bool]:
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            s = await links.connect(n.id, n.addr, n.port)
            try:
                began = time.time()
                await wire.asend(s, **AskInfo().to_map())
                reply = read(await wire.arecv(s), Info)
            finally:
                s.close()
    except (OSError, EOFError, TypeError) as e:
        return str(e) or "no answer in time", 0.0, False
    theirs, silent = (reply.now, reply.silent_for) if reply else (None, None)
    ahead = theirs - (began + time.time()) / 2 if theirs is not None else 0.0
    return "", ahead, silent is not None and silent < 2 * _TIMEOUT_S


def findings(me: NodeInfo, seen: list[ProbeResult]) -> list[Check]:
    """Turn probe results into checks: one for each faulty node or skewed clock, and one for all healthy nodes together."""
    deaf = [s for s in seen if s.heard and not s.answers and not s.hears]
    if len(deaf) == len(seen) > 1:
        names = ", ".join(s.name for s in deaf)
        here = f"let UDP out to port {me.port} in this node's firewall; the others know this node at {me.addr}"
        return [Check("network", False, f"{names} are heard here, but none of them hears this node", here)]
    out = [_about(me, s) for s in seen if not s.answers or s.refused]
    healthy = sum(s.answers and not s.refused for s in seen)
    if healthy:
        out.append(Check("network", True, f"{healthy} node{'s' * (healthy > 1)} heard, answered and connected to"))
    for s in seen:
        if abs(s.ahead) > _CLOCK:
            text = f"that of {s.name} is {_span(abs(s.ahead))} {'ahead of' if s.ahead > 0 else 'behind'} this node's"
            text += ": moves work, but their programs see the time jump"
            out.append(Check("clock", None, text, "timedatectl set-ntp true, on both"))
    return out


def _about(me: NodeInfo, s: ProbeResult) -> Check:
    who = f"{s.name} ({s.addr})"
    if s.answers:
        remedy = f"let TCP in to port {s.port} and to the unprivileged ports in the firewall of {s.name}"
        return Check("network", False, f"{who} answers datagrams, but no connection can be made: {s.refused}", remedy)
    udp = f"let UDP in to port {s.port} in the firewall of {s.name}, and out here"
    if s.hears:
        remedy = f"let UDP out in the firewall of {s.name}, and in to port {me.port} here"
        return Check("network", False, f"{who} hears this node, but its packets do not arrive here", remedy)
    if s.heard:
        return Check("network", False, f"{who} is heard here, but does not hear this node", f"{udp}; it knows this node at {me.addr}")
    if not s.refused:
        return Check("network", False, f"{who} takes connections, but answers no datagrams", udp)
    return Check("network", False, f"{who} is known from others only: it answers nothing here", f"is there a route to {s.addr}? {udp}")


def _span(seconds: float) -> str:
    for unit, name in ((86400, "days"), (3600, "hours"), (60, "minutes")):
        if seconds >= unit:
            return f"{seconds / unit:.1f} {name}"
    return f"{seconds:.0f} s"
