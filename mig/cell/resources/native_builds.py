"""Warn of a guest that compiles for its host's CPU (:mod:`mig.cpu.native`), if that differs from home's."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from pathlib import Path

from mig.cell.resources.local_calls import OnFailure, record_all_execs, wait_for_hit
from mig.cell.resources.proc_opens import Search
from mig.cpu import native
from mig.kernel.tracepoints import Counter, Recorder

_COMPILERS = "*/cc1", "*/cc1plus", "*/f951", "*/clang", "*/clang++", "*/clang-[1-9]*", "*/rustc", "*/icx", "*/icpx", "*/ifx"
_PROBES = "*/conftest", "*/cmTC_*", "*/meson-private/*", "*/getarch"
"""The test programs that Autoconf, CMake, Meson and OpenBLAS run."""
_REMEDY = "if the result is to run or be linked elsewhere, build it at home (mosrun -h) or name the CPU"


class NativeBuilds:
    """Watches the programs that a guest on ``node`` executes, until it has found such a build."""

    def __init__(self, node: str) -> None:
        self._where, self._option = f"on {node}, whose CPU differs from its home's", ""
        self._execs: Recorder | None = None
        self._compilers: Counter | None = None
        self._probes: list[Counter | Search] = []

    def start(self, cgroup: Path, cpuinfo: Search, on_failure: OnFailure) -> None:
        """Record the execs in ``cgroup``. ``cpuinfo`` finds the opens of ``/proc/cpuinfo``. Blocks."""
        self._execs = record_all_execs(cgroup, on_failure)
        try:
            self._compilers = _count_execs(cgroup, _COMPILERS)
            self._probes = [cpuinfo, _count_execs(cgroup, _PROBES)]
        except OSError as e:
            on_failure(e)

    async def run(self) -> None:
        """Examine the arguments of each program, and return after the first finding."""
        while self._execs is not None and not self._option:
            await wait_for_hit(self._execs)
            if self._execs is not None:
                await asyncio.to_thread(self.examine, {hit.pid for hit in self._execs.take()[0]})

    def examine(self, pids: Iterable[int]) -> None:
        """Examine processes that have just executed their programs. Blocks."""
        if self._execs is not None and not self._option:
            self._option = next(filter(None, map(native.option_of, pids)), "")

    def take(self) -> list[str]:
        """Return the warning once, if it has become due."""
        if self._execs is None:
            return []
        if self._option:
            what = f"it has compiled with {self._option} {self._where}"
        elif self._compilers is not None and self._compilers.read() and any(probe.read() for probe in self._probes):
            what = f"it has compiled {self._where}, and may have probed that CPU by a test program or /proc/cpuinfo"
        else:
            return []
        self.close()
        return [f"{what}; {_REMEDY}"]

    def close(self) -> None:
        """Stop recording. Idempotent."""
        detectors = self._execs, self._compilers, *self._probes
        self._execs, self._compilers, self._probes = None, None, []
        for detector in filter(None, detectors):
            detector.close()


def _count_execs(cgroup: Path, globs: Iterable[str]) -> Counter:
    return Counter("sched/sched_process_exec", " || ".join(f'filename ~ "{glob}"' for glob in globs), cgroup=str(cgroup))
