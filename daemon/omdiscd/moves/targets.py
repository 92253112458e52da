"""Resolves node names to move targets, checks whether they can take a process, and queries them."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable

from mig import timeouts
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
from omdiscd.load.node_facts import restores
from omdiscd.moves.connections import ConnectionPool

_UNSEEN = 1.0
"""Seconds by which a node's entry may lag behind its real load: one sampling interval."""
_POLL_S = 0.1
_REMEMBERED = 10.0
"""Seconds for which the guests sent to a node are added to its gossiped load."""


def _present(nodes: list[NodeInfo]) -> list[NodeInfo]:
    """Of several entries with one name or address, return those still in the pool, else the newest. Old ids stay in the table for a
    while.
    """
    return [n for n in nodes if n.state not in ("dead", "left")] or sorted(nodes, key=lambda n: n.incarnation)[-1:]


class Targets:
    """The pool as this node sees it, with methods to query its members."""

    def __init__(self, config: Config, nodes: Callable[[], list[NodeInfo]], me: Callable[[], NodeInfo]) -> None:
        self.config, self.nodes, self.me = config, nodes, me
        # every field of Knobs is a key of the configuration
        self.measured = Measured(Knobs(**{f.name: getattr(config, f.name) for f in dataclasses.fields(Knobs)}))
        self.connections = ConnectionPool()
        self._sent: dict[int, list[tuple[float, float, int]]] = {}  # by node: when, threads, bytes

    @property
    def knobs(self) -> Knobs:
        """Return the configured policy parameters, updated with the measured costs of moves."""
        return self.measured.knobs

    def find(self, text: str) -> NodeInfo:
        """Return the node whose name, id or address is ``text``. Raises :class:`BadInput` if there is none, or more than one."""
        hits = _present([n for n in self.nodes() if text in (n.name, str(n.id), n.addr)])
        if not hits:
            known = ", ".join(n.name for n in self.nodes())
            raise BadInput(f"there is no node {text!r}", hint=f"known nodes: {known}")
        if len(hits) > 1:
            raise BadInput(
                f"{text!r} means {len(hits)} nodes", reasons=[f"{n.name}: id {n.id}, address {n.addr}" for n in hits], hint="use the id"
            )
        return hits[0]

    async def resolve(self, text: str) -> NodeInfo:
        """Like :meth:`find`, but wait for a suspect node to be cleared or declared dead. Most suspects are merely busy."""
        n = self.find(text)
        deadline = time.monotonic() + timeouts.SUSPICION(n.patience)
        while n.state == "suspect" and time.monotonic() < deadline:
            await asyncio.sleep(_POLL_S)
            n = self.find(text)
        return n

    def named(self, name: str) -> NodeInfo | None:
        """Return the node called ``name``, or None."""
        return next(iter(_present([n for n in self.nodes() if n.name == name])), None)

    def against(self, n: NodeInfo) -> list[str]:
        """Return why node ``n`` cannot take any process now; empty if it can."""
        if n.id == self.me().id:
            return []
        out = []
        if n.state == "left":
            out.append(f"{n.name} has left the pool")
        elif n.state != "alive":
            out.append(f"{n.name} is {n.state}: silent for {n.age_s:.0f} s; check its omdiscd and network, or choose another node")
        if not n.accepting:
            out.append(f"{n.name} does not accept guests: {n.why_not or 'blocked'}")
        if not restores(n):
            out.append(f"{n.name} cannot restore processes: its CRIU is missing or does not suit its kernel (see: mosctl doctor there)")
        return out

    def time_to_move(self, n: NodeInfo) -> float:
        """Return the default timeout in seconds for a move to ``n``. It is longer if either node is slow."""
        return self.config.move_timeout_s * max(timeouts.factor(), timeouts.sane(n.patience))

    def open(self) -> list[NodeInfo]:
        """Return the other nodes that are alive and can take guests."""
        me = self.me().id
        return [n for n in self.nodes() if n.id != me and not self.against(n)]

    def unfit(self, n: NodeInfo, uses: Abilities | None, who: str, home: str, where: str = "") -> list[str]:
        """Return why the CPU of node ``n`` cannot run a process that uses the features ``uses``; empty if it can.

        ``who`` and ``home`` name the process in the message, which also suggests suitable nodes other than ``where``.
        """
        if uses is None or not (why := compatibility.against(uses, n, self.me(), who, self.named(home))):
            return []
        return [f"{why}; {compatibility.remedy([o.name for o in self.fit(uses) if o.name != where])}"]

    def fit(self, uses: Abilities | None) -> list[NodeInfo]:
        """Return the nodes of :meth:`open` whose CPU has all the features ``uses``."""
        me = self.me()
        return [n for n in self.open() if uses is None or not compatibility.against(uses, n, me)]

    def kinds(self) -> tuple[list[Abilities], list[str]]:
        """Return the CPU features of all known nodes, and the names of the nodes whose features are unknown."""
        me = self.me()
        cpus = {n.name: compatibility.of(n, me) for n in [me, *self.nodes()] if n.state != "left"}
        return [c for c in cpus.values() if c], [name for name, c in cpus.items() if c is None]

    def views(self) -> list[NodeView]:
        """Return the policy's view of each open node: its gossiped load plus what this node has sent there since."""
        now, out = time.monotonic(), []
        for n in self.open():
            since = [x for x in self._sent.get(n.id, ()) if x[0] >= now - n.age_s - _UNSEEN]
            out.append(NodeView.of(n, extra_k=sum(x[1] for x in since), extra_mem=sum(x[2] for x in since)))
        return out

    def note(self, n: NodeInfo, k: float, mem: int) -> None:
        """Record that ``k`` threads and ``mem`` bytes are being sent to node ``n``."""
        now = time.monotonic()
        self._sent[n.id] = [*(x for x in self._sent.get(n.id, ()) if now - x[0] < _REMEMBERED), (now, k, mem)]

    async def has_room(self, n: NodeInfo, mem: int) -> bool:
        """Return whether node ``n`` has ``mem`` bytes free beyond the headroom, even if it is blocked. Use gossip if it does not answer."""
        live = read(await self.connections.request(n, AskInfo()), Info)
        view = NodeView.of(live.node, extra_mem=live.reserved_mem) if live else NodeView.of(n)
        return view.fits(mem + self.config.mem_reserve)

    async def ask(self, n: NodeInfo, who: str) -> NodeView | None:
        """Query the live state of node ``n``, counting all reservations except ``who``. Return None if it is silent or accepts no
        guests.
        """
        live = read(await self.connections.request(n, AskInfo(who=who)), Info)
        if live is None or not live.node.accepting:
            return None
        return NodeView.of(live.node, extra_k=live.reserved_k, extra_mem=live.reserved_mem)

    async def reserve(self, n: NodeInfo, who: str, k: float, mem: int, *, start: bool = False) -> tuple[list[str], bool]:
        """Reserve ``k`` threads and ``mem`` bytes on node ``n`` under the key ``who``. ``start`` marks a job that has not begun.

        Return the reasons for a refusal (empty on success), and whether a retry in a moment would succeed.
        """
        m = await self.connections.request(n, Reserve(who=who, k=k, mem=mem, start=start))
        if m is None:
            return [f"{n.name} does not answer"], False
        reply = read(m, Reserved) or Reserved(ok=False)
        if reply.ok:
            self.note(n, k, mem)
            return [], False
        return reply.reasons or [f"{n.name} refuses"], reply.wait

    async def consider(self, n: NodeInfo, facts: ProcessFacts) -> list[str]:
        """Ask node ``n`` why it would refuse a process, without sending it. A node of an older version gives no reasons."""
        m = await self.connections.request(n, Consider(facts=facts, home=self.me()))
        if m is None:
            return [f"{n.name} does not answer"]
        return (read(m, Considered) or Considered()).reasons

    async def events(self, n: NodeInfo, question: AskEvents) -> Events | None:
        """Fetch the recent events of node ``n``, or None if it does not answer."""
        return read(await self.connections.request(n, question), Events)

    async def processes(self, n: NodeInfo, question: AskProcesses) -> Processes | Unknown | None:
        """Return the processes of node ``n``; :class:`Unknown` if its version cannot list them, None if it does not answer."""
        m = await self.connections.request(n, question)
        return read(m, Processes) or read(m, Unknown)

    async def ask_for[M: Message](self, n: NodeInfo, question: Message, answer: type[M]) -> M | None:
        """Send ``question`` to node ``n``; return its reply if that is an ``answer``, else None."""
        return read(await self.connections.request(n, question), answer)
