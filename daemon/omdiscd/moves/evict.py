"""Evicts the guests of a node that leaves the pool: to the cheapest node, else home, else to home's disk. The rest stay here, frozen.

No guest is killed unless the machine is shutting down; its home is then told why, while the network is still up.

Eviction is level-triggered. While anyone wants the node empty, every guest is sent away, including late arrivals; afterwards frozen
guests resume. So a restart of omdiscd, a lost message or a failed attempt needs no special handling.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection
from typing import Any

from mig import paths, timeouts
from mig.cpu.features import Abilities
from mig.economy.policy import order_for_start
from mig.economy.price import NodeView
from mig.errors import BadInput, CannotMove, MigError, OutcomeUnknown
from mig.kernel import procfs
from mig.memory.modes import LEAVING
from mig.messages.keeper_orders import End, Shelve, Unshelve
from mig.messages.node_control import Gone
from mig.model import GuestState, NodeInfo
from mig.tasks import Tasks
from omdiscd.events import Events
from omdiscd.guests.registry import Guests, Link
from omdiscd.moves.mover import Mover
from omdiscd.moves.reservations import reservation
from omdiscd.moves.targets import Targets

log = logging.getLogger(__name__)

POLL_S = 0.5
"""Seconds between polls while guests are here and nothing wakes the evictor."""
AT_ONCE = 3
"""Guests evicted concurrently. A move waits more for helpers to start at both ends than for the network."""
AT_ONCE_FAST = 8
RETRY_S = 3.0
"""The least seconds between the end of a failed eviction and its retry. After a longer attempt the pause is as long as that."""
ASKED = 3
"""Maximum number of nodes that are asked to take a guest before it is sent home."""
_UNKNOWN = 3
"""Attempts after which a guest whose process or home cannot be identified counts as one that cannot leave."""
_SETTLE = 3.0
"""Seconds to wait, after a failed move, for the keeper to report that its guest runs again."""
RETRIED = 15.0
"""Seconds for which a shutdown waits for a guest whose moves fail: the obstacle may be a short-lived child or connection."""
_QUICKEST_IN_FULL = 128 << 20
"""Bytes up to which a guest makes way for a queue's job in mode ``full``, which takes the least CPU time but needs room for a copy."""
ADMINISTRATOR, SHUTDOWN, QUEUE = "administrator", "shutdown", "queue"
_IN_TRANSITION = ("moving", "in-doubt", "settling", "holding")

Listener = Callable[[Gone], None]


def memory_mode(requesters: Collection[str], rss: int) -> str:
    """Return how the ``rss`` bytes of an evicted guest are transferred. Pre-copy would keep a queue's job waiting for several rounds."""
    if ADMINISTRATOR in requesters or SHUTDOWN in requesters:
        return LEAVING
    if QUEUE in requesters:
        return "full" if rss <= _QUICKEST_IN_FULL else "post-copy"
    return "auto"


class Evictor:
    """The task that sends all guests away while :attr:`wanted` is not empty."""

    def __init__(self, mover: Mover, guests: Guests, targets: Targets, events: Events) -> None:
        self.mover, self.guests, self.targets, self.events = mover, guests, targets, events
        self.wanted: dict[str, str] = {}
        """The reason for each active eviction request, by requester."""
        self.fast = False
        self.stuck: dict[int, list[str]] = {}
        """The reasons why guests could not be evicted, by local PID."""
        self.listeners: list[Listener] = []
        self._busy: set[int] = set()
        self._retry_at: dict[int, float] = {}
        self._unknown: Counter[int] = Counter()
        self._failing_since: dict[int, float] = {}
        self._wake = asyncio.Event()
        self._tasks = Tasks()
        self._flag = paths.RUN / "expelled"
        if self._flag.exists():
            self.wanted[ADMINISTRATOR] = "its administrator expels all guests"

    # -- who wants what -----------------------------------------------------------------------------------------------------------

    def start(self, who: str, why: str, *, fast: bool = False) -> None:
        """Request on behalf of ``who`` that this node be emptied. With ``fast``, guests go straight home, more of them at once."""
        if who == ADMINISTRATOR:
            self._flag.touch()
        self.wanted[who] = why
        self.fast = self.fast or fast
        self._retry_at.clear()
        self._wake.set()

    def stop(self, who: str) -> None:
        """Withdraw the eviction request of ``who``."""
        if who == ADMINISTRATOR:
            self._flag.unlink(missing_ok=True)
        if self.wanted.pop(who, None) is not None and not self.wanted:
            self.fast = False
        self._wake.set()

    def here(self) -> list[Link]:
        """Return the keepers of the guests that run here and whose home is another node."""
        me = self.targets.me().name
        return [k for k in self.guests.keepers() if k.state and k.state.host_pid and k.state.home != me]

    def stands(self, s: GuestState) -> bool:
        """Return whether a guest is frozen because no node could take it, including while its eviction is retried."""
        return s.state == "frozen" or (s.state == "moving" and s.host_pid in self.stuck and bool(self.wanted))

    def running(self) -> int:
        """Count the other nodes' guests on this node that are not frozen."""
        return sum(1 for k in self.here() if k.state and k.state.state != "frozen")

    def memory(self) -> int:
        """Return the bytes of memory that other nodes' guests use on this node."""
        return sum(k.state.rss for k in self.here() if k.state)

    @property
    def busy(self) -> set[int]:
        """The local PIDs of the guests that are being evicted. A guest's keeper may exit before the result of its move arrives."""
        return set(self._busy)

    def look_soon(self) -> None:
        """Wake the evictor because a guest's state has changed."""
        self._wake.set()

    # -- the work -----------------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Evict or resume guests as requested, until cancelled."""
        try:
            while True:
                self._poll()
                has_work = any(self.wanted or (k.state and k.state.state != "running") for k in self.here())
                with contextlib.suppress(TimeoutError):  # an arrival or an eviction request sets the event
                    await asyncio.wait_for(self._wake.wait(), POLL_S if has_work else None)
                self._wake.clear()
        finally:
            self._tasks.cancel()

    def _poll(self) -> None:
        now, is_urgent = time.monotonic(), self.fast or QUEUE in self.wanted
        links = {k.state.host_pid: k for k in self.here() if k.state}
        self.stuck = {p: r for p, r in self.stuck.items() if p in links}
        self._retry_at = {p: t for p, t in self._retry_at.items() if p in links}
        self._unknown = Counter({p: n for p, n in self._unknown.items() if p in links})
        for pid, k in sorted(links.items(), key=lambda link: self._retry_at.get(link[0], 0.0)):
            assert k.state is not None
            if pid in self._busy or k.state.state in _IN_TRANSITION:
                continue
            if not self.wanted:
                if k.state.state == "frozen":
                    self._begin(pid, self._resume(k))
            elif len(self._busy) < (AT_ONCE_FAST if is_urgent else AT_ONCE) and now >= self._retry_at.get(pid, 0.0):
                self._begin(pid, self._attempt(k, k.state))

    def _begin(self, pid: int, work: Any) -> None:
        async def do() -> None:
            try:
                await work
            finally:
                self._busy.discard(pid)
                self._wake.set()

        self._busy.add(pid)
        self._tasks.spawn(do())

    async def _attempt(self, k: Link, state: GuestState) -> None:
        began = time.monotonic()
        try:
            await self._evict(k, state)
        finally:
            now = time.monotonic()
            self._retry_at[state.host_pid] = began + RETRY_S if SHUTDOWN in self.wanted else now + max(RETRY_S, now - began)

    async def _evict(self, k: Link, state: GuestState) -> None:
        me = self.targets.me().name
        why = f"{me} is to be empty: {'; '.join(self.wanted.values())}"
        failures: list[str] = []
        async for to, store in self._destinations(state, failures):
            try:
                subject = self.mover.subject(state.host_pid)
                # a lock or a list of nodes keeps it from going just anywhere, never from going home
                memory = LEAVING if store else memory_mode(self.wanted.keys(), state.rss)
                reason = f"{why}; {'; '.join(failures)}: it is stored" if store else why
                await self.mover.move(subject, to, reason=reason, auto=to.name != state.home, memory=memory, store=store)
            except BadInput as e:
                log.info("process %d of %s: %s", state.pid, state.home, e)
                self._unknown[state.host_pid] += 1
                if self._unknown[state.host_pid] < _UNKNOWN:
                    return  # it has ended or gone by itself, or its home has not yet heard that it is here
                failures.append("; ".join([e.message, *e.reasons]))
                break
            except OutcomeUnknown as e:
                log.warning("process %d of %s: %s", state.pid, state.home, e)
                return
            except (MigError, OSError) as e:
                text = "; ".join(getattr(e, "reasons", [])) or str(e)
                if text not in failures:
                    failures.append(text)
                if isinstance(e, CannotMove) and to.name == state.home and to.state != "alive":
                    break  # home cannot be reached; one that has only just used what home's CPU lacks can still be stored there
            else:
                self._notify(state, "stored" if store else "arrived", to=to.name)
                return
            if procfs.has_exited(state.host_pid) or k.closed or not self.wanted:
                return
        self.stuck[state.host_pid] = failures
        if not await _settled(k):
            return  # somebody else moves it, or it has ended
        assert k.state is not None
        if SHUTDOWN in self.wanted:  # do not freeze it: only a running guest can drop the obstacle
            if time.monotonic() - self._failing_since.setdefault(state.host_pid, time.monotonic()) >= RETRIED * timeouts.factor():
                await self.end(k, failures)
            return
        if k.state.state != "frozen":
            await self._set_frozen(k, True)
            log.warning("process %d (%s) of %s could not leave and is frozen: %s", state.pid, state.comm, state.home, failures)
            self.events.add(
                "frozen", pid=state.pid, comm=state.comm, home=state.home, outcome="frozen",
                reason="nobody can take it: " + "; ".join(failures), **{"from": me},
            )  # fmt: skip
        self._notify(state, "frozen", reasons=failures)

    async def end(self, k: Link, reasons: list[str]) -> None:
        """End a guest that cannot leave before the shutdown.  Its home reports the loss, or restarts it from its checkpoint."""
        assert k.state is not None
        why = f"{self.targets.me().name} was shut down, and it could not leave: {'; '.join(reasons)}"
        log.error("process %d (%s) of %s is ended: %s", k.state.pid, k.state.comm, k.state.home, why)
        try:
            await k.send(End(why=why))
        except OSError as e:
            log.warning("the keeper %s does not accept the order: %s", k.path.stem, e)

    async def _destinations(self, state: GuestState, failures: list[str]) -> AsyncIterator[tuple[NodeInfo, bool]]:
        """Yield a guest's possible destinations, best first, each with whether to store the guest on disk there.

        The order is: other nodes by price, home if it has the memory, home's disk, and home regardless of memory. Each node is queried
        only when its turn comes.
        """
        home, uses = self.targets.named(state.home), Abilities.from_text(state.uses)
        if not self.fast:
            who = reservation(home.id if home else 0, state.pid)
            nodes = {n.id: n for n in self.targets.fit(uses)}
            c = self.mover.candidate(state.host_pid, state.comm)
            for v in order_for_start([NodeView.of(n) for n in nodes.values()], c.k, c.rss)[:ASKED]:
                to: NodeInfo = nodes[v.id]
                if home is not None and to.id == home.id:
                    break  # nobody is better than home
                live = await self.targets.ask(to, who)
                if live is None or not live.fits(c.rss):
                    continue
                refused, _ = await self.targets.reserve(to, who, c.k, c.rss)
                if not refused:
                    yield to, False
        if home is None:
            failures.append(f"its home {state.home} cannot be reached")
            return
        if unfit := self.targets.unfit(home, uses, f"{state.comm} ({state.pid})", state.home, state.where):
            failures += unfit
            yield home, True
            return
        if room := await self.targets.has_room(home, state.rss):
            yield home, False
        else:
            failures.append(f"{home.name} lacks the memory for its {state.rss >> 20} MiB")
        yield home, True
        if not room:
            yield home, False

    async def _resume(self, k: Link) -> None:
        await self._set_frozen(k, False)
        if k.state is not None:
            log.info("process %d (%s) of %s resumes: this node is in the pool again", k.state.pid, k.state.comm, k.state.home)
            self.events.add(
                "frozen", pid=k.state.pid, comm=k.state.comm, home=k.state.home, to=self.targets.me().name, outcome="goes on",
                reason="the node is in the pool again",
            )  # fmt: skip

    @staticmethod
    async def _set_frozen(k: Link, on: bool) -> None:
        with contextlib.suppress(OSError):
            i, answers = await k.order(Shelve() if on else Unshelve())
            try:
                await asyncio.wait_for(answers.get(), timeouts.SHELVED())
            except TimeoutError:
                log.warning("the keeper %s does not answer", k.path.stem)
            finally:
                k.done(i)

    def _notify(self, s: GuestState, outcome: str, *, to: str = "", reasons: list[str] | None = None) -> None:
        gone: Gone = {"pid": s.pid, "comm": s.comm, "home": s.home, "here": s.host_pid, "outcome": outcome}
        if to:
            gone["to"] = to
        if reasons is not None:
            gone["reasons"] = reasons
        for listener in list(self.listeners):
            listener(gone)


async def _settled(k: Link) -> bool:
    """Wait briefly for a guest's keeper to report that no move is in progress, and return whether it did.

    The keeper's state arrives on a different connection than the result of the move.
    """
    end = time.monotonic() + _SETTLE
    while not k.closed and k.state is not None and k.state.state in _IN_TRANSITION and time.monotonic() < end:
        await asyncio.sleep(0.02)
    return not k.closed and k.state is not None and k.state.state not in _IN_TRANSITION
