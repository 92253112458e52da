"""A pool in a virtual world, and what its nodes see of each other."""

from __future__ import annotations

from omdev.poolsim.world import World

from mig.model import NodeInfo
from mig.pool.timing import Timing

LAN = Timing()


def world(count: int, *, seed: int = 1, known: bool = True, **kwargs: bool) -> World:
    w = World(count, LAN, seed, exact=True, **kwargs)
    if known:
        w.acquaint()
    return w


def states(w: World, viewer: int) -> dict[int, str]:
    p = w.nodes[viewer]
    return {n.id: n.state for n in p.nodes(w.now + w.offsets[viewer])}


def seen(w: World, viewer: int, node: int) -> NodeInfo:
    p = w.nodes[viewer]
    return next(n for n in p.nodes(w.now + w.offsets[viewer]) if n.id == node)


def everybody_sees(w: World, node: int, state: str) -> bool:
    return all(states(w, v).get(node) == state for v in w.living() if v != node)
