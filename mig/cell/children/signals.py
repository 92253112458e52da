"""Recognizes a signal that was sent to a whole process group at home, so that members without a deputy get it too. No I/O.

The kernel does not tell a deputy whether a signal was for it or for its group. But if one sender has signalled every deputy of a group,
and there are at least two, it has meant all of the group.

The deputies report one by one, and members fork meanwhile. As with kill(2), a new process gets the signal unless its parent forked it
after receiving the signal, in a handler for example.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

WINDOW_S = 1.0
"""The longest time between the first and the last deputy's report of one signal."""

Group = Mapping[int, int]
"""The members of a process group, each with its parent."""


def parents_first(group: Group) -> list[int]:
    """Return the members in the order in which to signal them, so that none sees its child die of the signal. PIDs wrap around."""
    order: dict[int, None] = {}
    for pid in group:
        line = []
        while pid in group and pid not in order and pid not in line:
            line.append(pid)
            pid = group[pid]
        order |= dict.fromkeys(reversed(line))
    return list(order)


class Receiver(NamedTuple):
    """A process just before a signal is delivered to it."""

    pid: int
    children: Collection[int] = ()
    keeps_running: bool = False
    """Whether it can fork after the signal: it catches, blocks or ignores it."""


@dataclass
class Broadcast:
    """One signal from one sender to members of one process group."""

    since: float
    addressed: set[int]
    """The processes that get the signal if it is for the group."""
    awaited: set[int]
    """The members whose deputy has not reported yet. A deputy that is created after the first report has missed the signal."""
    reached: set[int] = field(default_factory=set)
    running: set[int] = field(default_factory=set)
    """The reached processes that keep running."""
    is_confirmed: bool = False
    """Whether the monitor of the group has got the signal too."""

    @property
    def is_for_group(self) -> bool:
        return (len(self.reached) >= 2 or self.is_confirmed) and not self.awaited

    def reach(self, receiver: Receiver) -> None:
        """Record that a process gets the signal now."""
        self.addressed |= {receiver.pid, *receiver.children}
        self.reached.add(receiver.pid)
        self.awaited.discard(receiver.pid)
        if receiver.keeps_running:
            self.running.add(receiver.pid)

    def missed(self, group: Group) -> set[int]:
        """Return the members that must still get a signal for the group."""
        return {pid for pid in group.keys() - self.reached if self._is_addressed(pid, group)}

    def _is_addressed(self, pid: int, group: Group) -> bool:
        for _ in group:  # bounded: the parents were not read atomically
            if pid in self.addressed:
                break
            if pid not in group:  # an orphan, whose parent is unknown
                return not self.running
            pid = group[pid]
        return pid not in self.running


class GroupSignals:
    """The signals that may turn out to be for a whole group. A ``key`` is a process group, a signal and its sender."""

    def __init__(self) -> None:
        self._open: dict[tuple[int, int, int], Broadcast] = {}
        self._inferred: dict[tuple[int, tuple[int, int, int]], float] = {}
        """When each process was given a signal that its deputy had not reported."""

    def note(
        self, receiver: Receiver, key: tuple[int, int, int], now: float, group: Callable[[], Group], covered: set[int]
    ) -> Broadcast | None:
        """Note a deputy's report, before the delivery. Return None if its process has had the signal already.

        ``covered``: the processes with a deputy.
        """
        self._inferred = {k: when for k, when in self._inferred.items() if now - when < WINDOW_S}
        if self._inferred.pop((receiver.pid, key), None) is not None:  # its deputy was newer than ``covered``
            return None
        self._open = {k: b for k, b in self._open.items() if now - b.since < WINDOW_S and not b.is_for_group}
        if key not in self._open or receiver.pid in self._open[key].reached:
            members = set(group())
            self._open[key] = Broadcast(now, members, members & covered)
        broadcast = self._open[key]
        broadcast.awaited &= covered
        broadcast.reach(receiver)
        return broadcast

    def confirm(self, root: int, sig: int, sender: int, now: float) -> tuple[tuple[int, int, int], Broadcast] | None:
        """Note the report of the monitor of the root's group, which follows the root's. Return None if it tells nothing new."""
        for key, b in self._open.items():
            if key[1:] == (sig, sender) and root in b.reached and now - b.since < WINDOW_S and not b.is_for_group:
                b.is_confirmed = True
                return key, b
        return None

    def key_awaiting(self, pid: int, sig: int, sender: int) -> tuple[int, int, int] | None:
        """Return the key for the report of a process that has exited, so that its group is unknown."""
        return next((key for key, b in self._open.items() if key[1:] == (sig, sender) and pid in b.awaited), None)

    def note_inferred(self, pid: int, key: tuple[int, int, int], now: float) -> None:
        """Note that a process gets a signal that its deputy has not reported."""
        self._inferred[pid, key] = now
