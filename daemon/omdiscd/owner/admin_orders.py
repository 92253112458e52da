"""The administrator's orders for this node (block, noblock, expel), given locally or by root of another node.

A block records who ordered it. A local block cannot be lifted remotely: the node's own administrator has the last word.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable

from mig import paths
from mig.config import Config
from mig.errors import CannotMove, NotPermitted
from mig.messages.node_control import Gone, Left, Opened
from mig.model import NodeInfo
from mig.records import record
from omdiscd.events import Events
from omdiscd.moves.admission import is_named
from omdiscd.moves.evict import ADMINISTRATOR, Evictor
from omdiscd.owner.blocks import Blocks

Item = Callable[..., Awaitable[None]]

_POLL_S = 0.02
"""Seconds between checks whether the last guest's keeper has gone. A queue's job may be waiting for that."""
_LITTLE_MEMORY = 0.1
"""The part of the node's memory that departing guests may still use when a queue's job starts."""
_HERE = "its administrator"


@record(frozen=True)
class Block:
    """An order to refuse new guests. ``by`` is the node whose root gave it, or "" for a local order."""

    by: str = ""

    @property
    def why(self) -> str:
        """Return the reason for the block as it is advertised to the pool."""
        return f"blocked by root of {self.by}" if self.by else f"blocked by {_HERE}"


def remember(block: Block | None) -> None:
    """Save ``block`` so that it survives a restart of omdiscd, but not a reboot. None clears the saved block."""
    f = paths.RUN / "blocked"
    if block is None:
        f.unlink(missing_ok=True)
    else:
        f.write_text(f"{block.by}\n")


def remembered(config: Config) -> Block | None:
    """Return the block that the configuration demands or that was saved since the last boot, or None."""
    f = paths.RUN / "blocked"
    if not config.accept:
        return Block()
    return Block(f.read_text().strip()) if f.exists() else None


class AdminOrders:
    """The handler for block, noblock and expel. In its methods, ``by`` is the node whose root gives the order, or "" for a local order."""

    def __init__(
        self, config: Config, blocks: Blocks, evictor: Evictor, events: Events, me: Callable[[], NodeInfo], coming: Callable[[], bool]
    ) -> None:
        """``coming`` returns whether a guest that was already admitted is still in transit."""
        self._coming = coming
        self.config, self.blocks, self.evictor, self.events, self._me = config, blocks, evictor, events, me
        self.blocked = remembered(config)

    def permit(self, asker: NodeInfo) -> None:
        """Raise :class:`NotPermitted` unless root of node ``asker`` may give orders to this node."""
        me, config = self._me().name, self.config
        if not config.remote_orders:
            raise NotPermitted(f"{me} takes no orders of other nodes (remote_orders)", hint=f"type it on {me}")
        if config.allow_from and not any(is_named(asker, who) for who in config.allow_from):
            names = ", ".join(config.allow_from)
            raise NotPermitted(f"{me} takes no orders of {asker.name} (allow_from: {names})", hint=f"type it on {me}")

    def block(self, by: str = "", doing: str = "") -> None:
        """Refuse new guests from now on. A remote order does not replace a local block. ``doing`` is appended to the reason."""
        block = self.blocked if by and self.blocked is not None and not self.blocked.by else Block(by)
        self.blocked = block
        remember(block)
        why = block.why + doing
        self.blocks.set(ADMINISTRATOR, why)
        self.events.add("block", home=self._me().name, reason=f"ordered by root of {by}" if by else why)

    def noblock(self, by: str = "") -> Opened:
        """Lift the administrator's block and stop expelling. The node may stay closed because its owner is present."""
        me = self._me()
        if by and self.blocked is not None and not self.blocked.by:
            raise NotPermitted(f"{me.name} was blocked on {me.name} itself", hint=f"unblock it there: mosctl noblock on {me.name}")
        self.blocked = None
        remember(None)
        self.evictor.stop(ADMINISTRATOR)
        self.blocks.set(ADMINISTRATOR, "")
        self.events.add("noblock", home=me.name, reason=f"ordered by root of {by}" if by else "")
        return {"accepting": me.accepting, "why_not": me.why_not}

    async def expel(self, item: Item, *, fast: bool, by: str = "") -> Left:
        """Block the node and wait until all guests have left, reporting each through ``item``.

        The block and the eviction continue if the caller stops waiting. Raises :class:`CannotMove` if guests stay frozen because no node
        took them.
        """
        self.block(by, ", who expels all guests")
        self.evictor.start(ADMINISTRATOR, f"{f'root of {by}' if by else _HERE} expels all guests", fast=fast)
        return await self.wait_until_empty(item, f"mosctl noblock {self._me().name}")

    async def wait_until_empty(self, item: Item, reopen: str, grace_s: float = 0.0) -> Left:
        """Report the eviction that has just been requested, as :meth:`expel` does. ``reopen`` is the command that ends it.

        With ``grace_s``, return after that many seconds once the remaining guests use little memory. The eviction continues.
        """
        deadline = time.monotonic() + grace_s if grace_s else math.inf
        news: asyncio.Queue[Gone] = asyncio.Queue()
        self.evictor.listeners.append(news.put_nowait)
        moved = 0
        frozen: dict[int, Gone] = {}
        try:
            await item(left=self.evictor.running())
            while (
                not news.empty()
                or self.evictor.busy - frozen.keys()
                or any(k.state and k.state.host_pid not in frozen for k in self.evictor.here())
                or self._coming()
            ):
                if time.monotonic() >= deadline and self._only_small_guests_remain():
                    break
                try:
                    report = await asyncio.wait_for(news.get(), _POLL_S)
                except TimeoutError:
                    continue
                was_frozen = frozen.pop(report["here"], None) is not None
                if report["outcome"] in ("arrived", "stored"):
                    moved += 1
                else:
                    frozen[report["here"]] = report
                    if was_frozen:
                        continue
                await item(**report, left=self.evictor.running())
        finally:
            self.evictor.listeners.remove(news.put_nowait)
        if frozen:
            me = self._me().name
            raise CannotMove(
                f"{moved} guests have left; {len(frozen)} could not and are frozen on {me}; none of their work is lost",
                reasons=[f"{i['pid']} ({i['comm']}) of {i['home']}: {'; '.join(i['reasons'])}" for i in frozen.values()],
                hint=f"they leave as soon as a node takes them, or resume there after {reopen}",
            )
        return {"moved": moved}

    def _only_small_guests_remain(self) -> bool:
        """Return whether guests are still here, and use little memory. The size of one that is still arriving is unknown."""
        return not self._coming() and 0 < self.evictor.memory() <= self._me().mem_total * _LITTLE_MEMORY
