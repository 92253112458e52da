"""Chooses the address that this node advertises, among the local addresses that lead to peers it has recently heard from."""

from __future__ import annotations

from collections.abc import Container, Mapping

from omdiscd.gossip import addresses

LATELY = 60.0
"""Seconds for which a peer counts as recently heard: ten hellos of a small pool, so that a few lost datagrams change nothing."""


class AdvertisedAddress:
    """A record of when a peer was last heard through each local address."""

    def __init__(self) -> None:
        self._last: dict[str, float] = {}
        self._towards: dict[str, str] = {}

    def heard(self, now: float, source: str) -> None:
        """Record that a peer's datagram arrived from address ``source``."""
        if "%" in source:
            return  # link-local: valid on one link only
        ours = self._towards.get(source)
        if ours is None:
            ours = self._towards[source] = addresses.source_address(source)
        if ours:
            self._last[ours] = now

    def choose(self, now: float, current: str, have: Container[str]) -> str:
        """Return the address to advertise (see :func:`choose`), and invalidate the cached routes."""
        self._towards.clear()
        return choose(now, current, have, self._last)


def choose(now: float, current: str, have: Container[str], last: Mapping[str, float]) -> str:
    """Return which of the local addresses ``have`` to advertise. ``last`` has the time at which each last led to a peer.

    The current address ``told`` is kept while it leads to a peer or nothing better is known. Otherwise the most recently used one wins.
    """
    lately = {addr: when for addr, when in last.items() if addr in have and now - when < LATELY}
    return current if current in lately or not lately else max(lately, key=lambda addr: lately[addr])
