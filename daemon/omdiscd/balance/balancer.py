"""The load balancer: it runs the policy, queries target nodes for their live state, and starts the moves that are worthwhile."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
import time
from dataclasses import replace

from mig.config import Config
from mig.economy import manager, usher, words
from mig.economy.gaps import Gaps
from mig.economy.judge import NEW_S, Candidate
from mig.economy.manager import Ask, Dialogue, Enact
from mig.economy.policies import Situation, make
from mig.economy.price import NodeView
from mig.errors import BadInput, CannotMove, MigError
from mig.memory.modes import WORTH_PRECOPY
from mig.model import NodeInfo
from omdiscd.balance.candidates import Candidates
from omdiscd.balance.confined import ConfinedGuests
from omdiscd.balance.shares import Shares
from omdiscd.balance.switches import Switches
from omdiscd.events import Events
from omdiscd.guests.registry import Guests
from omdiscd.load.sampler import Sampler
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover
from omdiscd.moves.reservations import reservation
from omdiscd.moves.targets import Targets

log = logging.getLogger(__name__)

_QUICK_ROUNDS = 3
"""Rounds in each ``balance_s`` for the children of guests: a guest's new steps all start here, whichever node has become idle."""
_QUERIED = 4
"""The number of nodes whose live load is queried in such a round."""
_STEPS_S, _STEPS_SHARE = 0.1, 0.02
"""Seconds between two scans for steps on a crowded node, and the share of a CPU that those may take."""
_STEPS_RETRY_S = 0.3
"""Seconds after which steps that were left here are considered again."""


class Balancer:
    """The task that decides every ``balance_s`` seconds which processes leave this node."""

    def __init__(
        self, config: Config, sampler: Sampler, guests: Guests, jobs: Jobs, mover: Mover, targets: Targets, events: Events,
        switches: Switches,
    ) -> None:  # fmt: skip
        self.config, self.sampler, self.guests, self.jobs = config, sampler, guests, jobs
        self.mover, self.targets, self.events, self.switches = mover, targets, events, switches
        self.candidates = Candidates(config, sampler, guests, jobs, mover, switches)
        self.policy = make(config.policy)
        self.gaps = Gaps()
        self.confined = ConfinedGuests(sampler, guests, self._reservation_key)
        self.shares = Shares(jobs, guests, sampler)
        self._moving: set[asyncio.Task[None]] = set()
        self._rng = random.Random()

    @property
    def reasons(self) -> dict[int, list[str]]:
        """Return the last known reasons why processes cannot move, by PID."""
        return self.candidates.reasons

    async def run(self) -> None:
        """Balance until cancelled."""
        while True:
            # jitter keeps nodes that started together from deciding at the same time
            period = self.config.balance_s * self._rng.uniform(0.8, 1.2)
            if self._is_enabled and any(k.state and k.state.home != self.sampler.info.name for k in self.guests.keepers()):
                for _ in range(_QUICK_ROUNDS):
                    await asyncio.sleep(period / _QUICK_ROUNDS)
                    await self.spread_parts()
            else:
                await asyncio.sleep(period)
            self.jobs.sweep()
            self.candidates.update()
            if self.config.age_shares and ((wanted := self.shares.wanted()) or self.shares.used):
                await asyncio.to_thread(self.shares.apply, wanted)
            if self._is_enabled:
                await self.balance()
            else:
                self.gaps.forget()

    @property
    def _is_enabled(self) -> bool:
        return self.config.auto != "none" and not self.switches.quiet

    @property
    def moves_steps(self) -> bool:
        """Whether the steps of jobs and guests move before their age shows that it pays."""
        return self._is_enabled and self.policy.priced

    def situation(self) -> Situation:
        """Return the policy's input: this node, the other nodes and the candidates, as known now."""
        k, mem = self.mover.leaving()
        me, others = self.sampler.mine().plus(-k, -mem), self.targets.views()
        short = usher.shortage(me, self.targets.knobs.mem_reserve) > 0
        return Situation(
            me, others, self.candidates.all(idle=short), self.targets.knobs, len(others) + 1,
            active=self._active(), local=max(0.0, self.sampler.loads.local - k),
            lasted=self.gaps.look(time.monotonic(), me, others),
        )  # fmt: skip

    def _active(self) -> int:
        """Count the outgoing moves in progress, without job starts, which transfer very little."""
        return max(0, len(self.mover.active) - self.jobs.starting)

    async def balance(self) -> None:
        """Run one balancing round: start the worthwhile moves, up to the limit on concurrent transfers."""
        await self._decide(situation := self.situation())  # even if nothing may move: this tracks how long each load gap has lasted
        if self.policy.priced and not self.mover.active:  # the load of the confined processes still includes those that are leaving
            for me, candidates in self.confined.crowded(situation.me, list(situation.candidates))[:1]:
                await self._decide(replace(situation, me=me, candidates=candidates, local=me.k, lasted={}))

    async def spread_parts(self) -> None:
        """Run a round for the children of guests alone, on live loads: a node's advertised load takes seconds to fall when a step ends."""
        if not (self.moves_steps and self.candidates.have_children_changed()):
            return
        is_crowded = self.sampler.loads.local - self.mover.leaving()[0] > self.sampler.info.cpus
        if is_crowded and self._active() < self.config.transfers and (parts := self.candidates.parts()):
            await self._decide(replace(self.situation(), others=await self._live_views(), candidates=parts))

    async def _live_views(self) -> list[NodeView]:
        nodes = sorted(self.targets.open(), key=lambda n: n.load)[:_QUERIED]
        return [view for view in await asyncio.gather(*(self.targets.ask(n, "") for n in nodes)) if view is not None]

    async def spread_steps(self) -> None:
        """Move the short steps of jobs as soon as they have started (:mod:`mig.economy.steps`), until cancelled."""
        steps, considered, retry_at, sampled_at = self.candidates.steps, set[int](), 0.0, 0.0
        while True:
            if self.jobs.added.is_set():  # the samples show a new job's load only after a whole interval
                self.jobs.added.clear()
                sampled_at = time.monotonic() + 2 * self.config.sample_s
            is_new, cpus = time.monotonic() < sampled_at, self.sampler.info.cpus
            if not (self.moves_steps and self.jobs.table and (is_new or self.sampler.runnable > cpus)):
                steps.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self.jobs.added.wait(), self.config.sample_s if self.jobs.table else None)
                continue
            began = time.thread_time()
            steps.scan()
            runnable = self._runnable_now()
            found = self.candidates.young_steps(runnable) if runnable > cpus and self._active() < self.config.transfers else []
            pause = max(_STEPS_RETRY_S if steps.are_placed() else _STEPS_S, (time.thread_time() - began) / _STEPS_SHARE)
            if found and ({c.pid for c in found} - considered or time.monotonic() >= retry_at):
                considered, retry_at, others = {c.pid for c in found}, time.monotonic() + _STEPS_RETRY_S, await self._live_views()
                me = replace(self.sampler.mine(), k=runnable)
                await self._decide(Situation(me, others, found, self.targets.knobs, len(others) + 1, active=self._active(), local=runnable))
            await asyncio.sleep(pause if steps.running or is_new else self.config.sample_s)

    def _runnable_now(self) -> float:
        """Return the sampled runnable threads, with those of the jobs' descendants as of the last scan for steps."""
        table, running = self.sampler.table, self.candidates.steps.running.values()
        sampled = sum(table.processes[pid].runnable for pid in {p for d in running for p in table.below(d.job.pid)})
        return max(0.0, self.sampler.runnable - sampled) + sum(d.is_runnable for d in running)

    async def _decide(self, situation: Situation) -> None:
        most = min(manager.MOVES, self.config.transfers - self._active())
        if most <= 0 or not situation.candidates:
            return
        nodes = {n.id: n for n in self.targets.open()}
        situation = replace(situation, others=[view for view in situation.others if view.id in nodes])
        decision = Dialogue(manager.moves(self.policy, situation, most=most))
        while (step := decision.step) is not None:
            if isinstance(step, Ask):
                decision.answer(await self.targets.ask(nodes[step.node], self._reservation_key(step.candidate.pid)))
            else:
                decision.answer(await self._start(step, nodes[step.target.id]))

    async def _start(self, x: Enact, to: NodeInfo) -> bool:
        """Reserve capacity on ``to`` and start the move in the background. Return False if the process cannot move or ``to`` refuses."""
        c = x.candidate
        if not self.candidates.steps.is_known_movable(c.pid) and await self.candidates.cannot(c.pid):  # its agent inspects it in any case
            return False
        refused, _ = await self.targets.reserve(to, self._reservation_key(c.pid), c.k, c.rss)
        if refused:
            log.debug("process %d (%s) does not go to %s: %s", c.pid, c.comm, to.name, "; ".join(refused))
            return False
        task = asyncio.ensure_future(self._move(x, to))
        self._moving.add(task)
        task.add_done_callback(self._moving.discard)
        await asyncio.sleep(0)  # lets the move begin, so that it counts as leaving from here on
        return True

    async def _move(self, x: Enact, to: NodeInfo) -> None:
        c, me = x.candidate, self.targets.me().name
        why = words.moved(x, me)
        log.info("process %d (%s) goes to %s: %s", c.pid, c.comm, to.name, why)
        event = {"pid": c.pid, "comm": c.comm, "from": me, "to": to.name, "reason": why, "why": x.kind, "policy": self.policy.name}
        self.events.add("balance", **event, **words.figures(x.verdict))
        p = self.sampler.table.processes.get(c.pid)
        start = p.start if p else 0
        step, has_arrived = self.candidates.steps.running.get(c.pid), False
        # Post-copy shortens the pause, but its helpers and page faults would cost a short step more than the move saves.
        whole = self.candidates.steps.predict(c.pid)
        memory = "full" if whole is not None and whole.cpu_s < NEW_S and c.rss < WORTH_PRECOPY else "auto"
        self.candidates.leaving(c.pid)
        try:
            await self.mover.move(self.mover.subject(c.pid, parts=True), to, reason=why, auto=True, memory=memory)
            self.candidates.moved(c.pid, start)
            has_arrived = True
        except BadInput as e:
            log.info("process %d (%s): %s", c.pid, c.comm, e)  # it ended meanwhile
        except (MigError, OSError) as e:
            reasons = getattr(e, "reasons", [])
            log.warning("process %d (%s) did not go to %s: %s %s", c.pid, c.comm, to.name, e, "; ".join(reasons))
            self.candidates.failed(c.pid, start, (reasons or [str(e)]) if isinstance(e, CannotMove) else [])
        if step is not None:
            self.candidates.steps.note_move(step, has_arrived=has_arrived)

    def _reservation_key(self, pid: int) -> str:
        """Return the key under which capacity is reserved for process ``pid``."""
        with contextlib.suppress(BadInput, ProcessLookupError):  # it has ended
            s = self.mover.subject(pid, parts=True)
            home = self.targets.named(s.home)
            return reservation(home.id if home else 0, s.home_pid)
        return reservation(self.targets.me().id, pid)

    # -- for ``why`` ----------------------------------------------------------------------------------------------------------------

    def candidate(self, pid: int, comm: str) -> Candidate:
        """Return the measurements of local process ``pid`` as the policy sees them."""
        return self.candidates.one(pid, comm)

    async def why_not(self, pid: int) -> list[str]:
        """Return every reason why the balancer does not move ``pid`` at present."""
        return await self.candidates.why_not(pid)
