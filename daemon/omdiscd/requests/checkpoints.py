"""Control requests that take, list and drop checkpoints, and restart jobs from them."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Awaitable, Callable
from functools import partial

from mig import timeouts
from mig.checkpoints import disk, exclusion, listing
from mig.checkpoints.disk import About, CheckpointDir
from mig.errors import BadInput, MigError, NotPermitted
from mig.guard import failback, state, takeover
from mig.kernel import pidfd, procfs
from mig.messages import control as c
from mig.messages.orders import Alone, Locked, Moved, Revive, Save, Saved
from mig.messages.watch import Failed
from mig.model import ProcessFacts, ProcessId
from mig.pids import registry
from mig.tasks import poll
from omdiscd.failover import restart
from omdiscd.failover.guards import Guards, guarded
from omdiscd.failover.results import ResultFetcher
from omdiscd.guests.registry import Link
from omdiscd.guests.spawn import Spawner
from omdiscd.moves.job_table import Job
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover, Subject
from omdiscd.moves.orders import at_home
from omdiscd.requests.control import Call, Handler


class CheckpointOperations:
    """The handlers for checkpoint requests. ``subject`` resolves a PID and checks the caller's permission."""

    def __init__(
        self,
        mover: Mover,
        spawner: Spawner,
        jobs: Jobs,
        guards: Guards,
        results: ResultFetcher,
        subject: Callable[[Call, int], Awaitable[Subject]],
    ) -> None:
        self.jobs = jobs
        self.mover, self.spawner, self.guards, self.results, self.subject = mover, spawner, guards, results, subject
        self._cursors: dict[str, int] = {}  # the PID cursor from before a recovery moved it, by checkpoint name

    def table(self) -> dict[str, Handler]:
        """Return the handlers by op name."""
        return {"save": self.save, "checkpoints": self.checkpoints, "recover": self.recover, "drop checkpoint": self.drop}

    async def save(self, call: Call) -> c.Saved:
        """Checkpoint a process whose home is this node. A plain process is first moved into a local cell."""
        s = await self.subject(call, pid := call.read(c.Save).pid)
        s.check_not_placeholder()
        if s.keeper is not None:
            raise BadInput(f"process {pid} ({s.comm}) is a guest of {s.home}: its checkpoints are taken there")
        if s.agent is None:
            await self.mover.move(s, self.mover.targets.me(), reason="for its checkpoints", saves=True, asker=call.caller.pid)
            s = await self.subject(call, pid)
        assert s.agent is not None
        order = Save(reason=f"user {call.caller.uid} asked")
        async with contextlib.aclosing(at_home(s.agent, order, timeouts.UNDONE() + self.mover.targets.config.move_timeout_s)) as answers:
            async for answer in answers:
                match answer:
                    case Saved(ok=True, result=result):
                        return {"result": result or {}}
                    case Saved(error=error) | Failed(error=error):
                        raise MigError.from_wire(error or {"message": f"no checkpoint of process {pid} ({s.comm}) could be taken"})
        raise MigError(f"the home agent of process {pid} ({s.comm}) is gone")

    async def checkpoints(self, call: Call) -> c.Checkpoints:
        """List the checkpoints on this node's disk that the caller may see."""
        uid = call.caller.uid
        rows = [row for row in await asyncio.to_thread(listing.rows, [k for k, _ in state.jobs()]) if uid in (0, row["uid"])]
        for row in rows:
            if not row["guarded"]:
                row["waits"] = restart.waiting.get(str(row["checkpoint"]).partition("/")[0], "")
        return {"checkpoints": rows}

    async def recover(self, call: Call) -> c.Recovered:
        """Restart a job from a checkpoint, in two requests.

        The first, without a PID, returns the PID and descriptors that the job's new deputy needs. The second names that process and
        restores the job.
        """
        m = call.read(c.Recover)
        if guarded(m.checkpoint):
            await self._take_over(call, m)
        kept = CheckpointDir.named(m.checkpoint.partition("/")[0])
        has_existed = bool(m.pid) or os.path.exists(kept.directory)
        async with self.results.busy(kept.name):
            if has_existed and not os.path.exists(kept.directory):
                raise exclusion.superseded(kept, self.mover.targets.me().name)
            return await self._recover(call, m)

    async def _outwait_agent(self, pid: int) -> None:
        """Wait for the exit of a lost job's agent. It outlives its deputy for a moment, and a new process ``pid`` would seem its guest."""
        if self.mover.guests.agent(pid) is not None:
            with contextlib.suppress(TimeoutError):  # the new process is then refused
                await asyncio.wait_for(poll(lambda: self.mover.guests.agent(pid) is None, 0.02), timeouts.LOCAL())

    async def _recover(self, call: Call, m: c.Recover) -> c.Recovered:
        if not m.pid:
            await self._complete(call, m.checkpoint.partition("/")[0])
        if m.force and (runs := await self._force_resume(call, m.checkpoint)) is not None:
            return runs
        kept, number, about = _find_stopped(call, m.checkpoint)
        if (left := self.agent_of(about)) is not None and left.state is not None and left.state.pid != about.pid:
            why = f"processes that {about.comm} ({about.pid}) has started still run, as guest {left.state.pid}; nothing was done"
            raise BadInput(why, hint=f"end them first: kill -9 {left.state.pid}")
        if "/" not in m.checkpoint and kept.numbers()[0] < number:
            good, damaged = await asyncio.to_thread(kept.last_good, number)
            number = good or number
            if damaged and m.pid:
                self.guards.events.add("recover", pid=about.pid, comm=about.comm, outcome="passed over", reason="; ".join(damaged))
        if not m.pid:
            if not m.force and (refused := await failback.refused(kept, about)) is not None:
                raise refused
            facts = await asyncio.to_thread(kept.facts, number)
            with contextlib.suppress(ProcessLookupError):
                procfs.stat(about.pid)
                return {"pid": 0, "comm": about.comm, "directory": about.directory, "needs": _needs(facts)}  # its PID is in use
            await self._outwait_agent(about.pid)
            if not m.sets_pid:
                self._cursors.setdefault(kept.name, _swap_cursor(about.pid - 1))
            return {"pid": about.pid, "comm": about.comm, "directory": about.directory, "needs": _needs(facts)}
        if (cursor := self._cursors.pop(kept.name, None)) is not None:
            _swap_cursor(cursor)  # or the job's helpers would take the PIDs after its own, which other checkpoints may have
        s = await self.subject(call, m.pid)
        if s.link is not None:
            why = f"process {s.pid} ({s.comm}) cannot become the deputy of {about.comm} ({about.pid}), because that PID still has an agent"
            raise BadInput(why, hint="the checkpoint is kept: try again in a moment, at home and without mosrun")
        if about.flags:  # before it is stored, and a node is chosen for it
            who = {"pid": s.pid, "start": procfs.stat(s.pid).start, "uid": about.uid, "comm": about.comm}
            self.jobs.register(Job.from_map(Job.from_map(about.flags | who).flags | who))
        agent = await self.spawner.agent(s.pid)
        order = Revive(checkpoint=f"{kept.name}/{number}", ends=m.ends, trust=m.force)
        async with contextlib.AsyncExitStack() as begun:
            if m.force:
                await begun.enter_async_context(failback.insisting(kept, about, heard=partial(self.guards.hears, about)))
            return await self._restore(agent, order, s, about)

    def agent_of(self, about: About) -> Link | None:
        """Return the agent that serves the job, or the processes that have outlived its root. None if there is none."""
        if about.agent and pidfd.still(ProcessId(about.agent[0], about.agent[1], about.boot)):
            return next((a for a in self.mover.guests.agents() if a.state and a.state.helper == about.agent[0]), None)
        return self.mover.guests.agent(about.pid) if pidfd.still(ProcessId(about.pid, about.start, about.boot)) else None

    async def _complete(self, call: Call, job: str) -> None:
        """Make sure that a dead job with a guard has a usable local checkpoint, fetching the guard's replica if needed."""
        for kept in disk.everything():
            if kept.name == job and not kept.elsewhere:
                about = kept.about()
                gone = not pidfd.still(ProcessId(about.pid, about.start, about.boot))
                if gone and about.guarded and call.caller.uid in (0, about.uid):
                    await self.results.complete(kept, about)

    async def _force_resume(self, call: Call, name: str) -> c.Recovered | None:
        """Force a job to run here while its process still exists but its guard has, or may have, taken it over.

        After a takeover, terminate the process and return None, so that the caller restarts it from the checkpoint. If the job is only
        frozen, resume it and return the reply. Otherwise return None.
        """
        kept, _, about = find_own(call, name)
        who = ProcessId(about.pid, about.start, about.boot)
        agent = self.mover.guests.agent(about.pid)
        if not about.guarded or not pidfd.still(who) or agent is None or agent.state is None:
            return None
        heard = partial(self.guards.hears, about)
        if kept.elsewhere:
            await failback.yields(kept, about, heard=heard)
            os.kill(agent.state.helper, signal.SIGTERM)  # as when this machine is shut down: the checkpoint stays
            while pidfd.still(who) or not agent.closed:  # the next process here may get its number
                await asyncio.sleep(0.1)
            return None
        if not agent.state.stands:
            return None
        async with failback.insisting(kept, about, heard=heard):
            if not kept.about().guarded:  # else its guard has answered by now
                async with contextlib.aclosing(at_home(agent, Alone(), timeouts.ANSWERED())) as answers:
                    if not isinstance(await anext(answers, None), Locked):
                        raise MigError(f"the home agent of {about.comm} ({about.pid}) did not resume it; it stays frozen")
        return {"pid": about.pid, "comm": about.comm, "directory": about.directory, "needs": [], "runs": True}

    async def _restore(self, agent: Link, order: Revive, s: Subject, about: About) -> c.Recovered:
        async with contextlib.aclosing(at_home(agent, order, timeouts.UNDOING())) as answers:
            async for answer in answers:
                match answer:
                    case Moved(ok=True):
                        return {"pid": s.pid, "comm": about.comm, "directory": about.directory, "needs": []}
                    case Moved(error=error) | Failed(error=error):
                        raise MigError.from_wire(error or {"message": f"{about.comm} ({s.pid}) could not be restarted"})
        raise MigError(f"the home agent of process {s.pid} is gone")

    async def _take_over(self, call: Call, m: c.Recover) -> None:
        """Take over another node's job that this node guards, if the caller owns it."""
        self._guarded(call, m.checkpoint)
        await self.guards.take_manually(m.checkpoint.partition("/")[0], force=m.force)

    def _guarded(self, call: Call, checkpoint: str) -> About:
        """Return the description of a job that is guarded here. Raises :class:`NotPermitted` unless the caller is its owner or root."""
        about = state.job(name := checkpoint.partition("/")[0]).about()
        if call.caller.uid not in (0, about.uid):
            raise NotPermitted(f"job {name} belongs to user {about.uid}, you are user {call.caller.uid}")
        return about

    async def drop(self, call: Call) -> c.Dropped:
        """Remove the checkpoints of a job."""
        name = call.read(c.Drop).checkpoint
        if guarded(name):
            about = self._guarded(call, name)
            if (who := await asyncio.to_thread(takeover.deputy, name.partition("/")[0])) is not None:
                raise BadInput(f"{about.comm} ({who.pid}) still runs here; nothing was done")
            await asyncio.to_thread(state.forget, name.partition("/")[0])
            return {"dropped": f"{name}, the copy of {about.comm} ({about.pid}) that this node had as its guard,"}
        kept, _, about = _find_stopped(call, name)
        if (g := state.of(about)) is not None:
            state.note_over(g)
        await asyncio.to_thread(kept.forget)
        return {"dropped": kept.name}


def _swap_cursor(pid: int) -> int:
    """Make the kernel allocate the next free PID after ``pid``, and return the PID that it has allocated last."""
    try:
        with open(registry.open_cursor(), "rb", buffering=0) as cursor:
            last = registry.read_cursor(cursor.fileno())
            registry.write_cursor(cursor.fileno(), pid)
    except OSError as e:
        raise MigError(f"no process can be started with PID {pid + 1}: {registry.CURSOR}: {e.strerror}") from e
    return last


def _find_stopped(call: Call, name: str) -> tuple[CheckpointDir, int, About]:
    """Look up a checkpoint as :func:`find_own` does, and raise :class:`BadInput` if its process is still running."""
    kept, number, about = find_own(call, name)
    is_zombie = about.failed and procfs.state(about.pid) == "Z"
    if pidfd.still(ProcessId(about.pid, about.start, about.boot)) and not is_zombie:
        raise BadInput(f"{about.comm} ({about.pid}) still runs; nothing was done")
    return kept, number, about


def find_own(call: Call, name: str) -> tuple[CheckpointDir, int, About]:
    """Look up the checkpoint ``name``. Raises :class:`NotPermitted` unless the caller is its owner or root."""
    kept, number = disk.find(name)
    about = kept.about()
    if call.caller.uid not in (0, about.uid):
        raise NotPermitted(f"checkpoint {name} belongs to user {about.uid}, you are user {call.caller.uid}")
    return kept, number, about


def _needs(facts: ProcessFacts) -> list[dict[str, object]]:
    return [
        {"id": e.id, "kind": e.kind, "dir": e.dir, "fds": sorted(fd for pid, fd in e.holders if pid == facts.pid), "ended": e.ended}
        | ({"type": e.type} if e.kind == "socket" else {})
        for e in facts.externals
    ]
