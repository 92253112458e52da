"""Warn of a guest that compiles for its host's CPU (:mod:`mig.cpu.native`), if that differs from home's."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

from mig.cell.resources.local_calls import OnFailure, record_all_execs, wait_for_hit
from mig.cpu import native
from mig.kernel.tracepoints import Recorder


class NativeBuilds:
    """Reads the arguments of each program that a guest on ``node`` executes, until it has found one."""

    def __init__(self, node: str) -> None:
        self._node, self._warnings = node, list[str]()
        self._execs: Recorder | None = None

    def start(self, cgroup: Path, on_failure: OnFailure) -> None:
        """Record the execs in ``cgroup``. Blocks."""
        self._execs = record_all_execs(cgroup, on_failure)

    async def run(self) -> None:
        """Examine them, and return after the first finding."""
        while self._execs is not None and not self._warnings:
            await wait_for_hit(self._execs)
            if self._execs is not None:
                await asyncio.to_thread(self.examine, {hit.pid for hit in self._execs.take()[0]})

    def examine(self, pids: Iterable[int]) -> None:
        """Examine processes that have just executed their programs. Blocks."""
        if self._execs is not None and (option := next(filter(None, map(native.option_of, pids)), "")):
            what = f"it has compiled with {option} on {self._node}, whose CPU differs from its home's"
            self._warnings.append(f"{what}; if the result is to run or be linked elsewhere, build it at home (mosrun -h) or name the CPU")

    def take(self) -> list[str]:
        """Return the warning once, if it has become due."""
        if self._execs is None or not self._warnings:
            return []
        self.close()
        return self._warnings[:1]

    def close(self) -> None:
        """Stop recording. Idempotent."""
        if (execs := self._execs) is not None:
            self._execs = None
            execs.close()
