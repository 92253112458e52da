"""Jobs that this node guards for others, and those of whose guards it is a witness; :mod:`mig.guard.quorum` decides who runs them."""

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
from mig.checkpoints.disk import About, Damaged, Kept
from mig.config import Config
from mig.errors import CannotMove, MigError
from mig.guard import failback, quorum, takeover
from mig.guard import state as notes
from mig.guard.client import SILENT, ask, clock
from mig.guard.quorum import MARGIN_S, PERMIT_S
from mig.guard.state import Guarded
from mig.kernel.fullio import write_all
from mig.messages import nodes
from mig.messages.keeper_orders import End
from mig.messages.message import Message, read
from mig.model import NodeInfo
from mig.tasks import Tasks, lasting
from mig.trust.store import Peer
from omdiscd.events import Events
from omdiscd.failover import restart
from omdiscd.failover.failback import Yielding
from omdiscd.guests.registry import Guests
from omdiscd.guests.spawn import Spawner
from omdiscd.moves.admission import is_named

log = logging.getLogger(__name__)

_OLD_S = 7 * 86400.0
_LOOK_S, _TOLD_S, _AGAIN_S = 1.0, 5.0, 10.0
_GONE = ("dead", "left")
_QUESTIONS = (nodes.WouldGuard, nodes.AskPermit, nodes.Claim, nodes.EndCopy, nodes.Leaves, nodes.Over, nodes.Yield, nodes.AskWanted)


class Guards:
    """``pool``: the nodes as we know them, ``me``: this one."""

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
        self.yielding = Yielding(guests.agent, events)
        self.config, self._pool, self._me, self.spawner, self.events = config, pool, me, spawner, events
        self._since = clock() + PERMIT_S + MARGIN_S
        """What an omdiscd before this one has permitted has run out by then."""
        self._until: dict[str, float] = {}
        self._lines: dict[str, socket.socket] = {}
        """On which home asks for permission, by job."""
        self._leaving = False
        self._taking = set[str]()
        self._words: dict[tuple[str, int], set[int]] = {}
        self._tasks = Tasks()

    # -- what others ask --------------------------------------------------------------------------------------------------------------

    def answer(self, m: wire.Map, peer: Peer, conn: socket.socket) -> Message | None:
        """To a question about such a job; None if it is none."""
        match read(m, *_QUESTIONS):
            case nodes.WouldGuard() as wish:
                return nodes.Considered(reasons=self._against(wish, peer))
            case nodes.AskPermit(job=job, back=back):
                permit = self._permit(job, back, peer)
                if permit.ok and self._of_home(job, peer):
                    self._lines[job] = conn
                return permit
            case nodes.Claim(job=job, number=number, over=over):
                return self._word(job, number, over=over)
            case nodes.EndCopy(home=home, pid=pid):
                self._tasks.spawn(self._end_copy(home, pid))
                return nodes.Heard()
            case nodes.Leaves(job=job, number=number):
                if self._of_home(job, peer):
                    notes.note_claims(job, quorum.leaves(notes.claims(job), number))
                return nodes.Heard()
            case nodes.Over(job=job):
                if self._of_home(job, peer):
                    notes.note_yielded(job, notes.OVER)  # nobody says it again
                    self._tasks.spawn(self._forget(job))
                return nodes.Heard()
            case nodes.Yield(job=job, back=back):
                return nodes.Yielded(done=not self._of_home(job, peer) or self.yielding.asked(job, back=back))
            case nodes.AskWanted(job=job):
                return nodes.Wanted(yes=failback.wanted(job))
        return None

    async def leave(self) -> None:
        """This node leaves the pool: the homes of its jobs need its permission no more."""
        self._leaving = True
        for kept, _ in notes.jobs():
            try:
                c = notes.claims(kept.name)
                if (then := quorum.frees(c)) != c:
                    notes.note_claims(kept.name, then)
            except (Damaged, OSError) as e:
                log.error("the home of job %s still needs a permission: %s", kept.name, e)
                continue
            line = self._lines.get(kept.name)
            if then.free and line is not None and line.fileno() >= 0:
                with contextlib.suppress(OSError, TimeoutError):
                    await asyncio.wait_for(wire.asend(line, **nodes.Permit(ok=True, free=True).to_map()), MARGIN_S)

    def _against(self, wish: nodes.WouldGuard, peer: Peer) -> list[str]:
        """Why this node does not guard such a job: what it would not let run here, either."""
        me, out = self._me().name, []
        home = next((n for n in self._pool() if n.id == peer.id), None)
        if self.config.allow_from and not (home and any(is_named(home, who) for who in self.config.allow_from)):
            out.append(f"{me} takes no process of {peer.name} (allow_from: {', '.join(self.config.allow_from)})")
        for what, number, (low, high) in (("user", wish.uid, self.config.allow_uids), ("group", wish.gid, self.config.allow_gids)):
            if not (self.config.allow_root_guests or low <= number <= high):
                out.append(f"{me} takes no process of {what} {number} (allowed: {low} to {high})")
        return out

    def _groups(self, about: About) -> list[int]:
        """Those of its user's groups that he may be in here: see :func:`omdiscd.moves.admission.withheld`."""
        low, high = self.config.allow_gids
        return [g for g in about.groups if self.config.allow_root_guests or low <= g <= high]

    def _of_home(self, job: str, peer: Peer) -> bool:
        """Whether that node is the home of a job that is guarded here."""
        with contextlib.suppress(MigError):
            g = notes.of(notes.job(job).about())
            return g is not None and g.home == peer.id
        return False

    def _last(self, job: str) -> float:
        return max(self._since, self._until.get(job, 0.0))

    def _permit(self, job: str, back: int, peer: Peer) -> nodes.Permit:
        if notes.word(job).binds:
            return nodes.Permit(ok=False)
        if self._of_home(job, peer):
            c = notes.claims(job)
            if self._leaving and c.free:
                return nodes.Permit(ok=True, free=True)
            if c.taken:
                mark = notes.taken(job).mark if notes.is_taken(job) else None  # it is not known before
                return nodes.Permit(ok=False, taken=True, ended=notes.ended(job), mark=mark, lacks=takeover.lacks(job))
            if (then := quorum.heard(c, back)) != c:
                notes.note_claims(job, then)
                self._tasks.spawn(self._give_up(notes.of(notes.job(job).about()), then.over))
        self._until[job] = clock() + PERMIT_S + MARGIN_S
        return nodes.Permit(ok=True)

    def _word(self, job: str, number: int, *, over: bool) -> nodes.Word:
        before = notes.word(job)
        if over:
            if (now := quorum.release(before, number)) != before:
                notes.note_word(job, now)
            return nodes.Word(given=False)
        now, wait = quorum.promise(before, number, self._last(job), clock())
        if now != before:
            notes.note_word(job, now)
        return nodes.Word(given=not wait, wait=None if math.isinf(wait) else wait)

    async def _forget(self, job: str) -> None:
        """Nobody wants it any more: its results are at home, or it was ended there."""
        with contextlib.suppress(MigError):
            if claim := notes.claims(job).last:
                self._tasks.spawn(self._give_up(notes.of(notes.job(job).about()), claim))
        if (who := await asyncio.to_thread(takeover.stand_in, job)) is not None:
            os.kill(who.pid, signal.SIGKILL)  # the job ends with it
            await asyncio.sleep(_AGAIN_S)
        await asyncio.to_thread(takeover.forget, job)

    def hears(self, about: About) -> bool:
        """Whether the pool hears the guard of this job."""
        return (g := notes.of(about)) is not None and self._state(g.guard) not in _GONE

    def _state(self, node: int) -> str:
        """As we know it."""
        return next((n.state for n in self._pool() if n.id == node), "dead")

    async def _end_copy(self, home: int, pid: int) -> None:
        """End a guest of that home, if this node does not hear the home either."""
        name = next((n.name for n in self._pool() if n.id == home), "")
        for k in self._keepers():
            if k.state and (k.state.home, k.state.pid) == (name, pid) and self._state(home) in _GONE:
                with contextlib.suppress(OSError):  # it has ended
                    await k.send(End())

    async def _end_copies(self, g: Guarded, pid: int) -> None:
        """The old copy of a job that was taken over stands still somewhere."""
        await self._end_copy(g.home, pid)
        others = [n for n in self._pool() if n.state == "alive" and n.id != self._me().id]
        await asyncio.gather(*(ask(n, nodes.EndCopy(home=g.home, pid=pid), nodes.Heard) for n in others), return_exceptions=True)

    async def receive(self, conn: socket.socket, m: nodes.Guard, peer: Peer) -> None:
        """A checkpoint comes: a process of its own takes it."""
        about = About.from_map(m.about)
        g = notes.of(about)
        if g is None or g.home != peer.id or g.guard != self._me().id:
            raise ValueError(f"{peer.name} is not the home of this job")
        known = notes.job(g.job)
        if known.directory.exists() and (there := known.directory / "about").exists() and not self._of_home(g.job, peer):
            raise ValueError(f"{there} is of another home")
        if reasons := self._against(nodes.WouldGuard(pid=about.pid, uid=about.uid, gid=about.gid), peer):
            raise ValueError("; ".join(reasons))
        self._until[g.job] = clock() + PERMIT_S + MARGIN_S
        fd = os.memfd_create("mig-about", os.MFD_CLOEXEC)
        try:
            write_all(fd, wire.dumps(m.about))
            os.lseek(fd, 0, os.SEEK_SET)
            args = ["--conn", str(conn.fileno()), "--about", str(fd)]
            self.spawner.start("mig.guard.receive_checkpoint", args, paths.LOGS / f"guard-{about.pid}.log", (conn.fileno(), fd))
        finally:
            os.close(fd)

    def hand_back(self, conn: socket.socket, m: nodes.Fetch, peer: Peer) -> None:
        """Home fetches what the job has done here or the checkpoint that it has lost itself, or brings what the job lacks."""
        job = m.job
        if not self._of_home(job, peer):
            raise ValueError(f"{peer.name} is not the home of job {job}")
        if m.checkpoint and (notes.claims(job).taken or not notes.job(job).numbers()):
            raise ValueError(f"there is no checkpoint of job {job} for {peer.name}")
        if not m.checkpoint and not (takeover.lacks(job) if m.lacks else notes.ended(job) is not None):
            raise ValueError(f"job {job} of {peer.name} has not ended here")
        args = ["--conn", str(conn.fileno()), "--job", job, *["--lacks"] * m.lacks, *["--checkpoint"] * m.checkpoint]
        self.spawner.start("mig.guard.send_results", args, paths.LOGS / f"guard-{job}.log", (conn.fileno(),))

    # -- taking over ------------------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Look after them until cancelled."""
        await asyncio.gather(lasting(self._tell), lasting(self._watch))

    async def _watch(self) -> None:
        """What is wrong with one job keeps no other from being taken over."""
        await asyncio.to_thread(notes.tidy, _OLD_S)
        for kept, _ in notes.jobs():
            with contextlib.suppress(Damaged):  # it stays, for mosctl checkpoints drop
                if notes.yielded(kept.name) == notes.OVER:
                    self._tasks.spawn(self._forget(kept.name))
        resting: dict[str, float] = {}
        while True:
            await asyncio.sleep(_LOOK_S)
            resting = {job: until for job, until in resting.items() if until > clock()}
            for kept, about in notes.jobs():
                try:
                    if kept.name not in resting:
                        await self._look(kept, about)
                except Exception as e:
                    log.exception("job %s cannot be taken over", kept.name)
                    self.events.add("guard", pid=about.pid, comm=about.comm, outcome="failed", error=str(e), reason=f"{kept.name} stays")
                    resting[kept.name] = clock() + _AGAIN_S

    async def _tell(self) -> None:
        """The guards of jobs that have ended here hear of that, whenever they are there."""
        while True:
            for g in notes.over():
                with contextlib.suppress(*SILENT):
                    await ask(g.node(g.guard), nodes.Over(job=g.job), nodes.Heard)
                    notes.told(g)
            await asyncio.sleep(_TOLD_S)

    async def _look(self, kept: Kept, about: About) -> None:
        g = notes.of(about)
        c = notes.claims(kept.name)
        if g is None or kept.name in self._taking:
            return
        if c.taken:
            if not notes.is_taken(kept.name):
                await self.take(kept, about)  # omdiscd ended in the middle of it, or the disk was full
            return
        home = self._state(g.home)
        if home not in _GONE and c.left <= c.back:
            return
        then = quorum.begin(c, self._last(kept.name), clock())
        if then != c:
            notes.note_claims(kept.name, then)
            log.info("the home of job %s is %s: claim %d", kept.name, home, then.last)
        if then.open and await self._agreed(g, then.last):
            await self.take(kept, about)

    async def _agreed(self, g: Guarded, claim: int) -> bool:
        """Whether a majority gives its word."""
        words = self._words.setdefault((g.job, claim), set())

        async def one(n: NodeInfo) -> None:
            with contextlib.suppress(*SILENT):
                if (await ask(n, nodes.Claim(job=g.job, number=claim), nodes.Word)).given:
                    words.add(n.id)

        await asyncio.gather(*(one(n) for n in g.others(g.guard) if n.id not in words and n.id != g.home))
        return quorum.may_take(notes.claims(g.job), words, g.home, g.guard, g.witnesses)

    async def _give_up(self, g: Guarded | None, claim: int) -> None:
        """Home was heard, or nobody wants the job any more: the witnesses may permit home again."""
        assert g is not None
        for _ in range(30):
            answers = await asyncio.gather(
                *(ask(n, nodes.Claim(job=g.job, number=claim, over=True), nodes.Word) for n in g.others(g.guard) if n.id != g.home),
                return_exceptions=True,
            )
            if not any(isinstance(a, BaseException) for a in answers):
                return
            await asyncio.sleep(timeouts.ASKED())

    async def take(self, kept: Kept, about: About) -> None:
        """The job is this node's from now on, and goes on here."""
        notes.note_claims(kept.name, notes.claims(kept.name)._replace(taken=True))
        output = ""
        with contextlib.suppress(OSError):  # reviver.start meets the same error, and reports it
            output = await asyncio.to_thread(restart.output, kept, about, on_guard=True)
        here = await self._over(about, kept.name, output)
        self.events.add(
            "guard", pid=about.pid, comm=about.comm, outcome="taken over", reason=f"its home is gone, {self._me().name} goes on with it"
        )
        if (g := notes.of(about)) is not None:
            self._tasks.spawn(self._end_copies(g, about.pid))
        self._tasks.spawn(restart.start(here, here.about(), self.events))

    async def _over(self, about: About, name: str, output: str = "") -> Kept:
        """Returns where its checkpoint is then."""
        self._taking.add(name)
        try:
            return await asyncio.to_thread(takeover.over, name, self._groups(about), output)
        finally:
            self._taking.discard(name)

    async def by_hand(self, name: str, *, force: bool) -> None:
        """Somebody wants a job to go on here that this node guards.  Raises :class:`CannotMove` when its home may have it run."""
        kept = notes.job(name)
        about, c = kept.about(), notes.claims(name)
        g = notes.of(about)
        if c.taken or g is None:
            return
        home = g.node(g.home).name
        state = self._state(g.home)
        then = quorum.begin(c, self._last(name), clock())
        if not force and not (then.open and state in _GONE and await self._agreed(g, then.last)):
            why = f"{home} is {state}" if state not in _GONE else f"{home} does not answer, but may be running it all the same"
            hint = f"if {home} is switched off, or the job has ended there: mosctl recover --force {name}"
            raise CannotMove(f"{about.comm} ({about.pid}) does not go on here", reasons=[why], hint=hint)
        notes.note_claims(name, then._replace(last=max(then.last, then.over + 1), taken=True))
        self._taking.add(name)
        try:
            await asyncio.sleep(max(0.0, self._last(name) - clock()))  # home hears of it until then, and its copy ends
        finally:
            self._taking.discard(name)
        await self._over(about, name)
        self._tasks.spawn(self._end_copies(g, about.pid))


def guarded(name: str) -> bool:
    """Whether people mean a job by it that is guarded here, and not one of the checkpoints of this node."""
    job = name.partition("/")[0]
    return not any(k.name == job and k.numbers() for k in disk.everything()) and any(k.name == job for k, _ in notes.jobs())
