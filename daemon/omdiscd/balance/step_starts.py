"""Places the steps of jobs at their exec, as if each were started by ``mosrun -b``. That takes half the CPU time of moving them.

It applies to a program once the balancer has moved one of its steps, and while they stay long enough (:mod:`mig.economy.steps`).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import time
from typing import NamedTuple

from mig import paths
from mig.economy.steps import Kind, Step
from mig.kernel import procfs
from mig.tasks import Tasks
from omdiscd.balance.balancer import Balancer
from omdiscd.balance.exec_watch import Program
from omdiscd.balance.starts import Starts
from omdiscd.balance.steps import Descendant
from omdiscd.moves import job_table

_REVIEW_S = 1.0
_PACKET = 32
_READY_S = 0.15
"""Seconds for which a new job waits for the watches of its steps. ``mosrun`` takes its slow path after 0.2 s."""


class _Watch(NamedTuple):
    program: Program
    sock: socket.socket
    ready: asyncio.Event


class StepStarts:
    """The task that runs one :mod:`omdiscd.balance.exec_watch` for each such program, and places the steps that it catches."""

    def __init__(self, balancer: Balancer, starts: Starts) -> None:
        self._balancer, self._starts, self._steps = balancer, starts, balancer.candidates.steps
        self._watches: dict[Kind, _Watch] = {}
        self._tasks = Tasks()

    async def run(self) -> None:
        """Start and end the watches until cancelled."""
        try:
            while True:
                self._steps.changed.clear()
                self._watch(self._wanted())
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._steps.changed.wait(), _REVIEW_S if self._watches else None)
        finally:
            self._watch({})

    async def prepare(self, job: job_table.Job) -> None:
        """Watch the programs that were steps in the last run of a new job's command, so that its first steps are placed too."""
        if not (job.has_free_steps and (kinds := self._steps.history.resume(time.monotonic(), job.command))):
            return
        self._watch(self._wanted())
        self._steps.changed.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_READY_S):
                for watch in [self._watches[kind] for kind in kinds if kind in self._watches]:
                    await watch.ready.wait()

    def _wanted(self) -> dict[Kind, Program]:
        return {kind: program for kind, program in self._steps.movable.items() if self._predict(kind) is not None}

    def _predict(self, kind: Kind) -> Step | None:
        """Return the next step of this kind if it is to be placed."""
        may_move = self._balancer.moves_steps and self._balancer.candidates.may_leave(kind) and kind in self._steps.movable
        return self._steps.history.predict_placed(time.monotonic(), kind) if may_move else None

    def _watch(self, wanted: dict[Kind, Program]) -> None:
        loop = asyncio.get_running_loop()
        for kind in [kind for kind, watch in self._watches.items() if wanted.get(kind) != watch.program]:
            with self._watches.pop(kind).sock as sock:
                loop.remove_reader(sock)
        for kind in wanted.keys() - self._watches.keys():
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            self._watches[kind] = _Watch(wanted[kind], ours, asyncio.Event())
            with theirs:
                args = ["--fd", str(theirs.fileno()), "--program", json.dumps(wanted[kind])]
                self._balancer.mover.spawner.start("omdiscd.balance.exec_watch", args, paths.LOGS / "exec-watch.log", (theirs.fileno(),))
            loop.add_reader(ours, self._receive, kind, ours)

    def _receive(self, kind: Kind, sock: socket.socket) -> None:
        packet, fds, _, _ = socket.recv_fds(sock, _PACKET, 1)
        self._watches[kind].ready.set()
        if not packet:  # the program cannot be watched, so its steps move after their start
            asyncio.get_running_loop().remove_reader(sock)
        for fd in fds:
            self._tasks.spawn(self._place(kind, int(packet), socket.socket(fileno=fd)))

    async def _place(self, kind: Kind, pid: int, link: socket.socket) -> None:
        """Start step ``pid`` on the best node. It starts at home when its ``link`` is closed."""
        b = self._balancer
        with link, contextlib.suppress(ProcessLookupError):
            link.setblocking(False)
            job, step = job_table.above(pid, b.jobs.table), self._predict(kind)
            if job is None or not job.has_free_steps or step is None:
                return
            d = Descendant(pid, procfs.stat(pid).start, job, kind[1], drag=step.drag, is_placed=True)
            self._steps.add(d)
            only = b.candidates.allowed_nodes(pid, job)
            hosts = [n.name for n in b.targets.open() if n.starts and (not only or n.name in only)]
            if (to := await self._starts.choose(pid, [b.targets.me().name, *hosts])) is None:
                return
            self._steps.begin_start(d)
            if not await b.jobs.start_step(pid, to, link, f"a step of job {job.pid}, expected to need {step.cpu_s:.1f} s of CPU time"):
                self._steps.note_move(d, has_arrived=False)
