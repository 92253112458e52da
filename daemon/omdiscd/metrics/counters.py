"""The totals of this node since omdiscd started. They are computed from events and guest states, without I/O.

A move, checkpoint, restart or loss is counted only at the guest's home, so a sum over all nodes counts it once.
"""

from __future__ import annotations

import bisect
from collections import deque
from collections.abc import Hashable
from weakref import WeakKeyDictionary

from mig.messages.metrics import Histogram, Totals
from mig.model import EventMap, GuestState

PAUSE_BOUNDS = (0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
DURATION_BOUNDS = (0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0)
MOVE_OUTCOMES = ("arrived", "stored", "cannot-move", "rolled-back", "unknown", "failed")
_CPU_REPORTS = 4
"""The number of a guest's recent reports whose maximum is the baseline for its CPU time.

The reported time may dip for a moment, as when two keepers report around a move, and that must not be counted twice. It falls for good at
a restart from a checkpoint, after which counting must resume.
"""


class Counters:
    """The counters and histograms of one node. Every series exists from the start, because Prometheus sees no increase in a new one."""

    def __init__(self, node: str) -> None:
        self._node = node
        self.totals = Totals(
            moves=dict.fromkeys(MOVE_OUTCOMES, 0), move_bytes={"move": 0, "post-copy": 0},
            move_pause=_histogram(PAUSE_BOUNDS), move_duration=_histogram(DURATION_BOUNDS),
            checkpoints={"saved": 0, "failed": 0}, checkpoint_bytes=0, checkpoint_pause=_histogram(PAUSE_BOUNDS),
            restarts={"restored": 0, "failed": 0}, takeovers=0, lost=0, killed=0, refused=0, cpu_given_s=0.0, cpu_taken_s=0.0,
        )  # fmt: skip
        self.failing_checkpoints: set[int] = set()
        """The PIDs of the jobs whose latest checkpoint failed. An agent reports a failure once, however often it recurs."""
        self._initial_cpu: WeakKeyDictionary[Hashable, float] = WeakKeyDictionary()
        self._cpu: WeakKeyDictionary[Hashable, deque[float]] = WeakKeyDictionary()

    def count_event(self, e: EventMap) -> None:
        """Add event ``e`` to the totals. Unknown kinds and missing figures, as from a helper of another version, count as nothing."""
        t = self.totals
        match e.get("kind"), e.get("outcome"):
            case "move", outcome:
                t["moves"][outcome if outcome in MOVE_OUTCOMES else "failed"] += 1
                t["move_bytes"]["move"] += _bytes(e, "bytes")
                if outcome == "arrived":
                    _observe(t["move_pause"], e.get("pause_ms"))
                    _observe(t["move_duration"], e.get("total_ms"))
            case "memory", "arrived":
                t["move_bytes"]["post-copy"] += _bytes(e, "bytes")
            case "checkpoint", "saved":
                t["checkpoints"]["saved"] += 1
                t["checkpoint_bytes"] += _bytes(e, "sent")
                _observe(t["checkpoint_pause"], e.get("pause_ms"))
                self.failing_checkpoints.discard(e.get("pid", 0))
            case "checkpoint", "failed":
                t["checkpoints"]["failed"] += 1
                self.failing_checkpoints.add(e.get("pid", 0))
            case "recover", "stored":
                t["restarts"]["restored"] += 1
            case "recover", "failed":
                t["restarts"]["failed"] += 1
            case "guard", "taken over" if "to" not in e:  # the old home reports the takeover too, and names the guard
                t["takeovers"] += 1
            case "lost", _ if "from" in e:  # home's verdict; a keeper's event has no `from`, and its guest may still be restarted
                t["lost"] += 1
                self.failing_checkpoints.discard(e.get("pid", 0))
            case "lost", _ if e.get("home") != self._node:
                t["killed"] += 1
            case "refuse", _:
                t["refused"] += 1
            case "end", _:
                self.failing_checkpoints.discard(e.get("pid", 0))

    def count_cpu(self, reporter: Hashable, state: GuestState) -> None:
        """Add the CPU time that a guest has used away from home since the previous state from ``reporter``, its agent or keeper."""
        if (recent := self._cpu.get(reporter)) is None:
            # A new helper reports the time as of the start of the move. Its first change adds what the source gave during pre-copy.
            if self._initial_cpu.setdefault(reporter, state.cpu_s) != state.cpu_s:
                self._cpu[reporter] = deque([state.cpu_s], _CPU_REPORTS)
            return
        used = max(0.0, state.cpu_s - max(recent))
        recent.append(state.cpu_s)
        if state.where != state.home:
            self.totals["cpu_taken_s" if state.role == "agent" else "cpu_given_s"] += used


def _histogram(bounds: tuple[float, ...]) -> Histogram:
    return {"bounds": list(bounds), "counts": [0] * (len(bounds) + 1), "sum": 0.0}


def _observe(histogram: Histogram, milliseconds: object) -> None:
    if isinstance(milliseconds, int | float) and milliseconds >= 0:
        histogram["counts"][bisect.bisect_left(histogram["bounds"], milliseconds / 1000)] += 1
        histogram["sum"] += milliseconds / 1000


def _bytes(e: EventMap, key: str) -> int:
    """Return the byte count under ``key``, or 0 if it is missing or absurd: a total beyond 64 bits could not be sent."""
    value = e.get(key)
    return value if isinstance(value, int) and 0 <= value < 1 << 48 else 0
