"""Selects the local processes that the balancer may move, and explains why the others are excluded."""

from __future__ import annotations

import asyncio
import math
import time
from dataclasses import replace

from mig.config import Config
from mig.cpu import native
from mig.economy.judge import DRAG_MAX, NEW_S, Candidate
from mig.economy.steps import Kind
from mig.errors import BadInput, MigError
from mig.inspect.facts import gather
from mig.kernel import procfs
from mig.records import record
from omdiscd.balance.forecasts import Forecasts
from omdiscd.balance.guest_io import GuestIo
from omdiscd.balance.steps import Steps
from omdiscd.balance.subtrees import busy_subtrees, step_length
from omdiscd.balance.switches import Switches
from omdiscd.guests.registry import Guests
from omdiscd.load.procscan import TICK, Process
from omdiscd.load.sampler import Sampler
from omdiscd.moves.job_table import Job
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover

CPU_BOUND = 0.6
"""Mean runnable threads below which a process is not CPU-bound, and would not gain from more CPU."""
_CACHE_S = 30.0
"""Seconds for which the reasons why a process cannot move are cached."""
_MIN_DRAG = 0.1
"""Fraction of its time that a guest must lose to I/O with home to be a candidate although it is not CPU-bound."""
_AFTER_SPLIT_S = 30.0
"""Seconds after a split in which the guest does not move as a whole: the part's start looks like I/O, and at home it cannot split."""
_SPLITTABLE = ("running", "moving")
"""A guest counts as moving during a split too, and the agent of its next part can start meanwhile."""
_CHANGED_S = 2.5
"""Seconds, after ``min_age_s``, in which the load samples of all nodes show that a guest's child has started or exited."""
_PROBE_S = 180.0
"""Seconds at home after which a process's I/O forecast is ignored, so that a trial on a host measures the real cost."""
_STARTUP_S = 0.05
"""CPU seconds before which a step is left alone. Programs compare files and probe the machine while they start."""


@record()
class Cooldown:
    """A period in which the balancer skips a process that it just moved or failed to move. ``until`` is monotonic time."""

    until: float
    failures: int = 0


class Candidates:
    """The filter that derives the balancer's candidates from the process table, the jobs and the configuration."""

    def __init__(self, config: Config, sampler: Sampler, guests: Guests, jobs: Jobs, mover: Mover, switches: Switches) -> None:
        self.config, self.sampler, self.guests, self.jobs, self.mover, self.switches = config, sampler, guests, jobs, mover, switches
        self.reasons: dict[int, list[str]] = {}
        """The last known reasons why processes cannot move, by PID."""
        self._inspected_at: dict[int, float] = {}
        self._forecasts = Forecasts(sampler.table)
        self._guest_io = GuestIo(sampler, guests)
        self.steps = Steps(jobs, lambda pid: pid in mover.active or guests.agent(pid) is not None)
        self._split_at: dict[int, float] = {}
        self._children: set[int] = set()
        self._changed_at = 0.0
        self._cooldowns: dict[tuple[int, int], Cooldown] = {}

    def update(self) -> None:
        """Sample the processes' I/O, and drop the entries of exited ones and cached reasons that have expired."""
        now, alive = time.monotonic(), self.sampler.table.processes
        self._forecasts.update()
        self._guest_io.update()
        self._cooldowns = {k: r for k, r in self._cooldowns.items() if k[0] in alive and alive[k[0]].start == k[1]}
        self._split_at = {p: t for p, t in self._split_at.items() if now - t < _AFTER_SPLIT_S}
        self._inspected_at = {p: t for p, t in self._inspected_at.items() if p in alive and now - t < _CACHE_S}
        self.reasons = {p: r for p, r in self.reasons.items() if p in self._inspected_at}

    def leaving(self, pid: int) -> None:
        """Record that a move of ``pid`` begins."""
        self._forecasts.ignore_exit(pid)
        self.steps.begin_move(pid)

    def moved(self, pid: int, start: int) -> None:
        """Start the cooldown of a process that has just been moved."""
        self._cooldowns[pid, start] = Cooldown(time.monotonic() + self.config.rest_s)
        if (root := self._guests_inside().get(pid, pid)) != pid:
            self._split_at[root] = time.monotonic()

    def failed(self, pid: int, start: int, reasons: list[str]) -> None:
        """Record a failed move and lengthen the process's cooldown. ``reasons`` are obstacles to any move, not only to this one."""
        if reasons:
            self.reasons[pid], self._inspected_at[pid] = reasons, time.monotonic()
        failures = self._cooldowns.get((pid, start), Cooldown(0)).failures + 1
        self._cooldowns[pid, start] = Cooldown(time.monotonic() + self.config.rest_s * 10 * failures, failures)

    def all(self, *, idle: bool = False) -> list[Candidate]:
        """Return the processes that the balancer should consider, judged by the process table and the rules; their fds are not inspected
        yet.

        ``idle`` includes processes that are not CPU-bound, for use when memory is short.
        """
        processes = self.sampler.table.processes
        inside = self._guests_inside()
        parts = self._parts(inside)
        out = {c.pid: c for found in parts.values() for c in found}
        for p in processes.values():
            root = processes.get(inside.get(p.pid, p.pid))  # a guest counts as one, whichever of its processes is busy
            if root is None or root.pid in out or (p.runnable < CPU_BOUND and root.pid not in inside and not idle):
                continue
            if not idle and self.steps.predict(root.pid) is not None:
                continue  # see young_steps
            c = self.one(root.pid, root.comm)
            if not (idle or p.runnable >= CPU_BOUND or c.threads >= CPU_BOUND or self._is_drawn_home(c)):
                continue
            is_splitting = not idle and (root.pid in self._split_at or (bool(parts.get(root.pid)) and not self._is_drawn_home(c)))
            if not is_splitting and root.pid not in self.reasons and not self.excluded(root, root.pid in inside):
                out[root.pid] = c
        return list(out.values())

    def young_steps(self, runnable: float) -> list[Candidate]:
        """Return the steps that have most of their work ahead, and would reach ``min_age_s`` among ``runnable`` threads here."""
        me, placed, found = self.sampler.info, self.steps.placed(), []
        for d in self.steps.running.values():
            if not d.is_runnable or d.has_left or (step := self.steps.predict(d.pid)) is None or not _STARTUP_S <= d.cpu_s < step.cpu_s / 2:
                continue
            if step.cpu_s * max(1.0, runnable / me.cpus) < self.config.min_age_s or not self.may_leave(d.kind):
                continue
            if d.pid in placed and step.cpu_s < NEW_S:
                continue  # starting the next one on a node that has become idle is cheaper than this move
            if d.pid not in self.reasons:
                found.append(
                    Candidate(
                        d.pid, d.comm, step.cpu_s, d.rss, only=self.allowed_nodes(d.pid, d.job), home=me.name, drag=step.drag,
                        dirty=self.mover.targets.measured.dirty, remaining_s=step.cpu_s - d.cpu_s,
                    )
                )  # fmt: skip
        return found

    def may_leave(self, kind: Kind) -> bool:
        """Return whether the switches and the configuration let steps of this kind leave."""
        uid, comm = kind
        return not (self.switches.stay or self.switches.lstay or comm in self.config.never) and self._is_admitted(uid)

    def have_children_changed(self) -> bool:
        """Return whether a child of another node's guest has recently started or exited here. A part's exit ends its reverse deputy."""
        states = (k.state for k in self.guests.keepers() if k.state and k.state.home != self.sampler.info.name)
        children = {p for s in states if s.host_pid for p in self.sampler.table.below(s.host_pid)}
        if children != self._children:
            self._children, self._changed_at = children, time.monotonic()
        return bool(children) and time.monotonic() - self._changed_at < self.config.min_age_s + _CHANGED_S

    def parts(self) -> list[Candidate]:
        """Return the busy subtrees that may be split off the guests here."""
        return [c for found in self._parts(self._guests_inside()).values() for c in found]

    def _parts(self, inside: dict[int, int]) -> dict[int, list[Candidate]]:
        """Return the busy subtrees that may be split off each guest of another node, by the local PID of its root."""
        processes, children = self.sampler.table.processes, dict[int, list[int]]()
        for pid in inside.keys() & processes.keys():
            children.setdefault(processes[pid].ppid, []).append(pid)
        found = {}
        for root in set(inside.values()) & processes.keys() if not self.switches.stay else ():
            k = self.guests.keeper(root)
            if k is None or k.state is None or k.state.home == self.sampler.info.name or k.state.locked or k.state.state not in _SPLITTABLE:
                continue
            if k.state.is_checkpointed or (k.state.state == "moving" and not any(inside.get(p) == root != p for p in self.mover.active)):
                continue
            tops = [processes[p] for p in busy_subtrees(root, children, lambda p: processes[p].runnable, CPU_BOUND)]
            # those that came with the guest share its rest after a move, or the hold of the user who has placed it
            since = k.state.since
            youngest = time.time() - since if time.time() < max(since + self.config.rest_s, k.state.hold_until) else math.inf
            by_name: dict[str, list[Process]] = {}
            for p in tops:
                busiest = max((processes[q] for q in (p.pid, *self.sampler.table.below(p.pid))), key=lambda q: q.runnable)
                by_name.setdefault(busiest.comm, []).append(p)
            steps = [step for name, alike in by_name.items() for step in self._steps(name, alike, k.state.home)]
            found[root] = [c for c in steps if age(processes[c.pid]) < youngest and self._may_split(processes[c.pid])]
        return found

    def _may_split(self, p: Process) -> bool:
        return not (p.comm in self.config.never or p.pid in self.reasons or self._is_resting(p) or p.pid in self.mover.active)

    def _steps(self, name: str, tops: list[Process], home: str) -> list[Candidate]:
        """Return candidates for those subtrees of a guest that are old enough, of the ones whose busiest process is called ``name``."""
        dirty, least = self.mover.targets.measured.dirty, self.config.min_age_s
        steps = [replace(self.mover.candidate(p.pid, p.comm, only=self.allowed_nodes(p.pid, None)), home=home, dirty=dirty) for p in tops]
        lifetimes = self._forecasts.lifetimes(name)
        length, found = step_length([c.cpu_s for c in steps], lifetimes), []
        for p, c in zip(tops, steps, strict=True):
            if length is not None:  # the policy expects a process to need as much again as its ``cpu_s``
                c = replace(c, cpu_s=length - c.cpu_s, remaining_s=length - c.cpu_s if lifetimes and length > c.cpu_s else None)
            if age(p) >= least or (length is not None and c.cpu_s >= least):
                found.append(c)
        return found

    def _is_resting(self, p: Process) -> bool:
        return (rest := self._cooldowns.get((p.pid, p.start))) is not None and time.monotonic() < rest.until

    def one(self, pid: int, comm: str) -> Candidate:
        """Return the measurements of process ``pid`` as the policy sees them."""
        job = self.jobs.of(pid, self.sampler.table.ancestors(pid))
        c = self.mover.candidate(pid, comm, placed=bool(job and job.placed), only=self.allowed_nodes(pid, job))
        keeper = self.guests.keeper(pid)
        home = keeper.state.home if keeper and keeper.state else self.sampler.info.name
        c = replace(c, home=home, drag=self._guest_io.drag(keeper), dirty=self.mover.targets.measured.dirty)
        if keeper and keeper.state and keeper.state.is_checkpointed:  # it moves only as a whole, so its finished steps count too
            c = replace(c, cpu_s=max(c.cpu_s, keeper.state.cpu_s))
        p = self.sampler.table.processes.get(pid)
        if p is None or home != self.sampler.info.name:
            return c
        at_home_s = time.time() - keeper.state.since if keeper and keeper.state else age(p)
        drag = self._forecasts.drag(p)
        # A trial would slow down all workers of a pool with very short tasks, which wait while one on a host has their lock.
        if at_home_s >= _PROBE_S and not (drag >= DRAG_MAX and self._forecasts.is_worker(p)):
            drag = 0.0
        return replace(c, drag=max(c.drag, drag), remaining_s=self._forecasts.remaining(p))

    def _is_drawn_home(self, c: Candidate) -> bool:
        return c.drag >= _MIN_DRAG and c.home != self.sampler.info.name

    def allowed_nodes(self, pid: int, job: Job | None) -> frozenset[str]:
        """Return the names of the nodes to which process ``pid`` may move; empty means any node."""
        allowed, me = frozenset(job.nodes if job else ()), self.mover.targets.me()
        if all(n.can == me.can for n in self.mover.targets.open()):
            return allowed
        try:
            nodes = self.mover.targets.fit(self.mover.uses(subject := self.mover.subject(pid, parts=True)))
            fit = {n.name for n in (native.suitable(pid, nodes, me) if subject.home == me.name else nodes)}
        except (BadInput, ProcessLookupError):
            return allowed  # it has ended
        return frozenset(fit & allowed if allowed else fit) or frozenset({me.name})

    def _guests_inside(self) -> dict[int, int]:
        """Map each process of the guests that run here to the local PID of its guest's root process."""
        out: dict[int, int] = {}
        for k in self.guests.keepers():
            if k.state and k.state.host_pid:
                root = k.state.host_pid
                out |= dict.fromkeys([root, *self.sampler.table.below(root)], root)
        return out

    # -- rules ----------------------------------------------------------------------------------------------------------------------

    def excluded(self, p: Process, guest: bool) -> str:
        """Return why the balancer skips process ``p``, or "" if it does not."""
        if self.switches.stay:
            return "automatic moves from this node are disabled (mosctl stay)"
        if self._is_resting(p):
            return "it was moved, or could not be moved, a moment ago"
        if p.pid in self.mover.active:
            return "it is moving"
        return self._guest_excluded(p) if guest else self._own_excluded(p)

    def _own_excluded(self, p: Process) -> str:
        if self.switches.lstay:
            return "automatic moves of this node's own processes are disabled (mosctl lstay)"
        if age(p) < self.config.min_age_s:
            return f"it is younger than {self.config.min_age_s:g} s"
        line = [p.pid, *self.sampler.table.ancestors(p.pid)]
        ours = {*self.mover.spawner.pids, *self.guests.helpers()}
        if p.pid == 1 or self.mover.is_ours(p.pid) or ours & set(line):
            return "it is part of omdiscd or of the system"
        if p.comm in self.config.never:
            return f"{p.comm} is in the list of commands that are never moved"
        job = self.jobs.of(p.pid, line[1:])
        if job and (job.locked or job.home):
            return "it is locked" if job.locked else "it was started to stay at home"
        if job and job.children and job.pid == p.pid:
            return "only its descendants move (mosrun --children)"
        if self.config.auto == "none" or (self.config.auto == "mosrun" and job is None):
            return f"auto = {self.config.auto}: the balancer moves only jobs of mosrun" if self.config.auto == "mosrun" else "auto = none"
        if (agent := self.guests.agent(p.pid)) and agent.state and (agent.state.locked or agent.state.state != "running"):
            return "it is locked or moving"
        try:
            uid = procfs.status(p.pid).uids[0]
        except ProcessLookupError:
            return "it has ended"
        return "" if self._is_admitted(uid) else f"processes of user {uid} are not moved"

    def _is_admitted(self, uid: int) -> bool:
        return self.config.allow_root_guests or self.config.allow_uids[0] <= uid <= self.config.allow_uids[1]

    def _guest_excluded(self, p: Process) -> str:
        k = self.guests.keeper(p.pid)
        if k is None or k.state is None:
            return "its keeper is gone"
        if k.state.locked:
            return "it is locked"
        if k.state.state != "running":
            return f"it is {k.state.state}"
        if time.time() - k.state.since < self.config.rest_s:
            return "it came here a moment ago"
        if (left := k.state.hold_until - time.time()) > 0:
            return f"it was moved here by hand: left alone for {left:.0f} s more"
        return ""

    async def cannot(self, pid: int) -> bool:
        """Return whether process ``pid`` uses something that prevents a move. Obstacles are cached for :data:`_CACHE_S` seconds."""
        if pid in self._guests_inside():
            return False  # its keeper knows whether it can move
        if pid in self.reasons:
            return True
        try:
            facts = await asyncio.to_thread(gather, pid)  # it reads hundreds of files of /proc: not in the loop
        except (ProcessLookupError, MigError):
            return True
        if found := [*facts.reasons, *facts.compares]:
            self.reasons[pid], self._inspected_at[pid] = found, time.monotonic()
        return bool(found)

    async def why_not(self, pid: int) -> list[str]:
        """Return every reason why the balancer does not move ``pid`` at present."""
        p = self.sampler.table.processes.get(pid)
        if p is None:
            return ["it is not in the process table yet"]
        out = [r] if (r := self.excluded(p, self.guests.keeper(pid) is not None)) else []
        c = self.one(pid, p.comm)
        if c.threads < CPU_BOUND and not self._is_drawn_home(c):
            out.append(f"it is not limited by the CPU: {c.threads:.2f} runnable threads on average")
        # inspect the process only if no rule has excluded it
        if not out and await self.cannot(pid):
            out += self.reasons.get(pid, [])
        return out


def age(p: Process) -> float:
    """Return the seconds since process ``p`` started."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - p.start * TICK
