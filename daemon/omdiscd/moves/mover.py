"""Takes a move from the request to its result: resolves the PID, checks permission and obstacles, and orders the agent.

Users' requests and the balancer's take the same path. The guest's home agent performs the move itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any

from mig import binaries, installation, paths, process_names, standby, timeouts
from mig.cpu import features, programs
from mig.cpu.features import Abilities
from mig.economy import words
from mig.economy.policy import Candidate, judge, order_for_start, prices
from mig.economy.price import NodeView
from mig.errors import BadInput, CannotMove, MigError, MoveFailed, NotPermitted, OutcomeUnknown
from mig.inspect.facts import gather
from mig.kernel import procfs
from mig.messages import orders
from mig.messages.control import Plan
from mig.messages.message import Message
from mig.messages.orders import Lock, Move, Moved
from mig.messages.rows import Price
from mig.messages.watch import Costs, Failed, Look, Looked
from mig.migration import journal
from mig.model import MoveResult, NodeInfo, ProcessFacts
from mig.records import record
from omdiscd.guests.registry import Guests, Link
from omdiscd.guests.spawn import Spawner
from omdiscd.load.node_facts import restores
from omdiscd.load.sampler import Sampler
from omdiscd.moves import splits
from omdiscd.moves.orders import Answers, at_home, from_host
from omdiscd.moves.reservations import reservation
from omdiscd.moves.targets import Targets

log = logging.getLogger(__name__)

Progress = Callable[[str, str], Awaitable[None]]
STARTING = "start"
"""The progress step that is reported while a move waits for the fork server."""

_POLL = 0.01
_MAX_INSPECTIONS = 16
"""Maximum inspections of a process whose obstacles may be transient, such as short-lived children."""


@record(frozen=True)
class Subject:
    """The process that a local PID refers to: a plain process, a guest whose home is here (``agent``), or another node's guest
    (``keeper``).
    """

    pid: int
    uids: tuple[int, ...]
    comm: str
    where: str  # name of the node on which it runs
    home: str
    agent: Link | None = None
    keeper: Link | None = None
    body: int = 0  # pid here of the process that does the work; 0 where it runs elsewhere, or is stored
    parent: Link | None = None  # for a child of a guest, which a move splits off: that guest's agent, or on its host its keeper

    @property
    def link(self) -> Link | None:
        """Return the connection to the guest's agent, else to its keeper; None for a plain process."""
        return self.agent or self.keeper or self.parent

    @property
    def stored(self) -> bool:
        """Return whether the guest is stored as images on this node's disk and runs nowhere."""
        return self.agent is not None and self.agent.state is not None and self.agent.state.state == "stored"

    @property
    def home_pid(self) -> int:
        """Return the process's PID on its home node."""
        if self.parent is not None:
            return procfs.inner(self.pid) if self.keeper else self.pid
        return self.link.state.pid if self.link and self.link.state else self.pid

    def check_not_placeholder(self) -> None:
        """Raise :class:`CannotMove` if the process only holds the PID of a job that is being recovered."""
        if self.comm == process_names.PLACEHOLDER:
            raise CannotMove(f"process {self.pid} is being restarted from a checkpoint; nothing was done", hint="retry when it runs")


async def silent(step: str, text: str) -> None:
    """Ignore a progress report."""


class Mover:
    """The entry point for all moves ordered on this node, by users and by the daemon."""

    def __init__(self, sampler: Sampler, guests: Guests, spawner: Spawner, targets: Targets) -> None:
        self.sampler, self.guests, self.spawner, self.targets = sampler, guests, spawner, targets
        self.active: dict[int, tuple[str, Candidate]] = {}
        """The moves in progress, by local PID: the target's name and the moving process's measurements."""
        self.checkpoints: Callable[[int], dict[str, Any]] = lambda pid: {}
        """Returns the checkpoint options of a process's job, as fields of a move order."""

    # -- which process ------------------------------------------------------------------------------------------------------------

    def subject(self, pid: Any, *, parts: bool = False) -> Subject:
        """Resolve ``pid`` to a process or guest; with ``parts`` also to a child of a guest.

        Raises :class:`BadInput` if it does not exist or can never move, like a kernel thread.
        """
        if not isinstance(pid, int) or isinstance(pid, bool) or pid <= 0:
            raise BadInput(f"{pid!r} is not a process id")
        me = self.targets.me().name
        try:
            status, st = procfs.status(pid), procfs.stat(pid)
        except ProcessLookupError:
            raise BadInput(f"there is no process {pid}") from None
        parent = self.guests.parent_of(pid)  # a child may still have the agent of a split that has failed
        if parent is None and (found := self._guest(pid, (status.uids[0], status.uids[2]))):
            return found
        if parts and len(status.nspid) > 1 and (host := self._keeper_above(pid)) is not None and (k := host.state) is not None:
            return Subject(pid, (status.uids[0], status.uids[2]), st.comm, me, k.home, keeper=host, body=pid, parent=host)
        if (parent := parent or splits.agent_above(self.guests, pid)) is not None and (root := parent.state) is not None:
            if pid in root.survivors and (found := self._guest(root.pid, (status.uids[0], status.uids[2]))):
                return found
            if parts:
                return Subject(pid, (status.uids[0], status.uids[2]), st.comm, root.where, me, parent=parent)
            why = f"process {pid} ({st.comm}) belongs to the guest {root.comm} ({root.pid})"
            raise BadInput(why, hint=f"name that guest instead: {root.pid}")
        if pid == 1:
            raise BadInput("process 1 is init: it belongs to its machine")
        if status.tgid != pid:
            raise BadInput(
                f"{pid} is a thread of process {status.tgid}", hint=f"a process moves with all its threads: migrate {status.tgid}"
            )
        if st.is_kernel_thread:
            raise BadInput(f"process {pid} ({st.comm}) is a kernel thread")
        if st.state in "ZX" and procfs.has_exited(pid):
            raise BadInput(f"process {pid} ({st.comm}) has ended; its parent {st.ppid} has not yet asked for its exit status")
        return Subject(pid, (status.uids[0], status.uids[2]), st.comm, me, me, body=pid)

    def _keeper_above(self, pid: int) -> Link | None:
        """Return the keeper of the other node's guest of which local process ``pid`` is a descendant, or None."""
        keepers = (self.guests.keeper(p) for p in self.sampler.table.ancestors(pid))
        return next((k for k in keepers if k is not None and k.state is not None and k.state.home != self.targets.me().name), None)

    async def settled(self, pid: Any, *, parts: bool = False) -> Subject:
        """Resolve ``pid`` as :meth:`subject` does, but wait for the keeper of a guest that has just come home to be discovered."""
        limit = time.monotonic() + timeouts.LOCAL()
        while True:
            s = self.subject(pid, parts=parts)
            at_home = s.agent is not None and s.agent.state is not None and s.agent.state.state == "running" and s.where == s.home
            if s.body or not at_home or time.monotonic() > limit:
                return s
            self.guests.look()
            await asyncio.sleep(_POLL)

    def _guest(self, pid: int, uids: tuple[int, int]) -> Subject | None:
        """Resolve ``pid`` as the deputy of one of this node's guests or as a guest that runs here. Return None if it is neither."""
        me = self.targets.me().name
        agent, keeper = self.guests.agent(pid), self.guests.keeper(pid)
        if keeper and keeper.state and keeper.state.home == me:
            agent, keeper = self.guests.agent(keeper.state.pid), keeper  # one of ours that came home: its agent is here too
        if agent and agent.state:
            a = agent.state
            cell = keeper or next((k for k in self.guests.keepers() if k.state and (k.state.home, k.state.pid) == (me, a.pid)), None)
            body = cell.state.host_pid if cell and cell.state and a.where == me else 0
            return Subject(pid, (*uids, a.uid), a.comm, a.where, me, agent, body=body)
        if keeper and keeper.state:
            k = keeper.state
            return Subject(pid, (*uids, k.uid), k.comm, me, k.home, keeper=keeper, body=pid)
        return None

    @staticmethod
    def permit(s: Subject, uid: int) -> None:
        """Raise :class:`NotPermitted` unless user ``uid`` may signal the process by the rules of kill(2)."""
        if uid != 0 and uid not in s.uids[:2]:
            raise NotPermitted(f"process {s.pid} ({s.comm}) belongs to user {s.uids[0]}, you are user {uid}")

    # -- where to -----------------------------------------------------------------------------------------------------------------

    async def destination(self, s: Subject, to: str) -> NodeInfo:
        """Resolve ``to`` (a node, ``home`` or ``balance``) to a node for process ``s``. Raises :class:`BadInput` if it already runs
        there.
        """
        if to == "balance":
            return await self._best_for(s)
        n = await self.targets.resolve(s.home if to == "home" else to)
        if n.name == s.where and not s.stored:
            place = "at home" if s.where == s.home else f"on {n.name}"
            raise BadInput(f"process {s.pid} ({s.comm}) is {place} already; nothing was done")
        return n

    async def _best_for(self, s: Subject) -> NodeInfo:
        if s.stored:
            raise BadInput(
                f"process {s.pid} ({s.comm}) is stored; it is brought back as soon as a node has room for it", hint="name a node, or 'home'"
            )
        if not s.body:
            raise BadInput(
                f"process {s.pid} ({s.comm}) runs on {s.where}, whose own balancer looks after the move", hint="name a node, or 'home'"
            )
        c = self.candidate(s.body, s.comm)
        me = self.sampler.mine()
        nodes = self.targets.fit(self.uses(s))
        reasons = []
        order = order_for_start([NodeView.of(n) for n in nodes], c.k, c.rss)
        for v in order[:3]:
            n = next(n for n in nodes if n.id == v.id)
            live = await self.targets.ask(n, reservation(self.targets.me().id, s.home_pid))
            if live is None:
                reasons.append(f"{n.name} does not answer")
                continue
            verdict = judge(me, live, c, self.targets.knobs, len(nodes) + 1, active=len(self.active))
            if verdict.pays:
                return n
            reasons.append(words.reason(c, live, verdict))
        raise CannotMove(
            f"process {s.pid} ({s.comm}) is best where it is, on {me.name}", reasons=reasons or ["no other node accepts guests"]
        )

    def candidate(self, pid: int, comm: str, *, placed: bool = False, only: frozenset[str] = frozenset()) -> Candidate:
        """Return the combined CPU and memory usage of process ``pid`` and its descendants, from the process table."""
        table = self.sampler.table
        tree = [table.processes[p] for p in (pid, *table.below(pid)) if p in table.processes]
        return Candidate(
            pid, comm, sum(p.cpu_s for p in tree), sum(p.rss for p in tree), sum(p.runnable for p in tree), placed=placed, only=only,
            busy=sum(p.busy for p in tree),
        )  # fmt: skip

    def uses(self, s: Subject) -> Abilities | None:
        """Return the CPU features that process ``s`` may be using, or None if they are unknown."""
        if s.link is not None:
            return Abilities.from_text(s.link.state.uses) if s.link.state else None
        here = features.here()
        return programs.together(programs.started_here(procfs.tree(s.pid), here)) if here else None

    async def obstacles(
        self,
        s: Subject,
        to: NodeInfo,
        asker: int = 0,
        *,
        begun: bool = True,
        store: bool = False,
        by_hand: bool = False,
        auto: bool = False,
    ) -> tuple[list[str], ProcessFacts | None]:
        """Return every locally known reason against moving ``s`` to ``to``, and the inspection result if ``s`` is a plain process.

        ``asker`` is the requester's PID. ``begun`` means that the program has already run, ``store`` that it will only be stored on the
        target, ``by_hand`` that a user ordered the move, and ``auto`` that the balancer did.
        """
        reasons = self.targets.against(to) if to.name != s.home else [r for r in self.targets.against(to) if "accept" not in r]
        if begun and not store:
            reasons += self.targets.unfit(to, self.uses(s), f"{s.comm} ({s.home_pid})", s.home, s.where)
        if s.where == (me := self.targets.me()).name and not restores(me):
            reasons.append(f"{me.name} cannot save processes: its CRIU is missing or does not suit its kernel (see: mosctl doctor)")
        if s.link is not None:
            return reasons, None
        if problem := binaries.problem("deputy"):
            reasons = [*reasons, f"{problem}: {installation.remedy('helpers')} on this node"]
        if not begun or auto:  # its agent inspects it, and no user waits for the list of reasons
            return reasons, None
        try:
            for _ in range(_MAX_INSPECTIONS):
                facts = await asyncio.to_thread(gather, s.pid, asker=asker, by_hand=by_hand)  # hundreds of files of /proc: not in the loop
                if not facts.passing:
                    break
                await asyncio.sleep(random.uniform(0.01, 0.05))
        except ProcessLookupError:
            raise BadInput(f"there is no process {s.pid}") from None
        return [*facts.reasons, *reasons], facts

    async def plan(self, s: Subject, to: NodeInfo, asker: int = 0) -> Plan:
        """Describe the steps, obstacles and prices of moving ``s`` to ``to``, without moving it (a dry run)."""
        reasons, facts = await self.obstacles(s, to, asker, by_hand=True)
        if s.link is not None and (facts := await self._facts_of_guest(s)):
            reasons = [*facts.reasons, *reasons]
        if facts is not None:
            reasons += facts.compares
        if facts is not None and not self.targets.against(to):
            reasons += [r for r in await self.targets.consider(to, facts) if r not in reasons]
        c = self.candidate(s.body, s.comm)
        steps = [f"process {s.home_pid} ({s.comm}) goes from {s.where} to {to.name} ({to.addr})"]
        if facts:
            steps.append(f"{len(facts.tree)} process(es) with {len(facts.tids)} thread(s) move as one, {facts.rss / 1e6:.1f} MB of memory")
            steps += [f"{'the terminal' if e.kind == 'tty' else e.key} stays at home and is passed through" for e in facts.externals]
        steps.append(
            f"{s.home} keeps its pid {s.home_pid}, its files and its terminal"
            if to.name != s.home
            else "it uses its own files directly again"
        )
        return {"plan": steps, "reasons": reasons, "price": self.price_rows(c)}

    async def _facts_of_guest(self, s: Subject) -> ProcessFacts | None:
        """Have a guest's host inspect it for obstacles. Return None if the host cannot, for example because it runs an older version."""
        if (link := s.link) is None or (s.parent and s.keeper):
            return None
        with contextlib.suppress(TimeoutError):
            async for m in at_home(link, Look(part=s.pid if s.parent else None), timeouts.UNDONE()):
                return ProcessFacts.from_map(m.facts) if isinstance(m, Looked) and m.facts else None
        return None

    def price_rows(self, c: Candidate) -> list[Price]:
        """Return the price of running ``c`` on this node and on every node that accepts guests."""
        me = self.sampler.mine()
        return prices([me, *self.targets.views()], c.k, c.rss, me.id)

    # -- doing it -----------------------------------------------------------------------------------------------------------------

    async def move(
        self,
        s: Subject,
        to: NodeInfo,
        *,
        reason: str,
        timeout: float | None = None,
        progress: Progress = silent,
        frozen: str = "",
        auto: bool = False,
        memory: str = "auto",
        limit_bps: int = 0,
        hold_s: float = 0.0,
        asker: int = 0,
        store: bool = False,
        saves: bool = False,
        by_hand: bool = False,
        starter: socket.socket | None = None,
    ) -> MoveResult:
        """Move process ``s`` to node ``to``, within ``timeout`` seconds if given, and return the agent's result.

        ``frozen`` is the cgroup in which the process is already frozen. ``auto`` marks a balancer's order. ``store`` has ``to``, its
        home, store it on disk. ``saves`` means that it will be checkpointed. For ``memory``, ``limit_bps``, ``hold_s`` and ``by_hand``,
        see :class:`mig.messages.orders.Move`. With ``starter`` the process starts by exec (:mod:`mig.migration.starter`).

        Raises :class:`CannotMove` with every reason, :class:`MoveFailed` after a rollback, or :class:`OutcomeUnknown` if the move is in
        doubt.
        """
        s.check_not_placeholder()
        if s.pid in self.active:
            raise CannotMove(
                f"process {s.pid} ({s.comm}) is moving to {self.active[s.pid][0]} already", hint="wait for the current move to finish"
            )
        self.active[s.pid] = to.name, self.candidate(s.body, s.comm)
        limit = timeout or self.targets.time_to_move(to)
        try:
            if s.link is None and not await self._resolved(s):
                raise OutcomeUnknown(
                    f"process {s.pid} ({s.comm}) stays frozen: its last move was committed, and the state of its copy is unknown",
                    hint="bring the node to which it went, or its network, back: it then resolves itself",
                )
            has_begun = not frozen and starter is None
            reasons, _ = await self.obstacles(s, to, asker, begun=has_begun, store=store, by_hand=by_hand, auto=auto)
            if reasons:
                raise CannotMove(f"process {s.pid} ({s.comm}) cannot move to {to.name}; nothing was touched", reasons=reasons)
            saving = self.checkpoints(s.pid) if s.keeper is None and s.parent is None else {}
            order = Move(
                to=to, kind="store" if store else "home" if to.name == s.home else "remote", timeout=limit, stretch=timeout is None,
                saves=saves or None, **saving, reason=reason, auto=auto,
                memory_mode=memory, limit_bps=limit_bps, hold_s=hold_s, frozen=True if frozen else None, cgroup=frozen or None,
                by_hand=by_hand or None, parent=s.parent.state.pid if s.parent and s.parent.state else None,
            )  # fmt: skip
            is_plain = s.link is None and order.kind == "remote" and not (order.saves or order.save_s or order.guarded)
            key = standby.agent_key(s.pid, self.targets.me(), to) if is_plain else ""
            silence = limit + timeouts.UNDONE(to.patience)
            async with contextlib.aclosing(await self._answers(s, order, silence, progress, key, starter)) as answers:
                result = await self._await_result(s, to, answers, progress)
            c = self.active[s.pid][1]
            if s.body:
                self.sampler.loads.left(c.k)
                self.sampler.publish()
            if s.link is None and has_begun:  # a keeper tells of its moves itself, whoever ordered them
                with contextlib.suppress(TypeError):  # an agent of another version may tell other things
                    self.learn(Costs.from_map(result | {"rss": c.rss}))
            return result
        finally:
            del self.active[s.pid]

    def learn(self, costs: Costs) -> None:
        """Feed the measured cost of an outgoing move into the estimate for future moves."""
        self.targets.measured.learn(
            pause_s=costs.pause_ms / 1000, total_s=costs.total_ms / 1000, sent=costs.bytes, rss=costs.rss, cpu_s=costs.cpu_ms / 1000
        )

    async def _answers(
        self, s: Subject, order: Message, silence: float, progress: Progress = silent, key: str = "", starter: socket.socket | None = None
    ) -> Answers:
        """Send ``order`` to the agent of ``s``, local or remote, and return its answers; see :func:`omdiscd.moves.orders.at_home`.

        If ``s`` has no agent yet, an idle one with ``key`` may serve it.
        """

        async def starting() -> None:
            await progress(STARTING, f"{s.comm} ({s.pid}): omdiscd has just started on {s.where}, its helpers are getting ready")

        if s.parent is not None and s.keeper is None:
            await splits.wait_until_ready(self.guests, self.spawner, s.pid, s.parent)
        agent = s.agent or (await self.spawner.agent(s.pid, starting, key, starter) if s.keeper is None else None)
        if agent is None:
            return from_host(self.targets.find(s.home), s.home_pid, s.where, order, silence)
        return at_home(agent, order, silence)

    async def lock_at_home(self, s: Subject, on: bool) -> None:
        """Lock or unlock a guest that runs here and belongs to another node."""
        async with contextlib.aclosing(await self._answers(s, Lock(on=on), 5.0)) as answers:
            async for m in answers:
                if isinstance(m, Failed) or (isinstance(m, Moved) and not m.ok):  # another node answers as to a move
                    raise MigError.from_wire(m.error)
                return
        raise MigError(f"{s.home} did not answer")

    async def _await_result(self, s: Subject, to: NodeInfo, answers: Answers, progress: Progress) -> MoveResult:
        try:
            async for m in answers:
                match m:
                    case orders.Progress(step=step, text=text):
                        await progress(step, text)
                    case Moved(ok=True, result=result):
                        return result or {}
                    case Moved(error=error) | Failed(error=error):
                        raise MigError.from_wire(error or {"message": f"the helper of process {s.pid} failed; see {self._log_of(s)}"})
        except TimeoutError:
            raise OutcomeUnknown(
                f"the move of process {s.pid} ({s.comm}) to {to.name} has no result yet", hint="the move continues; mosps shows its state"
            ) from None
        raise await self._abandoned(s, to)

    async def _abandoned(self, s: Subject, to: NodeInfo) -> MigError:
        """Wait for recovery after the agent died during a move, and return an error that describes the process's state."""
        resolved = await self._resolved(s)
        where = f"process {s.pid} ({s.comm})"
        log_hint = f"the helper's log: {self._log_of(s)}"
        if s.agent is not None and s.agent.exited_pid == s.home_pid:
            return MoveFailed(f"{where} ended on {s.where} before it was moved")
        if procfs.state(s.pid) in (None, "Z"):
            return MigError(f"{where} has ended while it was moved to {to.name}: it was lost with its helper", hint=log_hint)
        if resolved and (s.link is None or s.parent is not None):
            return MoveFailed(f"the home agent died while it moved {where}; still running on {s.where}", hint=log_hint)
        return OutcomeUnknown(f"the helper that moved {where} to {to.name} died; mosps shows where it is", hint=log_hint)

    async def _resolved(self, s: Subject) -> bool:
        """Wait, with a timeout, for the recovery after a dead agent of ``s``, and return whether it has finished."""
        deadline = asyncio.get_running_loop().time() + timeouts.RECOVERED()
        while unresolved := self._unresolved(s):
            if asyncio.get_running_loop().time() > deadline:
                break
            await asyncio.sleep(0.05)
        return not unresolved

    @staticmethod
    def _unresolved(s: Subject) -> bool:
        """Return whether recovery after a dead agent is pending: its journal is unfinished, or its guest has not been killed yet."""
        if procfs.state(s.pid) in (None, "Z"):
            return False
        return (s.link is not None and s.parent is None) or any(_is_move_of(mid, s.pid) for mid in journal.unfinished())

    @staticmethod
    def _log_of(s: Subject) -> str:
        return str(paths.LOGS / (f"agent-{s.home_pid}.log" if s.keeper is None else f"keeper-*-{s.home_pid}.log"))

    def leaving(self) -> tuple[float, int]:
        """Return the runnable threads and bytes of memory that are moving away from this node."""
        out = [c for _, c in self.active.values()]
        return sum(c.k for c in out), sum(c.rss for c in out)

    def is_ours(self, pid: int) -> bool:
        """Return whether ``pid`` is omdiscd or one of its helpers."""
        return pid == os.getpid() or pid in self.spawner.pids or pid in self.guests.helpers()


def _is_move_of(mid: str, pid: int) -> bool:
    """Return whether ``mid`` is the first move of local process ``pid``, and not of an earlier or remote process with the same PID."""
    if mid.split("-")[1:2] != [str(pid)]:
        return False
    first = journal.Journal(mid, "source").read()[:1]
    try:
        return any(r.name == journal.DAMAGED or r.data.get("start") == procfs.stat(pid).start for r in first)
    except ProcessLookupError:
        return False
