"""The state machine that decides, from the owner's presence, whether a node is in the pool. It takes facts and returns instructions.

* ``in-pool``: guests are accepted.
* ``lingering`` (optional): no new guests are accepted; present ones run at idle priority as long as they do not disturb the owner. After
  Ryu & Hollingsworth, "Exploiting Fine-Grained Idle Periods in Networks of Workstations", IEEE TPDS 11(7), 2000.
* ``leaving``: guests are being evicted.
* ``out``: no guest runs here.

It reads no clock and does no I/O. ``now`` is any monotonic time in seconds.
"""

from __future__ import annotations

import math
from dataclasses import field
from enum import StrEnum

from mig.adaptive.rules import Rules
from mig.adaptive.sessions import Session
from mig.records import record

FRESH = 15.0
"""Seconds after the last input for which a user counts as present. The kernel updates a terminal's access time only every 8 s."""

LATELY = "its owner was here lately"
"""The reason shown, locally and to the pool, while the node waits to rejoin."""


class State(StrEnum):
    """A node's membership state in the pool."""

    IN = "in-pool"
    LINGERING = "lingering"
    LEAVING = "leaving"
    OUT = "out"


@record(frozen=True)
class Facts:
    """The observations of a node at time ``now``.

    ``idle_s`` is the time since the last input, login or logout (infinity if unknown). ``owner_load`` counts the runnable threads of
    local users' own processes, without guests and jobs. ``guests`` counts other nodes' guests here that are not frozen. ``felt`` says
    how they disturb the owner despite idle priority, or is "".
    """

    now: float
    sessions: tuple[Session, ...] = ()
    idle_s: float = math.inf
    owner_load: float = 0.0
    guests: int = 0
    felt: str = ""


# -- instructions -----------------------------------------------------------------------------------------------------------------


@record(frozen=True)
class Shut:
    """Instruction to refuse new guests. ``why`` is advertised to the pool, and names no user."""

    why: str


@record(frozen=True)
class Vacate:
    """Instruction to evict all guests, including late arrivals."""

    why: str


@record(frozen=True)
class Lower:
    """Instruction to run guests at idle priority."""


@record(frozen=True)
class Admit:
    """Instruction to accept guests again: stop evicting, resume frozen guests, and restore their priority."""


@record(frozen=True)
class Changed:
    """A state change to report in the log and in ``mosctl events``. ``why`` may name local users."""

    state: State
    before: State
    why: str


Instruction = Shut | Vacate | Lower | Admit | Changed


@record()
class Membership:
    """One node's membership state machine. The first :meth:`step` always returns instructions, to join the pool or to leave it."""

    rules: Rules
    state: State = State.OUT
    why: str = ""
    """Why the node is not in the pool, naming users; "" while it is in the pool."""
    public: str = ""
    """Why the node is not in the pool, without user names, as advertised to other nodes."""
    since: float = 0.0
    """When the state was entered."""
    last_sign: float = -math.inf
    """Time of the last sign of the owner's presence."""
    _begun: bool = field(default=False, repr=False)
    _present: bool = field(default=False, repr=False)

    def counted(self, sessions: tuple[Session, ...]) -> list[Session]:
        """Return the sessions that count as the owner's presence under the rules."""
        if self.rules.leave_on == "never":
            return []
        mine = [s for s in sessions if s.person and s.service not in self.rules.ignored]
        return [s for s in mine if s.console] if self.rules.leave_on == "console-login" else mine

    def step(self, f: Facts) -> list[Instruction]:
        """Advance the state machine with the facts ``f``, and return the instructions. Call it every second and at every change."""
        private, public = self._presence(f)
        first, self._begun = not self._begun, True
        was_present, self._present = self._present, bool(private)
        if first:
            self.since = f.now
        if first or self.state is State.IN:
            return self._leave(f, private, public) if private else self._rejoin(f) if first else []
        if not private and f.now - self.last_sign >= self.rules.rejoin.seconds:
            return self._rejoin(f)
        instructions: list[Instruction] = []
        if private or was_present:
            self.why = private or LATELY
            if (public := public or LATELY) != self.public:
                self.public = public
                instructions = [Shut(self._advertised_reason())]
        match self.state:
            case State.LINGERING if f.felt:
                self.why += f"; its owner feels the guests: {f.felt}"
                return [*self._enter(State.LEAVING, f), Vacate(f"its owner feels the guests: {f.felt}")]
            case State.LEAVING if not f.guests:
                return self._enter(State.OUT, f)
            case State.OUT if f.guests:
                # a guest that was in transit when the node was blocked
                return [*self._enter(State.LEAVING, f), Vacate(self.public)]
        return instructions

    def rejoins_in(self, now: float) -> float | None:
        """Return the seconds until the node rejoins if nobody appears. Return None if it is in the pool or somebody is present."""
        if self.state is State.IN or self._present:
            return None
        return max(0.0, self.last_sign + self.rules.rejoin.seconds - now)

    # -- inside -------------------------------------------------------------------------------------------------------------------

    def _presence(self, f: Facts) -> tuple[str, str]:
        """Return why the owner counts as present, with and without user names ("" if absent), and update ``last_sign``."""
        sessions = self.counted(f.sessions)
        active = self.rules.leave_on == "active-user"
        watching = self.rules.rejoin.idle or active
        private, public = "", ""
        if active and f.owner_load >= self.rules.owner_load:
            private = public = f"local users' own work keeps {f.owner_load:.1f} threads busy"
            self.last_sign = max(self.last_sign, f.now)
        if sessions and watching:
            self.last_sign = max(self.last_sign, f.now - f.idle_s)
        if sessions and (not watching or f.idle_s < self._fresh()):
            newest = max(sessions, key=lambda s: s.since)
            others = f" and {len(sessions) - 1} more" if len(sessions) > 1 else ""
            private, public = f"{newest.words()}{others} logged in", newest.public()
            if watching:
                private = f"{newest.words()}{others} at work, last seen {f.idle_s:.0f} s ago"
            else:
                self.last_sign = max(self.last_sign, f.now)
        return private, public

    def _fresh(self) -> float:
        return FRESH if self.rules.leave_on == "active-user" else min(FRESH, self.rules.rejoin.seconds)

    def _leave(self, f: Facts, private: str, public: str) -> list[Instruction]:
        self.why, self.public = private, public
        if self.rules.linger and not f.felt:
            return [*self._enter(State.LINGERING, f), Lower()]
        # priority first: the owner must not wait for the guests to have gone
        return [*self._enter(State.LEAVING, f), Lower(), Vacate(public)]

    def _rejoin(self, f: Facts) -> list[Instruction]:
        before, self.state, self.why, self.public = self.state, State.IN, "", ""
        seen = "nobody is seen" if self.last_sign == -math.inf else f"nobody has been here for {f.now - self.last_sign:.0f} s"
        self.since = f.now
        return [Admit(), Changed(State.IN, before, seen)]

    def _enter(self, state: State, f: Facts) -> list[Instruction]:
        before, self.state, self.since = self.state, state, f.now
        return [Shut(self._advertised_reason()), Changed(state, before, self.why)]

    def _advertised_reason(self) -> str:
        return f"{self.state}: {self.public}"
