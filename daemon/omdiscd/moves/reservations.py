"""Accounts for capacity that load samples do not show yet: reserved, in transit, or used by a guest that has just arrived. No I/O.

Without the last kind, a node would look idle between a guest's arrival and the next sample, and would attract a second guest.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field

from mig.records import record

HELD = 10.0
"""Seconds for which a reservation lasts: longer than the delay between granting it and the request to prepare the move."""
ARRIVAL = 60.0
"""Seconds after which an announced guest that is still not running stops counting."""
SETTLED = 2.5
"""Sampling intervals after which load samples fully reflect a new guest."""
WARM_UP = 8.0
"""Further seconds for which a started job counts in full unless it is idle. It waits for home while it loads its program, and would
otherwise attract more jobs that do the same."""
_IDLE = 0.05  # runnable threads


@record()
class Reservation:
    """Capacity reserved for one process: ``k`` runnable threads and ``mem`` bytes, until monotonic time ``until``.

    ``start`` marks a job that has not begun and transfers very little. ``pid`` is set once the process runs here. ``is_foreign``
    marks an arrival whose home is another node. ``is_sampled``: it is in its :data:`WARM_UP`.
    """

    until: float
    k: float
    mem: int
    start: bool = False
    pid: int = 0
    is_foreign: bool = False
    is_sampled: bool = False


@record()
class Reservations:
    """This node's reservations. ``sample_s`` is the sampling interval; ``most`` and ``most_starts`` limit concurrent moves and job
    starts.
    """

    sample_s: float = 1.0
    most: int = 2
    most_starts: int = 8
    held: dict[str, Reservation] = field(default_factory=dict)
    arriving: dict[int, Reservation] = field(default_factory=dict)  # by keeper

    def hold(self, now: float, who: str, k: float, mem: int, *, start: bool = False) -> None:
        """Reserve ``k`` threads and ``mem`` bytes under the key ``who``."""
        self.held[who] = Reservation(now + HELD, k, mem, start)

    def release(self, who: str) -> None:
        """Cancel the reservation with the key ``who``."""
        self.held.pop(who, None)

    def come(self, now: float, keeper: int, who: str, mem: int, *, is_foreign: bool = False) -> None:
        """Turn reservation ``who`` into an arrival in progress, tracked by the PID of its ``keeper``."""
        place = self.held.pop(who, Reservation(0, 1.0, mem))
        self.arriving[keeper] = Reservation(now + ARRIVAL, place.k, mem, place.start, is_foreign=is_foreign)

    def tidy(self, now: float, running: dict[int, int], alive: Callable[[int], bool]) -> None:
        """Drop expired reservations and arrivals. ``running`` maps keeper PIDs to their guests' PIDs; ``alive`` tests whether a keeper
        exists.
        """
        self.held = {w: p for w, p in self.held.items() if p.until > now}
        for keeper, p in list(self.arriving.items()):
            if not p.pid and (pid := running.get(keeper)):
                p.pid, p.until = pid, now + SETTLED * self.sample_s
            if p.pid and p.start and p.until <= now and not p.is_sampled:
                p.is_sampled, p.until = True, p.until + WARM_UP
            if p.until <= now or not (alive(keeper) or keeper in running):
                del self.arriving[keeper]

    def hidden(self, runnable: Callable[[int], float | None], *, but: str = "") -> tuple[float, int]:
        """Return the threads and bytes that samples do not show yet, without reservation ``but``. ``runnable`` gives a guest's sampled
        threads, or None if it has exited.
        """
        places = [p for w, p in self.held.items() if w != but]
        k = sum(p.k for p in places)
        mem = sum(p.mem for p in places)
        for p in self.arriving.values():
            if not p.pid:
                k, mem = k + p.k, mem + p.mem
            elif (sampled := runnable(p.pid)) is not None and not (p.is_sampled and sampled < _IDLE):
                k += max(0.0, p.k - sampled)
        return k, mem

    def full(self, *, start: bool, but: str = "") -> str:
        """Return why no further move (or job start, with ``start``) may begin now, or "" if one may. Reservation ``but`` is not counted."""
        places = [p for w, p in self.held.items() if w != but] + [p for p in self.arriving.values() if not p.pid]
        count = sum(1 for p in places if p.start == start)
        if count >= (self.most_starts if start else self.most):
            return f"{count} {'jobs are starting' if start else 'guests are on their way'} there already"
        return ""


def reservation(home: int, pid: int) -> str:
    """Return the reservation key for process ``pid`` of the node with id ``home``."""
    return f"{home}-{pid}"
