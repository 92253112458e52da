"""The main operations of the control socket. Each has one handler, which checks its caller's permission."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable
from typing import Any

from mig import wire
from mig.checkpoints import preflight
from mig.config import Config
from mig.cpu import masks
from mig.economy.efficiency import efficiency
from mig.economy.price import NodeView
from mig.errors import BadInput, CannotMove, MigError, NotPermitted
from mig.guard.client import SILENT, ask
from mig.guard.state import Guarded
from mig.inspect import own_sockets
from mig.kernel import procfs
from mig.messages import control as c
from mig.messages import node_control
from mig.messages.nodes import Considered, WouldGuard
from mig.messages.orders import Lock
from mig.model import NodeInfo
from omdiscd.balance.balancer import Balancer
from omdiscd.balance.starts import Starts
from omdiscd.balance.step_starts import StepStarts
from omdiscd.events import Events
from omdiscd.gossip.discovery import Discovery
from omdiscd.guests.registry import Guests
from omdiscd.load.procscan import runs
from omdiscd.moves import nested_jobs
from omdiscd.moves.job_table import Job, command_of
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover, Subject
from omdiscd.moves.orders import check_memory
from omdiscd.moves.short_jobs import ShortJobs
from omdiscd.moves.targets import Targets
from omdiscd.requests.checks import checks
from omdiscd.requests.control import Call, Caller, Handler
from omdiscd.requests.explain import explain
from omdiscd.requests.pool_events import PoolEvents


class Operations:
    """The handlers for status queries, moves, jobs and locks."""

    def __init__(
        self, config: Config, targets: Targets, guests: Guests, mover: Mover, jobs: Jobs, balancer: Balancer, events: Events,
        discovery: Discovery, reload: Callable[[], list[str]],
    ) -> None:  # fmt: skip
        self.config, self.targets, self.guests, self.mover, self.jobs = config, targets, guests, mover, jobs
        self.balancer, self.events_, self.discovery, self._reload = balancer, events, discovery, reload
        self.starts = Starts(balancer)
        self.step_starts = StepStarts(balancer, self.starts)
        self.short_jobs = ShortJobs(runs)

    def table(self) -> dict[str, Handler]:
        """Return the handlers by op name."""
        return {
            "status": self.status, "whois": self.whois, "guests": self.list_guests, "migrate": self.migrate, "job": self.job,
            "lock": self.lock, "unlock": self.unlock, "why": self.why, "events": self.events, "doctor": self.doctor,
            "reload": self.reload,
        }  # fmt: skip

    # -- looking ------------------------------------------------------------------------------------------------------------------

    async def status(self, call: Call) -> c.Nodes:
        """Return the state of all nodes or of the named one, with the pool's efficiency and this node's policy."""
        node = call.read(c.Status).node
        nodes = [self.targets.find(node)] if node else self.targets.nodes()
        up = [NodeView.of(n) for n in self.targets.nodes() if n.state == "alive"]
        return {
            "nodes": [dataclasses.asdict(n) for n in nodes], "self": self.targets.me().name, "auto": self.config.auto,
            "policy": self.balancer.policy.name, "efficiency": round(efficiency(up), 3), "switches": self.balancer.switches.on(),
        }  # fmt: skip

    async def whois(self, call: Call) -> c.Node:
        """Look up a node by name, id or address."""
        return {"node": dataclasses.asdict(self.targets.find(call.read(c.Whois).node))}

    async def list_guests(self, call: Call) -> c.Guests:
        """List the guests whose home is here, the guests that run here, and the local jobs."""
        uid, everybody = call.caller.uid, call.read(c.AskGuests).all
        return {"guests": [r for r in self.rows() if everybody or uid in (0, r["uid"])]}

    def rows(self) -> list[dict[str, Any]]:
        """Return this node's jobs and guests of all users, as maps of :class:`mig.model.GuestState`."""
        rows = self.guests.rows()
        rows += self.jobs.rows({r.pid for r in rows if r.role == "agent"})
        out = []
        for r in sorted(rows, key=lambda r: (r.home, r.pid)):
            why_not = r.cantmove or self.balancer.reasons.get(r.host_pid or r.pid, [])
            out.append(dataclasses.asdict(r) | {"cantmove": why_not, "locked": r.locked or self._locked(r.pid, r.role)})
        return out

    def _locked(self, pid: int, role: str) -> bool:
        j = self.jobs.table.get(pid)
        return role != "keeper" and j is not None and j.locked

    async def doctor(self, call: Call) -> c.Checks:
        """Run the daemon's self-checks. ``mosctl doctor`` adds the checks of the machine."""
        found = await checks(self.config, self.targets, self.discovery)
        return {"checks": [{"name": f.name, "ok": f.ok, "text": f.text, "remedy": f.remedy} for f in found]}

    async def events(self, call: Call) -> c.Events:
        """Return the recent events of this node or the pool, and stream new ones if the client follows."""
        asked = call.read(c.AskEvents)
        if asked.follow:
            call.end_with_client()
        if asked.pool:
            return await PoolEvents(self.targets, self.events_, asked.since).serve(call, follow=asked.follow)
        if not asked.follow:
            return {"events": self.events_.since(asked.since)}
        queue = self.events_.follow()
        try:
            for e in self.events_.since(asked.since):
                await call.item(event=e)
            while (event := await queue.get()) is not None:
                await call.item(event=event)
        finally:
            self.events_.unfollow(queue)
        return {"events": []}

    async def why(self, call: Call) -> c.Explained:
        """Explain why the balancer moves a process or leaves it where it is."""
        return await explain(await self.subject(call, call.read(c.Why).pid), self.balancer)

    # -- changing -----------------------------------------------------------------------------------------------------------------

    async def migrate(self, call: Call) -> c.Moved:
        """Move a process, or describe the move and its obstacles in a dry run."""
        m = call.read(c.Migrate)
        if not m.to:
            raise BadInput("a move needs a destination: a node, 'home' or 'balance'")
        if m.timeout is not None and not m.timeout > 0:
            raise BadInput(f"timeout {m.timeout:g} is not a number of seconds")
        check_memory(m.mode, m.limit_bps)
        to = await self.mover.destination(await self.subject(call, m.pid, parts=True), m.to)
        s = await self.subject(call, m.pid, parts=True)  # again, because that may have waited
        if m.own_sockets and s.link is None:
            own_sockets.declare(s.pid)
        if m.dry_run:
            return {"result": await self.mover.plan(s, to, call.caller.pid)}

        async def progress(step: str, text: str) -> None:
            await call.item(step=step, text=text)

        reason = f"user {call.caller.uid} asked"
        hold_s = 0.0 if m.free or m.to == "balance" else self.config.hand_hold_s
        result = await self.mover.move(
            s, to, timeout=m.timeout, reason=reason, progress=progress, memory=m.mode, limit_bps=m.limit_bps, asker=call.caller.pid,
            hold_s=hold_s, by_hand=True,
        )  # fmt: skip
        return {"result": result}

    async def job(self, call: Call) -> c.Placed:
        """Register a process as a job, and choose the node on which it starts.

        If another order has already moved the process, it starts there, unless the job is restricted to certain nodes.
        """
        m = call.read(c.Job)
        flags = m.flags
        s = await (nested_jobs.find(self.mover, lambda: self.subject(call, m.pid, parts=True)) if m.nested else self.subject(call, m.pid))
        if s.keeper is not None:
            raise BadInput(f"process {s.pid} ({s.comm}) is a guest of {s.home}: it is a job there or nowhere")
        names = [self.targets.find(str(n)).name for n in flags.nodes]
        job = Job(
            s.pid, procfs.stat(s.pid).start, s.uids[0], s.comm, home=flags.home, locked=flags.locked, quiet=flags.quiet, nodes=names,
            save_s=flags.save_s, strict=flags.strict, placed=not flags.home and bool(flags.node or flags.best or names),
            keep=max(0, flags.keep), queued=flags.queued, replica=flags.replica, children=flags.children,
            command=command_of(s.pid, s.uids[0]),
        )  # fmt: skip
        if m.nested:
            place = (None if flags.home else await self._start_node(s, flags, names)) or self.targets.me()
            await nested_jobs.place(self.mover, self.jobs, s, dataclasses.replace(job, save_s=0.0), place)
            return {"hold": False, "to": place.name}
        if flags.guard:
            job.guarded = await self._request_guard(s, flags.guard)
        elif job.save_s and self.config.checkpoint_on and not job.queued:  # else the guard and the queue would both restart it
            job.guarded = await self._first_guard(s)
        if flags.own_sockets:
            own_sockets.declare(s.pid)
        to = None
        short = bool(m.program) and self.short_jobs.begins(time.monotonic(), job.uid, m.program, job.pid, job.start)
        if s.agent is None:
            at_home = flags.home or (short and not flags.node and not names)
            to = None if at_home else await self._start_node(s, flags, names)
            if to is None and job.save_s:
                to = self.targets.me()  # in a cell, of which checkpoints can be taken
        elif names or flags.node:
            raise BadInput(
                f"process {s.pid} ({s.comm}) was moved by another order before it had asked for its nodes; its program was not started",
                hint="start it again",
            )
        elif job.locked:
            await s.agent.send(Lock(on=True))
        if to is not None:
            await self.jobs.start(job, to, m.link)
        self.jobs.register(job)
        await self.step_starts.prepare(job)
        answer: c.Placed = {"hold": to is not None, "to": to.name if to else self.targets.me().name}
        if job.save_s:
            answer["uncovered"] = await asyncio.to_thread(preflight.of, s.pid, is_replicated=bool(job.replica))
        if flags.children:
            answer["children"] = True
        if flags.anywhere:
            cpus, answer["unknown"] = self.targets.kinds()
            answer["environment"] = masks.environment(cpus)
        return answer

    async def _request_guard(self, s: Subject, name: str) -> dict[str, Any]:
        """Ask node ``name`` to guard a new job, and return the job's guard record. Raises :class:`BadInput` or :class:`CannotMove`."""
        me, guard = self.targets.me(), self.targets.find(name)
        if guard.id == me.id:
            raise BadInput(f"{name} is this machine: a guard is another node, which takes the job over if this one is lost")
        reasons = [] if guard.state == "alive" else [f"{guard.name} is {guard.state}"]
        if me.diskless:
            reasons.append(f"{me.name} has no disk to which the job could return")
        if not reasons:
            try:
                wish = WouldGuard(pid=s.pid, uid=s.uids[0], gid=procfs.status(s.pid).gids[0])
                reasons = (await ask(guard, wish, Considered)).reasons
            except wire.WireError as e:
                reasons = [str(e)]
            except SILENT as e:
                reasons = [f"{guard.name} does not answer: {str(e) or type(e).__name__}"]
        if reasons:
            raise CannotMove(f"{guard.name} cannot guard the job", reasons=reasons)
        nodes = [[n.id, n.name, n.addr, n.port] for n in self.targets.nodes() if n.state == "alive" and not n.diskless]
        return Guarded(home=me.id, guard=guard.id, nodes=nodes).to_map()

    async def _first_guard(self, s: Subject) -> dict[str, Any]:
        """Return the guard record for the first node in ``checkpoint_on`` that agrees to guard a job, or an empty one if none does."""
        why = []
        for name in self.config.checkpoint_on:
            try:
                return await self._request_guard(s, name)
            except MigError as e:
                why += e.reasons or [e.message]
        self.events_.add("guard", pid=s.pid, comm=s.comm, outcome="none", reason="; ".join(why))
        return {}

    async def _start_node(self, s: Subject, flags: c.Flags, names: list[str]) -> NodeInfo | None:
        """Choose the node on which a new job starts; None means this node."""
        me = self.targets.me()
        if flags.node:
            n = await self.targets.resolve(flags.node)
            if reasons := self.targets.against(n):
                raise CannotMove(f"the job cannot start on {n.name}", reasons=reasons)
            return None if n.id == me.id else n
        if not (flags.best or names):
            return None
        return await self.starts.choose(s.pid, names)

    async def reload(self, call: Call) -> node_control.Reloaded:
        """Reload the configuration and the cluster keys."""
        _only_root(call.caller, "have omdiscd read its configuration again")
        return {"said": self._reload()}

    async def lock(self, call: Call) -> c.Locked:
        """Keep the balancer from moving a process."""
        return await self._lock(call, call.read(c.Lock).pid, True)

    async def unlock(self, call: Call) -> c.Locked:
        """Allow the balancer to move a process again."""
        return await self._lock(call, call.read(c.Unlock).pid, False)

    async def _lock(self, call: Call, pid: int, on: bool) -> c.Locked:
        s = await self.subject(call, pid)
        if s.agent is not None:
            await s.agent.send(Lock(on=on))
        if s.keeper is not None:
            await self.mover.lock_at_home(s, on)
        else:
            # the flag of the job stays when its agent ends with it at home
            st = procfs.stat(s.home_pid)
            job = self.jobs.table.get(s.home_pid) or Job(s.home_pid, st.start, s.uids[0], s.comm)
            job.locked = on
            self.jobs.register(job)
        return {"pid": s.pid, "locked": on}

    async def subject(self, call: Call, pid: int, *, parts: bool = False) -> Subject:
        """Resolve ``pid``, and check that the caller may control that process."""
        s = await self.mover.settled(pid, parts=parts)
        if self.mover.is_ours(s.pid):
            raise BadInput(f"process {s.pid} ({s.comm}) is part of omdiscd itself")
        self.mover.permit(s, call.caller.uid)
        return s


def _only_root(caller: Caller, what: str) -> None:
    if caller.uid != 0:
        raise NotPermitted(f"only root may {what}")
