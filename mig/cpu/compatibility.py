"""Decide whether a program can continue on another CPU, from the features that it may be using and those that the CPU has."""

from __future__ import annotations

from collections.abc import Iterable

from mig.cpu.features import NOTHING, SAVED, SETS, Abilities
from mig.model import NodeInfo, ProcessFacts

_SHOWN = 4
"""Maximum number of names listed in one message."""
_XSAVE = "xsave"
ANYWHERE = "mosrun --anywhere starts a job so that it can go to all"


def of(node: NodeInfo, me: NodeInfo) -> Abilities | None:
    """Return the features of ``node``'s CPU, or None if unknown. An older node that reports none counts as ``me`` if its CPU is the
    same.
    """
    return Abilities.from_text(node.can) or (Abilities.from_text(me.can) if node.cpu == me.cpu else None)


def against(uses: Abilities, node: NodeInfo, me: NodeInfo, who: str = "", home: NodeInfo | None = None) -> str:
    """Return why the program ``who`` from ``home``, which may be using ``uses``, cannot run on ``node``, or "" if it can."""
    cpu, here = of(node, me), of(me, me)
    if cpu and here and (_XSAVE in cpu.features) != (_XSAVE in here.features):
        old, new = (me, node) if _XSAVE in cpu.features else (node, me)
        return f"{old.name}'s CPU is from before 2011 (no XSAVE) and cannot resume what has run on {new.name}'s"
    if uses == NOTHING:
        return ""
    if cpu is None:
        if not node.cpu or node.cpu == me.cpu:
            return ""
        return f"{node.name} has another CPU than {me.name} and does not report its features: an older version runs there, update it"
    at_home = of(home, me) if home is not None else None
    since = f"it was started on {home.name}" if home and at_home and uses.features <= at_home.features else "it has run on another node"
    if lacks := sorted(uses.features - cpu.features):
        return f"{node.name}'s CPU lacks {_several(lacks)}, which {who} may use since {since}"
    if uses.unnamed and uses.unnamed != cpu.unnamed:
        return f"{node.name}'s CPU is not known to have all that {who} may use since {since}: some of it is newer than this version"
    if more := cpu.states & SAVED & ~uses.states:
        sets = [name for name, bits in SETS.items() if more & bits]
        return f"{node.name}'s CPU has more registers ({_several(sets)}) than {who} keeps room for since {since}"
    return ""


def lacking(node: NodeInfo, home: NodeInfo) -> str:
    """Return the names of the features that ``home``'s CPU has and ``node``'s lacks, or ""."""
    there, at_home = of(node, home), of(home, node)
    return _several(names) if there and at_home and (names := sorted(at_home.features - there.features)) else ""


def other_layout(node: NodeInfo, me: NodeInfo) -> bool:
    """Return whether ``node``'s CPU saves registers in signal frames in another layout than this one (:mod:`mig.cpu.frames`)."""
    there, here = of(node, me), Abilities.from_text(me.can)
    return bool(there and here and there.layout != here.layout)


def refusal(facts: ProcessFacts, home: NodeInfo, me: NodeInfo, nodes: Iterable[NodeInfo]) -> list[str]:
    """Return at most one reason why this node, ``me``, cannot run the process in ``facts``. ``nodes`` are alternatives to suggest.

    If an older source reports no features, those of ``home`` are assumed, and home itself always accepts the process.
    """
    uses = Abilities.from_text(facts.uses)
    if uses is None:
        if home.id == me.id:
            return []
        at_home = of(home, me)
        if at_home is None:
            unknown = home.cpu and home.cpu != me.cpu
            return [f"{home.name} has another CPU than {me.name} and does not report its features: update it"] if unknown else []
        uses = at_home.started
    why = against(uses, me, me, f"{facts.comm} ({facts.pid})", home)
    return [f"{why}; {remedy(would_do(uses, nodes, me))}"] if why else []


def would_do(uses: Abilities, nodes: Iterable[NodeInfo], me: NodeInfo) -> list[str]:
    """Return the names of the ``nodes`` that can run a program which may be using ``uses``."""
    return [n.name for n in nodes if not against(uses, n, me)]


def remedy(names: list[str]) -> str:
    """Return the advice that ends a CPU refusal, given the ``names`` of the nodes that would work."""
    return f"{_several(names)} would do" if names else f"no other node would do now; {ANYWHERE}"


def _several(names: list[str]) -> str:
    shown = names if len(names) <= _SHOWN else [*names[: _SHOWN - 1], f"{len(names) - _SHOWN + 1} more"]
    return " and ".join([", ".join(shown[:-1]), shown[-1]]) if len(shown) > 1 else shown[0]
