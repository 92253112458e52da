"""Whether the others hear us and take our connections, asked now: ``mosctl doctor`` names who does not, and why that may be."""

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

_MOST = 48
"""Nodes that are asked; of a larger pool some at random."""
_LATELY = 30.0
"""Seconds: who spoke to us within them is heard."""
_ASK = 4.0
"""Seconds in which a busy node answers, too."""
_CLOCK = 60.0
"""Seconds by which clocks may differ before it is worth a line."""


@record(frozen=True)
class Seen:
    """What we found of one node.

    ``refused``: why there was no connection, "" when there was; ``ahead``: seconds of its clock; ``hears``: it says that it hears us.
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
    """One line: what was looked at, whether it is well (None: it works, with less), what was seen, what to do."""

    name: str
    ok: bool | None
    text: str
    remedy: str = ""


async def look(discovery: Discovery, nodes: Iterable[NodeInfo]) -> list[Seen]:
    """Ask ``nodes``; those that are gone and silent are not worth a line."""
    some = [n for n in nodes if n.state in ("alive", "suspect") or discovery.silent_for(n.id) < _LATELY]
    return list(await asyncio.gather(*(_ask(discovery, n) for n in random.sample(some, min(len(some), _MOST)))))


async def _ask(discovery: Discovery, n: NodeInfo) -> Seen:
    answers = await discovery.answers(n, _ASK)
    refused, ahead, hears = await _connect(n)  # afterwards: what we have just said it has heard now, or does not hear
    return Seen(n.name, n.addr, n.port, discovery.silent_for(n.id) < _LATELY, answers, refused, ahead, hears)


async def _connect(n: NodeInfo) -> tuple[str, float, bool]:
    try:
        async with asyncio.timeout(_ASK):
            s = await links.connect(n.id, n.addr, n.port)
            try:
                began = time.time()
                await wire.asend(s, **AskInfo().to_map())
                said = read(await wire.arecv(s), Info)
            finally:
                s.close()
    except (OSError, EOFError, TypeError) as e:
        return str(e) or "no answer in time", 0.0, False
    theirs, silent = (said.now, said.silent_for) if said else (None, None)
    ahead = theirs - (began + time.time()) / 2 if theirs is not None else 0.0
    return "", ahead, silent is not None and silent < 2 * _ASK


def findings(me: NodeInfo, seen: list[Seen]) -> list[Check]:
    """What is wrong between us and others, a line for each node; all that is well is one line."""
    deaf = [s for s in seen if s.heard and not s.answers and not s.hears]
    if len(deaf) == len(seen) > 1:
        names = ", ".join(s.name for s in deaf)
        here = f"let UDP out to port {me.port} in this node's firewall; the others know this node at {me.addr}"
        return [Check("network", False, f"{names} are heard here, but none of them hears this node", here)]
    out = [_about(me, s) for s in seen if not s.answers or s.refused]
    well = sum(s.answers and not s.refused for s in seen)
    if well:
        out.append(Check("network", True, f"{well} node{'s' * (well > 1)} heard, answered and connected to"))
    for s in seen:
        if abs(s.ahead) > _CLOCK:
            text = f"that of {s.name} is {_span(abs(s.ahead))} {'ahead of' if s.ahead > 0 else 'behind'} this node's"
            text += ": moves work, but their programs see the time jump"
            out.append(Check("clock", None, text, "timedatectl set-ntp true, on both"))
    return out


def _about(me: NodeInfo, s: Seen) -> Check:
    who = f"{s.name} ({s.addr})"
    if s.answers:
        remedy = f"let TCP in to port {s.port} and to the unprivileged ports in the firewall of {s.name}"
        return Check("network", False, f"{who} answers datagrams, but no connection can be made: {s.refused}", remedy)
    udp = f"let UDP in to port {s.port} in the firewall of {s.name}, and out here"
    if s.hears:
        remedy = f"let UDP out in the firewall of {s.name}, and in to port {me.port} here"
        return Check("network", False, f"{who} hears this node, but nothing of it comes here", remedy)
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
