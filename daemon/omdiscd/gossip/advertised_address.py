"""From which of our addresses we speak to those whom we hear: the one that others should be told is among them."""

from __future__ import annotations

from collections.abc import Container, Mapping

from omdiscd.gossip import addresses

LATELY = 60.0
"""Seconds: ten hellos of a small pool, so that a few lost datagrams change nothing."""


class Near:
    """Our addresses, and when somebody was heard to whom they lead."""

    def __init__(self) -> None:
        self._last: dict[str, float] = {}
        self._towards: dict[str, str] = {}

    def heard(self, now: float, source: str) -> None:
        """Somebody of the pool speaks from ``source``."""
        if "%" in source:
            return  # good on one wire only
        ours = self._towards.get(source)
        if ours is None:
            ours = self._towards[source] = addresses.towards(source)
        if ours:
            self._last[ours] = now

    def choose(self, now: float, told: str, have: Container[str]) -> str:
        """As :func:`choose`, with routes as they are from now on."""
        self._towards.clear()
        return choose(now, told, have, self._last)


def choose(now: float, told: str, have: Container[str], last: Mapping[str, float]) -> str:
    """Which of the addresses that we ``have`` to tell the others: ``told`` while it leads to anybody, or nothing better is known; else what
    led to somebody most lately.  ``last``: when each did."""
    lately = {addr: when for addr, when in last.items() if addr in have and now - when < LATELY}
    return told if told in lately or not lately else max(lately, key=lambda addr: lately[addr])
