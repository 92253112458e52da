"""Infer the standard streams of a process that has exited before the keeper could read its descriptors. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from mig.kernel.tracepoints import Sample

STANDARD = (0, 1, 2)
"""The descriptors that are followed. Others are often closed and used again, which is not recorded."""
_SAVED = 10
"""The lowest descriptor number in which a shell saves what it redirects."""
_MAX_NESTING = 16


class Redirections:
    """The shared inode, or 0, behind each standard stream of the processes whose descent is known."""

    def __init__(self) -> None:
        self._stacks: dict[int, dict[int, tuple[int, ...]]] = {}  # by PID and descriptor: what a shell may restore, then the present one

    def add(self, pid: int, files: dict[int, int]) -> None:
        """Note the inodes, by descriptor, that a process has now."""
        self._stacks[pid] = {fd: (files.get(fd, 0),) for fd in STANDARD}

    def files(self, pid: int) -> dict[int, int]:
        """Return the inodes of a process by descriptor; nothing if it is unknown."""
        return {fd: stack[-1] for fd, stack in self._stacks.get(pid, {}).items()}

    def replay(self, calls: Iterable[Sample]) -> None:
        """Apply forks and calls of dup2(2) (:func:`mig.cell.resources.local_calls.record_redirections`)."""
        for _, pid, values in sorted(calls):
            if len(values) == 1:
                self._stacks.pop(pid, None)
                if values[0] in self._stacks:
                    self.add(pid, self.files(values[0]))
            elif pid in self._stacks:
                old, new = values
                stack, is_restored = self._stacks[pid][new], old >= _SAVED and len(self._stacks[pid][new]) > 1
                self._stacks[pid][new] = stack[:-1] if is_restored else (*stack[-_MAX_NESTING:], self.files(pid).get(old, 0))

    def keep(self, is_alive: Callable[[int], object]) -> list[int]:
        """Forget the processes that have exited, and return the others."""
        self._stacks = {pid: stacks for pid, stacks in self._stacks.items() if is_alive(pid)}
        return list(self._stacks)
