"""The PIDs that home reserves for one guest: the ranges of its cells, and single PIDs that no deputy occupies."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable

from mig.messages.children import AskPids, Pids
from mig.pids import ranges, registry
from mig.pids.ranges import PidRange

log = logging.getLogger(__name__)

_REMEDY = "on all nodes, run: sysctl kernel.pid_max=4194304"
_RANGES_PER_CELL = 3
"""How many ranges one keeper can hold, so that a host cannot exhaust home's PIDs."""
_UNREPORTED = 64
"""How far a cell's cursor may be ahead of its latest report."""
_ROOM_TO_FORK = 256
"""PIDs left free after each that an arriving guest has: it may fork until it is frozen, and then CRIU needs those PIDs too."""


class Reservations:
    """One guest's entry in the node's registry. ``on_failure`` is told if its PIDs may not be unique."""

    def __init__(self, on_failure: Callable[[str], None]) -> None:
        self._on_failure = on_failure
        self._ranges: dict[PidRange, int] = {}
        """The epoch of each range's cell, oldest range first."""
        self._highest: dict[int, int] = {}
        """The highest PID that is known to be allocated in a range, by its first PID."""
        self._used: list[PidRange] = []
        self._past: list[PidRange] = []
        """What the job has used of its released ranges, also under earlier agents, oldest first."""
        self._stored: list[PidRange] = []
        self._most_past = registry.pid_max() // 4
        self._lock = asyncio.Lock()
        self._is_steering = False
        self._ahead: tuple[int, AskPids, Pids] | None = None

    async def allocate_ahead(self, epoch: int, m: AskPids) -> None:
        """Reserve a range now, which the next :meth:`allocate` returns if it is asked the same."""
        if (answer := await self.allocate(epoch, m)).first:
            self._ahead = epoch, m, answer

    async def allocate(self, epoch: int, m: AskPids) -> Pids:
        """Reserve a range for the cell of ``epoch``."""
        async with self._lock:
            ahead, self._ahead = self._ahead, None
            if ahead is not None and ahead[:2] == (epoch, m) and self._ranges.get(PidRange(ahead[2].first, ahead[2].last)) == epoch:
                return ahead[2]
            if m.avoid:  # a new cell: earlier ones of this epoch were aborted, though their links may not have closed yet
                self.release(lambda e: e == epoch)
            held = sum(e == epoch for e in self._ranges.values())
            if held >= _RANGES_PER_CELL:
                return Pids(why_not="its cell has enough ranges")
            avoid, past = [PidRange(p, p + _ROOM_TO_FORK) for p in m.avoid], self._past
            try:
                found, is_shared = await asyncio.to_thread(registry.allocate, m.limit, avoid, busy=held > 0, used=past)
                if found is not None:
                    self._ranges[found] = epoch
                    self._stored.append(found)
                    self._steer()
            except (OSError, RuntimeError) as e:  # RuntimeError: no thread can be started
                return Pids(why_not=str(e))
        if found is None:
            return Pids(why_not=f"no {ranges.MIN_SIZE} consecutive PIDs are free; {_REMEDY}")
        if is_shared:
            self._on_failure(f"PIDs are scarce, so its children may get those of processes in another job's checkpoint; {_REMEDY}")
        if found.overlaps(past):
            self._on_failure(f"PIDs are scarce, so it may get some that it has had before, and meet files named after them; {_REMEDY}")
        return Pids(first=found.first, last=found.last)

    def _steer(self) -> None:
        if self._is_steering:
            return
        try:
            registry.start_steering()
        except OSError as e:
            self._on_failure(f"processes at home may get the PIDs of its children: cannot write {registry.CURSOR}: {e.strerror}")
        self._is_steering = True

    def has(self, pid: int) -> bool:
        """Return whether one of the guest's cells may allocate this PID."""
        return any(r.has(pid) for r in self._ranges)

    def advance(self, epoch: int, first: int, highest: int) -> None:
        """Note that the cell of ``epoch`` allocates from the range at ``first``, and release the ranges that it has left behind."""
        self._highest[first] = highest
        for r, its_epoch in list(self._ranges.items()):
            if r.first == first:
                break
            if its_epoch <= epoch:
                self._release(r)

    def release(self, is_gone: Callable[[int], bool]) -> None:
        """Release the ranges of the epochs whose cells are gone."""
        for r in [r for r, epoch in self._ranges.items() if is_gone(epoch)]:
            self._release(r)

    def _release(self, r: PidRange) -> None:
        del self._ranges[r]
        self._used.append(PidRange(r.first, max(r.first, min(r.last, self._highest.pop(r.first, r.first) + _UNREPORTED))))
        self._remember(self._used[-1:])

    def _remember(self, used: Iterable[PidRange]) -> None:
        self._past = ranges.newest([*self._past, *used], self._most_past)

    def history(self) -> list[list[int]]:
        """Return the ranges from which the job has taken PIDs, for a checkpoint."""
        return [list(r) for r in (*self._past, *self._ranges)]

    def resume(self, history: list[list[int]]) -> None:
        """Avoid the PIDs of a checkpoint's :meth:`history`, because the job may have files that are named after them."""
        self._remember(ranges.parse(history))

    async def store(self, pids: Iterable[int]) -> None:
        """Bring the registry up to date; ``pids`` are the single PIDs to hold. Raises ``OSError``."""
        async with self._lock:
            held = ranges.merge([*self._ranges, *ranges.singles(pids)])
            if held != self._stored or self._used:
                used, self._used = self._used, []
                await asyncio.to_thread(registry.retain, held, used)
                self._stored = held
