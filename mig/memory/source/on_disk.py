"""Serve a restarted guest's memory from its checkpoint on disk, as if a frozen process held it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from mig.memory import checkpoint_pages
from mig.memory.ranges import within
from mig.memory.source.pusher import MemoryLost

Ranges = list[tuple[int, int]]


class OnDisk:
    """The checkpointed memory of process ``pid`` (its PID in the guest). ``ranges`` is what its images omit; absent pages read as zero."""

    def __init__(self, memory: checkpoint_pages.Memory, pid: int, ranges: Ranges) -> None:
        """Open the process's memory files. Raises ``OSError``."""
        self.ranges, self._memory, self._pid = ranges, memory, pid
        self._there = memory.ranges.get(pid, [])
        for window in {w for r in self._there for w, _, _ in checkpoint_pages.windows(*r)}:
            memory.file(pid, window)  # now: the checkpoint may be dropped while the guest still needs it

    def has(self, start: int, end: int) -> bool:
        """Whether ``[start, end)`` lies in one of the ranges."""
        return any(a <= start and end <= b for a, b in self.ranges)

    def contents(self, start: int, end: int) -> Ranges:
        """Return the ranges in ``[start, end)`` for which the checkpoint has data."""
        return within(self._there, start, end)

    def read(self, addr: int, length: int) -> Iterator[tuple[int, bytes]]:
        """Yield address and contents of the whole range in order, with zeros for absent pages. Raises :class:`MemoryLost`."""
        end = addr + length
        try:
            for a, b in [*self.contents(addr, end), (end, end)]:
                if addr < a:
                    yield addr, bytes(a - addr)
                yield from self._memory.read(self._pid, a, b)
                addr = b
        except (OSError, checkpoint_pages.Damaged) as e:
            raise MemoryLost(f"the page at {addr:#x} cannot be read from its checkpoint: {e}") from e


def load(directory: str, processes: list[tuple[int, int, Ranges]]) -> dict[int, OnDisk]:
    """Open a checkpoint's memory for processes given as (index, PID, ranges); return it by index. Raises :class:`MemoryLost`."""
    try:
        memory = checkpoint_pages.Memory.load(Path(directory))
        return {index: OnDisk(memory, pid, ranges) for index, pid, ranges in processes}
    except (OSError, checkpoint_pages.Damaged) as e:
        raise MemoryLost(f"its checkpoint cannot be read: {e}") from e
