"""From what a user or the balancer names to a node, and what speaks against going there."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable

from mig import timeouts, wire
from mig.config import Config
from mig.cpu import compatibility
from mig.cpu.features import Abilities
from mig.economy.judge import Knobs
from mig.economy.measured import Measured
from mig.economy.price import NodeView
from mig.errors import BadInput
from mig.messages.message import Message, read
from mig.messages.nodes import AskEvents, AskInfo, AskProcesses, Consider, Considered, Events, Info, Processes, Reserve, Reserved, Unknown
from mig.model import NodeInfo, ProcessFacts
from mig.trust import links
from omdiscd.load.node_facts import restores

_UNSEEN = 1.0
"""Seconds that an entry may lag behind what its node does: a sampling interval."""
_REMEMBERED = 10.0
"""Seconds for which our own sends are added to what we hear."""


def _present(nodes: list[NodeInfo]) -> list[NodeInfo]:
    """Of nodes with one name or address, those that are in the pool, else the last that was: an old id stays in the table for a while."""
    return [n for n in nodes if n.state not in ("dead", "left")] or sorted(nodes, key=lambda n: n.incarnation)[-1:]


class Targets:
    """The pool as this node sees it, with the means to ask its members."""

    def __init__(self, config: Config, nodes: Callable[[], list[NodeInfo]], me: Callable[[], NodeInfo]) -> None:
        self.config, self.nodes, self.me = config, nodes, me
        # every field of Knobs is a key of the configuration
        self.measured = Measured(Knobs(**{f.name: getattr(config, f.name) for f in dataclasses.fields(Knobs)}))
        self._sent: dict[int, list[tuple[float, float, int]]] = {}  # by node: when, threads, bytes

    @property
    def knobs(self) -> Knobs:
        """The configuration's, with the costs of moving as measured so far."""
        return self.measured.knobs

    def find(self, text: str) -> NodeInfo:
        """The node with this name, id or address; raises :class:`BadInput` when there is none, or more than one of that name."""
        hits = _present([n for n in self.nodes() if text in (n.name, str(n.id), n.addr)])
        if not hits:
            known = ", ".join(n.name for n in self.nodes())
            raise BadInput(f"there is no node {text!r}", hint=f"known nodes: {known}")
        if len(hits) > 1:
            raise BadInput(
                f"{text!r} means {len(hits)} nodes", reasons=[f"{n.name}: id {n.id}, address {n.addr}" for n in hits], hint="use the id"
            )
        return hits[0]

    def named(self, name: str) -> NodeInfo | None:
        """The node with this name, if one is known."""
        return next(iter(_present([n for n in self.nodes() if n.name == name])), None)

    def against(self, n: NodeInfo) -> list[str]:
        """Why nothing can go there now; empty when it can."""
        if n.id == self.me().id:
            return []
        out = []
        if n.state != "alive":
            out.append(
                f"{n.name} is {n.state}: nothing heard of it for {n.age_s:.0f} s" if n.state != "left" else f"{n.name} has left the pool"
            )
        if not n.accepting:
            out.append(f"{n.name} does not accept guests: {n.why_not or 'blocked'}")
        if not restores(n):
            out.append(f"{n.name} cannot restore processes: its CRIU is missing or does not suit its kernel (see: mosctl doctor there)")
        return out

    def time_to_move(self, n: NodeInfo) -> float:
        """Seconds after which a move there is given up, unless somebody says how many; more where one of the two nodes is slow."""
        return self.config.move_timeout_s * max(timeouts.factor(), timeouts.sane(n.patience))

    def open(self) -> list[NodeInfo]:
        """Other nodes to which something can go."""
        me = self.me().id
        return [n for n in self.nodes() if n.id != me and not self.against(n)]

    def unfit(self, n: NodeInfo, uses: Abilities | None, who: str, home: str, where: str = "") -> list[str]:
        """Why ``who`` of node ``home``, which may use this of a CPU, cannot go on at ``n``, and where else than ``where`` it can."""
        if uses is None or not (why := compatibility.against(uses, n, self.me(), who, self.named(home))):
            return []
        return [f"{why}; {compatibility.remedy([o.name for o in self.fit(uses) if o.name != where])}"]

    def fit(self, uses: Abilities | None) -> list[NodeInfo]:
        """Those of :meth:`open` whose CPU will do for what may use this of one."""
        me = self.me()
        return [n for n in self.open() if uses is None or not compatibility.against(uses, n, me)]

    def kinds(self) -> tuple[list[Abilities], list[str]]:
        """What the CPUs of all nodes that are known can do, and the names of those of which nobody knows it."""
        me = self.me()
        cpus = {n.name: compatibility.of(n, me) for n in [me, *self.nodes()] if n.state != "left"}
        return [c for c in cpus.values() if c], [name for name, c in cpus.items() if c is None]

    def views(self) -> list[NodeView]:
        """Open nodes as the price sees them: what gossip told, plus what we have sent there since that was true."""
        now, out = time.monotonic(), []
        for n in self.open():
            since = [x for x in self._sent.get(n.id, ()) if x[0] >= now - n.age_s - _UNSEEN]
            out.append(NodeView.of(n, extra_k=sum(x[1] for x in since), extra_mem=sum(x[2] for x in since)))
        return out

    def note(self, n: NodeInfo, k: float, mem: int) -> None:
        """We are sending ``k`` threads and ``mem`` bytes there."""
        now = time.monotonic()
        self._sent[n.id] = [*(x for x in self._sent.get(n.id, ()) if now - x[0] < _REMEMBERED), (now, k, mem)]

    async def has_room(self, n: NodeInfo, mem: int) -> bool:
        """Whether it has ``mem`` bytes beside what is to stay free, accepting or not; by its gossip where it does not answer."""
        live = read(await self._request(n, AskInfo()), Info)
        view = NodeView.of(live.node, extra_mem=live.reserved_mem) if live else NodeView.of(n)
        return view.fits(mem + self.config.mem_reserve)

    async def ask(self, n: NodeInfo, who: str) -> NodeView | None:
        """Its live state, places promised to others than ``who`` included; None when it does not answer."""
        live = read(await self._request(n, AskInfo(who=who)), Info)
        if live is None or not live.node.accepting:
            return None
        return NodeView.of(live.node, extra_k=live.reserved_k, extra_mem=live.reserved_mem)

    async def reserve(self, n: NodeInfo, who: str, k: float, mem: int, *, start: bool = False) -> tuple[list[str], bool]:
        """Reserve a place there, ``start``: for a job that has not begun.

        Returns the reasons when it refuses, and whether it would take it in a moment.
        """
        m = await self._request(n, Reserve(who=who, k=k, mem=mem, start=start))
        if m is None:
            return [f"{n.name} does not answer"], False
        said = read(m, Reserved) or Reserved(ok=False)
        if said.ok:
            self.note(n, k, mem)
            return [], False
        return said.reasons or [f"{n.name} refuses"], said.wait

    async def consider(self, n: NodeInfo, facts: ProcessFacts) -> list[str]:
        """What it has against a process of ours, which is not sent; a node of an older version tells nothing."""
        m = await self._request(n, Consider(facts=facts, home=self.me()))
        if m is None:
            return [f"{n.name} does not answer"]
        return (read(m, Considered) or Considered()).reasons

    async def events(self, n: NodeInfo, question: AskEvents) -> Events | None:
        """What happened there; None when it does not answer."""
        return read(await self._request(n, question), Events)

    async def processes(self, n: NodeInfo, question: AskProcesses) -> Processes | Unknown | None:
        """Return the processes of node ``n``; :class:`Unknown` if its version cannot list them, None if it does not answer."""
        m = await self._request(n, question)
        return read(m, Processes) or read(m, Unknown)

    async def _request(self, n: NodeInfo, question: Message) -> wire.Map | None:
        async def talk() -> wire.Map:
            s = await links.connect(n.id, n.addr, n.port, timeout=timeouts.ASKED(n.patience))
            try:
                await wire.asend(s, **question.to_map())
                return await wire.arecv(s)
            finally:
                s.close()

        try:
            return await asyncio.wait_for(talk(), timeouts.ASKED(n.patience))
        except (OSError, EOFError, TimeoutError):
            return None
