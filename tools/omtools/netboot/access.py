"""Decides which machines may boot into the pool. No I/O and no clock: times are seconds since the server's boot."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Literal

from mig.errors import BadInput

State = Literal["waiting", "accepted", "rejected"]

MAX_WAITING = 1024
"""The number of machines that are listed as waiting, or tracked by :class:`PxeBoots`. It bounds what forged addresses can cost."""
WAITING_S = 120.0
"""Seconds after its last request for which a machine is listed as waiting. It asks every few seconds."""
PXE_S = 60.0
"""Seconds after a PXE broadcast in which a machine may fetch its invitation."""


def parse_mac(text: str) -> str:
    """Return a MAC address in lower case with colons. Raises :class:`BadInput`."""
    if not re.fullmatch(r"[0-9a-f]{2}([:-][0-9a-f]{2}){5}", text.lower()):
        raise BadInput(f"{text!r} is not a MAC address", hint="mosctl netboot list shows those of the machines, such as 52:54:00:12:34:56")
    return text.lower().replace("-", ":")


def node_name(mac: str) -> str:
    """Return the host name of the machine that boots from the card ``mac``."""
    return f"node-{mac.replace(':', '')}"


@dataclass
class Machines:
    """The machines that a boot server knows, by MAC address."""

    decided: dict[str, State] = field(default_factory=dict)
    waiting: dict[str, float] = field(default_factory=dict)
    """When each undecided machine last asked to boot."""
    window_ends: float = 0.0
    """The time until which new machines are accepted automatically."""

    def request_boot(self, mac: str, now: float) -> State:
        """Record that a machine asks to boot, and return its state. An open window accepts an undecided machine permanently."""
        if mac not in self.decided and now < self.window_ends:
            self.decide(mac, "accepted")
        if mac in self.decided:
            return self.decided[mac]
        self.waiting = {m: seen for m, seen in self.waiting.items() if now - seen < WAITING_S}
        seen = self.waiting.get(mac)
        if len(self.waiting) < MAX_WAITING if seen is None else now - seen > WAITING_S / 4:  # most requests then cause no write
            self.waiting[mac] = now
        return "waiting"

    def decide(self, mac: str, state: State) -> None:
        """Accept or reject a machine, which need not have asked yet."""
        self.waiting.pop(mac, None)
        self.decided[mac] = state

    def states(self, now: float) -> dict[str, State]:
        """Return the state of each decided machine and of each that still waits."""
        waiting: dict[str, State] = {mac: "waiting" for mac, seen in self.waiting.items() if now - seen < WAITING_S}
        return dict(sorted({**waiting, **self.decided}.items()))


class PxeBoots:
    """The machines whose firmware has just broadcast a PXE request.

    Only such a machine gets an invitation, and only one. An ordinary user of an accepted machine can send HTTP requests from its MAC
    address, but no DHCP broadcast from 0.0.0.0 port 68.
    """

    def __init__(self) -> None:
        self._seen: dict[str, float] = {}

    def add(self, mac: str, now: float) -> None:
        """Record a machine's broadcast."""
        self._seen.pop(mac, None)
        self._seen[mac] = now
        if len(self._seen) > MAX_WAITING:
            del self._seen[next(iter(self._seen))]

    def is_booting(self, mac: str, now: float) -> bool:
        """Return whether the machine has a recent broadcast that is not used up."""
        return mac in self._seen and now - self._seen[mac] < PXE_S

    def consume(self, mac: str, now: float) -> bool:
        """Use up the machine's broadcast, and return whether it had one."""
        is_booting = self.is_booting(mac, now)
        self._seen.pop(mac, None)
        return is_booting
