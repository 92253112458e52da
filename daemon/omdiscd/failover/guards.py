"""This node as guard and witness for other nodes' jobs: replicas, leases and failover. :mod:`mig.guard.quorum` has the quorum rules."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import signal
import socket
from collections.abc import Callable

from mig import paths, timeouts, wire
from mig.checkpoints import disk
from mig.checkpoints.disk import About, CheckpointDir, Damaged
from mig.config import Config
from mig.errors import CannotMove, MigError
from mig.guard import failback, quorum, takeover
from mig.guard import state as guard_state
from mig.guard.client import SILENT, ask, clock
from mig.guard.quorum import MARGIN_S, PERMIT_S
from mig.guard.state import Guarded
from mig.kernel import portable, strictfs
from mig.kernel.fullio import write_all
from mig.messages import nodes
from mig.messages.keeper_orders import End
from mig.messages.message import Message, read
from mig.model import NodeInfo
from mig.tasks import Tasks, beat, lasting
from mig.trust.store import Peer
from omdiscd.events import Events
from omdiscd.failover import restart
from omdiscd.failover.failback import FailbackHandler
from omdiscd.guests.registry import Guests
from omdiscd.guests.spawn import Spawner
from omdiscd.moves.admission import is_named

log = logging.getLogger(__name__)

_OLD_S = 7 * 86400.0
_POLL_S, _REPORT_S, _RETRY_S = 1.0, 5.0, 10.0
_GONE = ("dead", "left")
_QUESTIONS = (nodes.WouldGuard, nodes.AskPermit, nodes.Claim, nodes.EndCopy, nodes.Leaves, nodes.Over, nodes.Yield, nodes.AskWanted)


class Guards:
    """The service that guards other nodes' jobs and votes on failovers. ``pool`` returns all known nodes, ``me`` this one."""

    def __init__(
        self,
        config: Config,
        pool: Callable[[], list[NodeInfo]],
        me: Callable[[], NodeInfo],
        spawner: Spawner,
        events: Events,
        guests: Guests,
    ) -> None:
        self._keepers = guests.keepers
        self.failback = FailbackHandler(guests.agent, events)
        self.config, self._pool, self._me, self.spawner, self.events = config, pool, me, spawner, events
        self._since = clock() + PERMIT_S + MARGIN_S
        """Time by which every lease granted by an earlier omdiscd has expired."""
        self._until: dict[str, float] = {}
        self._lease_conns: dict[str, socket.socket] = {}
        """The connection on which each job's home renews its lease, by job."""
        self._leaving = False
        self._taking = set[str]()
        self._votes: dict[tuple[str, int], set[int]] = {}
        self._tasks = Tasks()

    # -- what others ask --------------------------------------------------------------------------------------------------------------

    def answer(self, m: wire.Map, peer: Peer, conn: socket.socket) -> Message | None:
        """Answer another node's request about a guarded job. Return None if ``m`` is no such request."""
        match read(m, *_QUESTIONS):
            case nodes.WouldGuard() as wish:
                return nodes.Considered(reasons=self._refusals(wish, peer))
            case nodes.AskPermit(job=job, back=back):
                permit = self._permit(job, back, peer)
                if permit.ok and self._is_home(job, peer):
                    self._lease_conns[job] = conn
                return permit
            case nodes.Claim(job=job, number=number, over=over):
                return self._vote(job, number, over=over)
            case nodes.EndCopy(home=home, pid=pid):
                self._tasks.spawn(self._end_copy(home, pid))
                return nodes.Heard()
            case nodes.Leaves(job=job, number=number):
                if self._is_home(job, peer):
                    guard_state.note_claims(job, quorum.leaves(guard_state.claims(job), number))
                return nodes.Heard()
            case nodes.Over(job=job):
                if self._is_home(job, peer):
                    guard_state.note_yielded(job, guard_state.OVER)  # persisted, as home does not repeat this message
                    self._tasks.spawn(self._forget(job))
                return nodes.Heard()
            case nodes.Yield(job=job, back=back):
                return nodes.Yielded(done=not self._is_home(job, peer) or self.failback.asked(job, back=back))
            case nodes.AskWanted(job=job):
                return nodes.Wanted(yes=failback.wanted(job))
        return None

    async def leave(self) -> None:
        """Release the homes of all guarded jobs from needing this node's leases, because it is leaving the pool."""
        self._leaving = True
        for kept, _ in guard_state.jobs():
            try:
                c = guard_state.claims(kept.name)
                if (then := quorum.frees(c)) != c:
                    guard_state.note_claims(kept.name, then)
            except (Damaged, OSError) as e:
                log.error("the home of job %s still needs a permission: %s", kept.name, e)
                continue
            line = self._lease_conns.get(kept.name)
            if then.free and line is not None and line.fileno() >= 0:
                with contextlib.suppress(OSError, TimeoutError):
                    await asyncio.wait_for(wire.asend(line, **nodes.Permit(ok=True, free=True).to_map()), MARGIN_S)

    def _refusals(self, wish: nodes.WouldGuard, peer: Peer) -> list[str]:
        """Return the reasons why this node refuses to guard a job. They include the access rules for guests."""
        me, out = self._me().name, []
        if self._me().diskless:
            out.append(f"{me} has no disk, and would lose the job's checkpoints at a reboot")
        home = next((n for n in self._pool() if n.id == peer.id), None)
        if self.config.allow_from and not (home and any(is_named(home, who) for who in self.config.allow_from)):
            out.append(f"{me} does not accept processes of {peer.name} (allow_from: {', '.join(self.config.allow_from)})")
        for what, number, (low, high) in (("user", wish.uid, self.config.allow_uids), ("group", wish.gid, self.config.allow_gids)):
            if not (self.config.allow_root_guests or low <= number <= high):
                out.append(f"{me} does not accept processes of {what} {number} (allowed: {low} to {high})")
        return out

    def _groups(self, about: About) -> list[int]:
        """Return the job's supplementary groups that are allowed on this node; see :func:`omdiscd.moves.admission.withheld`."""
        low, high = self.config.allow_gids
        return [g for g in about.groups if self.config.allow_root_guests or low <= g <= high]

    def _is_home(self, job: str, peer: Peer) -> bool:
        """Return whether ``job`` is guarded here and ``peer`` is its home."""
        with contextlib.suppress(MigError):
            g = guard_state.of(guard_state.job(job).about())
            return g is not None and g.home == peer.id
        return False

    def _lease_expiry(self, job: str) -> float:
        return max(self._since, self._until.get(job, 0.0))

    def _permit(self, job: str, back: int, peer: Peer) -> nodes.Permit:
        if guard_state.word(job).binds:
            return nodes.Permit(ok=False)
        if self._is_home(job, peer):
            c = guard_state.claims(job)
            if self._leaving and c.free:
                return nodes.Permit(ok=True, free=True)
            if c.taken:
                mark = guard_state.taken(job).mark if guard_state.is_taken(job) else None  # it is not known before
                return nodes.Permit(ok=False, taken=True, ended=guard_state.ended(job), mark=mark, lacks=takeover.lacks(job))
            if (then := quorum.on_lease_request(c, back)) != c:
                guard_state.note_claims(job, then)
                self._tasks.spawn(self._withdraw_claim(guard_state.of(guard_state.job(job).about()), then.over))
        self._until[job] = clock() + PERMIT_S + MARGIN_S
        return nodes.Permit(ok=True)

    def _vote(self, job: str, number: int, *, over: bool) -> nodes.Word:
        before = guard_state.word(job)
        if over:
            if (now := quorum.release(before, number)) != before:
                guard_state.note_word(job, now)
            return nodes.Word(given=False)
        if self._me().diskless:  # a reboot would erase the promise; only an older home makes such a node a witness
            return nodes.Word(given=False, wait=None)
        now, wait = quorum.promise(before, number, self._lease_expiry(job), clock())
        if now != before:
            guard_state.note_word(job, now)
        return nodes.Word(given=not wait, wait=None if math.isinf(wait) else wait)

    async def _forget(self, job: str) -> None:
        """Kill ``job`` and delete its replica, because its results have reached home or it was terminated there."""
        with contextlib.suppress(MigError):
            if claim := guard_state.claims(job).last:
                self._tasks.spawn(self._withdraw_claim(guard_state.of(guard_state.job(job).about()), claim))
        if (who := await asyncio.to_thread(takeover.deputy, job)) is not None:
            os.kill(who.pid, signal.SIGKILL)  # the job ends with it
            await asyncio.sleep(_RETRY_S)
        await asyncio.to_thread(takeover.forget, job)

    def hears(self, about: About) -> bool:
        """Return whether the job's guard is in the pool, according to gossip."""
        return (g := guard_state.of(about)) is not None and self._state(g.guard) not in _GONE

    def _state(self, node: int) -> str:
        """Return the gossip state of node ``node``; an unknown node counts as dead."""
        return next((n.state for n in self._pool() if n.id == node), "dead")

    async def _end_copy(self, home: int, pid: int) -> None:
        """Terminate guest ``pid`` of node ``home`` if it runs here and this node has lost contact with that home too."""
        name = next((n.name for n in self._pool() if n.id == home), "")
        for k in self._keepers():
            if k.state and (k.state.home, k.state.pid) == (name, pid) and self._state(home) in _GONE:
                with contextlib.suppress(OSError):  # it has ended
                    await k.send(End())

    async def _end_copies(self, g: Guarded, pid: int) -> None:
        """Ask all live nodes to terminate the old, frozen copy of a job that was taken over."""
        await self._end_copy(g.home, pid)
        others = [n for n in self._pool() if n.state == "alive" and n.id != self._me().id]
        await asyncio.gather(*(ask(n, nodes.EndCopy(home=g.home, pid=pid), nodes.Heard) for n in others), return_exceptions=True)

    async def receive(self, conn: socket.socket, m: nodes.Guard, peer: Peer) -> None:
        """Hand ``conn`` to a new helper that receives a checkpoint replica from the job's home."""
        about = About.from_map(m.about)
        g = guard_state.of(about)
        if g is None or g.home != peer.id or g.guard != self._me().id:
            raise ValueError(f"{peer.name} is not the home of this job")
        known = guard_state.job(g.job)
        if strictfs.exists(known.directory) and strictfs.exists(there := known.directory / "about") and not self._is_home(g.job, peer):
            raise ValueError(f"{there} is of another home")
        if reasons := self._refusals(nodes.WouldGuard(pid=about.pid, uid=about.uid, gid=about.gid), peer):
            raise ValueError("; ".join(reasons))
        self._until[g.job] = clock() + PERMIT_S + MARGIN_S
        fd = portable.memfd_create("mig-about")
        try:
            write_all(fd, wire.dumps(m.about))
            os.lseek(fd, 0, os.SEEK_SET)
            args = ["--conn", str(conn.fileno()), "--about", str(fd)]
            self.spawner.start("mig.guard.receive_checkpoint", args, paths.LOGS / f"guard-{about.pid}.log", (conn.fileno(), fd))
        finally:
            os.close(fd)

    def hand_back(self, conn: socket.socket, m: nodes.Fetch, peer: Peer) -> None:
        """Hand ``conn`` to a helper through which home fetches the job's results or a lost checkpoint, or supplies files that the job
        lacks.
        """
        job = m.job
        if not self._is_home(job, peer):
            raise ValueError(f"{peer.name} is not the home of job {job}")
        if m.checkpoint and (guard_state.claims(job).taken or not guard_state.job(job).numbers()):
            raise ValueError(f"there is no checkpoint of job {job} for {peer.name}")
        if not m.checkpoint and not (takeover.lacks(job) if m.lacks else guard_state.ended(job) is not None):
            raise ValueError(f"job {job} of {peer.name} has not ended here")
        args = ["--conn", str(conn.fileno()), "--job", job, *["--lacks"] * m.lacks, *["--checkpoint"] * m.checkpoint]
        self.spawner.start("mig.guard.send_results", args, paths.LOGS / f"guard-{job}.log", (conn.fileno(),))

    # -- taking over ------------------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Watch for jobs to take over, and report finished jobs to their guards, until cancelled."""
        await asyncio.gather(lasting(self._report_finished), lasting(self._watch))

    async def _watch(self) -> None:
        """Poll all guarded jobs for a failover. An error in one job does not block the others."""
        await asyncio.to_thread(guard_state.tidy, _OLD_S)
        for kept, _ in guard_state.jobs():
            with contextlib.suppress(Damaged):  # it stays, for mosctl checkpoints drop
                if guard_state.yielded(kept.name) == guard_state.OVER:
                    self._tasks.spawn(self._forget(kept.name))
        retry_at: dict[str, float] = {}
        while True:
            await beat(_POLL_S)
            retry_at = {job: until for job, until in retry_at.items() if until > clock()}
            for kept, about in guard_state.jobs():
                try:
                    if kept.name not in retry_at:
                        await self._check_failover(kept, about)
                except Exception as e:
                    log.exception("job %s cannot be taken over", kept.name)
                    self.events.add("guard", pid=about.pid, comm=about.comm, outcome="failed", error=str(e), reason=f"{kept.name} stays")
                    retry_at[kept.name] = clock() + _RETRY_S

    async def _report_finished(self) -> None:
        """Notify guards of this node's finished jobs, retrying until each guard has answered."""
        while True:
            for g in guard_state.over():
                with contextlib.suppress(*SILENT):
                    await ask(g.node(g.guard), nodes.Over(job=g.job), nodes.Heard)
                    guard_state.clear_over(g)
            await beat(_REPORT_S)

    async def _check_failover(self, kept: CheckpointDir, about: About) -> None:
        g = guard_state.of(about)
        c = guard_state.claims(kept.name)
        if g is None or kept.name in self._taking:
            return
        if c.taken:
            if not guard_state.is_taken(kept.name):
                await self.take(kept, about)  # omdiscd ended in the middle of it, or the disk was full
            return
        home = self._state(g.home)
        if home not in _GONE and c.left <= c.back:
            return
        then = quorum.begin(c, self._lease_expiry(kept.name), clock())
        if then != c:
            guard_state.note_claims(kept.name, then)
            log.info("the home of job %s is %s: claim %d", kept.name, home, then.last)
        if then.open and await self._has_quorum(g, then.last):
            await self.take(kept, about)

    async def _has_quorum(self, g: Guarded, claim: int) -> bool:
        """Ask the witnesses to vote on ``claim``, and return whether a quorum agrees to the failover."""
        votes = self._votes.setdefault((g.job, claim), set())

        async def one(n: NodeInfo) -> None:
            with contextlib.suppress(*SILENT):
                if (await ask(n, nodes.Claim(job=g.job, number=claim), nodes.Word)).given:
                    votes.add(n.id)

        await asyncio.gather(*(one(n) for n in g.others(g.guard) if n.id not in votes and n.id != g.home))
        return quorum.may_take(guard_state.claims(g.job), votes, g.home, g.guard, g.witnesses)

    async def _withdraw_claim(self, g: Guarded | None, claim: int) -> None:
        """Withdraw ``claim``, so that the witnesses may grant leases to home again. Used when home is back or the job is finished."""
        assert g is not None
        for _ in range(30):
            answers = await asyncio.gather(
                *(ask(n, nodes.Claim(job=g.job, number=claim, over=True), nodes.Word) for n in g.others(g.guard) if n.id != g.home),
                return_exceptions=True,
            )
            if not any(isinstance(a, BaseException) for a in answers):
                return
            await asyncio.sleep(timeouts.ASKED())

    async def take(self, kept: CheckpointDir, about: About) -> None:
        """Take a job over from its lost home, and restart it on this node."""
        guard_state.note_claims(kept.name, guard_state.claims(kept.name)._replace(taken=True))
        output = ""
        with contextlib.suppress(OSError):  # restart.start meets the same error, and reports it
            output = await asyncio.to_thread(restart.output, kept, about, on_guard=True)
        here = await self._promote_replica(about, kept.name, output)
        self.events.add(
            "guard", pid=about.pid, comm=about.comm, outcome="taken over", reason=f"its home is gone, so {self._me().name} resumes it"
        )
        if (g := guard_state.of(about)) is not None:
            self._tasks.spawn(self._end_copies(g, about.pid))
        self._tasks.spawn(restart.start(here, here.about(), self.events))

    async def _promote_replica(self, about: About, name: str, output: str = "") -> CheckpointDir:
        """Turn the replica of job ``name`` into a local checkpoint, and return that checkpoint's store."""
        self._taking.add(name)
        try:
            return await asyncio.to_thread(takeover.take_over, name, self._groups(about), output)
        finally:
            self._taking.discard(name)

    async def take_manually(self, name: str, *, force: bool) -> None:
        """Take over the guarded job ``name`` at a user's request. Raises :class:`CannotMove` if its home may still be running it."""
        kept = guard_state.job(name)
        about, c = kept.about(), guard_state.claims(name)
        g = guard_state.of(about)
        if c.taken or g is None:
            return
        home = g.node(g.home).name
        state = self._state(g.home)
        then = quorum.begin(c, self._lease_expiry(name), clock())
        if not force and not (then.open and state in _GONE and await self._has_quorum(g, then.last)):
            why = f"{home} is {state}" if state not in _GONE else f"{home} does not answer, but may be running it all the same"
            hint = f"if {home} is switched off, or the job has ended there: mosctl recover --force {name}"
            raise CannotMove(f"{about.comm} ({about.pid}) cannot resume here", reasons=[why], hint=hint)
        guard_state.note_claims(name, then._replace(last=max(then.last, then.over + 1), taken=True))
        self._taking.add(name)
        try:
            await asyncio.sleep(max(0.0, self._lease_expiry(name) - clock()))  # by then home has terminated its copy
        finally:
            self._taking.discard(name)
        await self._promote_replica(about, name)
        self._tasks.spawn(self._end_copies(g, about.pid))


def guarded(name: str) -> bool:
    """Return whether ``name`` refers to another node's job that is guarded here, rather than to a checkpoint of this node."""
    job = name.partition("/")[0]
    local = any(k.name == job and k.numbers() for k in disk.everything())
    return not local and any(k.name == job for k, _ in guard_state.jobs())
