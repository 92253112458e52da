"""The base of all keepers: the status row, the journal, and messaging with the move's source, the home agent and omdiscd.

:mod:`mig.cell.keeper` adds a cell. :mod:`mig.cell.stored` keeps images on disk instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
import socket
import time
from collections.abc import Awaitable, Iterable
from pathlib import Path

from mig import losses, paths, wire
from mig.cell.agent_link import AgentLink
from mig.control_socket import ControlSocket, Reply
from mig.errors import BadInput, MigError
from mig.faults import Fault, reach
from mig.kernel import pidfd, procfs, reserve
from mig.messages import departure, watch
from mig.messages.message import Message
from mig.messages.migration import Abort, Aborted, Failed, Go, KeepersRequest, Known, Running
from mig.migration.journal import ABORTED, PREPARED, Journal
from mig.model import GuestState, NodeInfo
from mig.os_errors import explain_exception, failure
from mig.tasks import Tasks, beat, lasting
from mig.trust import links

log = logging.getLogger(__name__)


_FOLLOW_S = 2.0
"""Seconds between checks for an address change of home or of this node."""


class MoveAborted(Exception):
    """The move was aborted before GO. The exception's message is the reason."""


def require[T](part: T | None, what: str) -> T:
    """Return ``part`` of a keeper, or raise :class:`MigError` if the move has not yet reached the step that creates it."""
    if part is None:
        raise MigError(f"the keeper has no {what} yet")
    return part


class KeeperBase:
    """The keeper of one guest on one node. ``conn`` leads to the move's source, ``request`` is its prepare message, ``node`` is this
    node.
    """

    def __init__(self, conn: socket.socket, request: KeepersRequest, node: NodeInfo) -> None:
        self.conn, self.request, self.node = conn, request, node
        self.mid, self.epoch, self.home, self.facts = request.mid, request.epoch, request.home, request.facts
        self.journal = Journal(self.mid, "destination")
        self._cpu_before = procfs.cpu_s(os.getpid())  # for earlier guests
        self._work: Path | None = None
        self._agent: AgentLink | None = None
        self.over = asyncio.Event()
        self._abort_requested = False
        self.late_signals: list[tuple[int, int]] = []
        """The stops and continues that have come with GO (:mod:`mig.cell.late_stops`)."""
        self.committed = False
        """Whether the guest has moved on."""
        self._tasks = Tasks(self._report_error)
        known = request.deputy or self.facts.pid
        self.row = GuestState(
            role="keeper", pid=known, home=self.home.name, where=node.name, state="moving", uid=self.facts.uid,
            comm=self.facts.comm, start=self.facts.start, since=time.time(), helper=os.getpid(), rss=self.facts.rss, cpu_s=self.facts.cpu_s,
            nmigs=request.nmigs,
        )  # fmt: skip
        self.watchers = ControlSocket(self.socket_path(known), lambda: self.row, self._order)

    def socket_path(self, pid: int) -> Path:
        """Return the name of the control socket for a guest with this PID at home."""
        return paths.KEEPERS / f"{self.home.id}-{pid}-{self.epoch}.sock"

    @property
    def work(self) -> Path:
        """The keeper's working directory, which contains the images."""
        return require(self._work, "directory")

    @property
    def agent(self) -> AgentLink:
        """The connection to the guest's home agent."""
        return require(self._agent, "connection to the home agent")

    async def serve(self) -> None:
        """Receive the guest until GO or an abort, then supervise it until it exits or moves on."""
        self.conn.setblocking(False)
        self._tasks.spawn(lasting(self._follow_addresses))
        reserve.hold_back()
        try:
            await self._receive_guest()
        except Exception as e:  # whatever it is: what was not accepted must never run
            reserve.release()
            await self._abort(e)
            return
        await self._supervise()
        self.close()

    async def _receive_guest(self) -> None:
        """Receive the guest from the source, up to writing RUNNING to the journal and replying to GO. An exception aborts the move."""
        raise NotImplementedError

    async def _supervise(self) -> None:
        """Supervise the accepted guest until it exits or moves on."""
        raise NotImplementedError

    def _kill_copy(self) -> None:
        """Kill the restored copy, if there is one, because the move is aborted."""

    # -- the source ------------------------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        """Write the journal's first record: which process owns the copy, and which node may query the outcome."""
        me = pidfd.identity(os.getpid())
        self.journal.write(PREPARED, keeper=me.pid, start=me.start, boot=me.boot, source=self.request.source)

    async def _send(self, m: Message) -> None:
        """Send a message to the move's source."""
        await wire.asend(self.conn, **m.to_map())

    def _expect[M: Message](self, m: wire.Map, due: type[M]) -> M:
        """Parse the source's message ``m`` as the expected type ``due``. Raises :class:`MoveAborted` for any other message."""
        if m.get("op") != due.op:
            self._abort_requested = m.get("op") == Abort.op
            raise MoveAborted(f"the source said {m.get('op')!r}")
        if isinstance(message := due.from_map(m), Go):
            reserve.release()
            self.late_signals = message.signals or []
        return message

    async def _answer_go(self, host_pid: int = 0, helpers: Iterable[int] = ()) -> None:
        """Reply to GO with the guest's host PID and the CPU time that the move cost this process and its ``helpers``."""
        try:
            await reach(Fault.AFTER_GO)
            cpu = max(0.0, procfs.cpu_s_of({os.getpid(), *helpers}) - self._cpu_before)
            await self._send(Running(host_pid=host_pid, cpu_ms=round(cpu * 1e3)))
        except Exception as e:  # whatever it is, we have accepted: the source asks our omdiscd for the answer that it did not get
            log.warning("the answer to GO is lost: %s", e)
            self.conn.close()

    async def _await_source_ack(self) -> None:
        """Delete the journal once the source confirms that it knows the outcome of the move."""
        with contextlib.suppress(OSError, EOFError):
            if (await wire.arecv(self.conn)).get("op") == Known.op:
                self.journal.forget()

    async def _abort(self, why: BaseException) -> None:
        """Kill the copy, then write the tombstone. This order ensures that ``aborted`` is only reported for a copy that no longer
        exists.
        """
        log.info("aborted: %s", why, exc_info=None if isinstance(why, (MoveAborted, MigError, EOFError)) else why)
        self._kill_copy()
        if self._abort_requested:
            self.journal.forget()  # its source knows, and has not committed: nobody will ask
        else:
            self.journal.conclude(ABORTED)
        with contextlib.suppress(OSError):
            if not isinstance(why, (MoveAborted, EOFError, ConnectionError)):
                await self._send(Failed(error=explain_exception(why).to_wire()))
            await self._send(Aborted())
        self.close()

    async def _follow_addresses(self) -> None:
        """Periodically pick up address changes of home and of this node, so that connections to the agent are re-established."""
        while True:
            await beat(_FOLLOW_S)
            links.follow()
            self.node.addr = links.addresses().of(self.node.id) or self.node.addr

    # -- the home agent and omdiscd --------------------------------------------------------------------------------------------

    async def tell_agent(self, m: Message) -> None:
        """Send one message to the home agent. A lost agent is detected by the reading task, not here."""
        await self.agent.tell(m)

    async def ask_agent[M: Message](self, question: Message, answer: type[M]) -> M:
        """Send a request to the home agent and wait for its reply."""
        return await self.agent.ask(question, answer)

    def _report_error(self, e: BaseException) -> None:
        """Publish an unhandled error as an event of this node, and warn the user."""
        losses.warn_unhandled(e)
        error = failure(f"the keeper of {self.facts.comm} ({self.row.pid}) on {self.node.name} failed", e)
        about = {"t": time.time(), "kind": "error", "pid": self.row.pid, "comm": self.row.comm, "home": self.home.name}
        self._tasks.spawn(self.watchers.event(**about, outcome="failed", error=error.message, reason="; ".join(error.reasons)))

    async def _order(self, m: wire.Map, reply: Reply) -> None:
        """Handle a request from this node's omdiscd. The base class refuses all of them, because the home agent coordinates moves."""
        await reply(watch.Failed(error=BadInput("orders go to the home agent").to_wire()))

    # -- as the source of the next move ----------------------------------------------------------------------------------------

    def _progress(self, step: str) -> None:
        self._tasks.spawn(self.tell_agent(departure.Progress(step=step)))

    def _doubt(self, error: str) -> None:
        self.row.state = "in-doubt"
        self._tasks.spawn(self.tell_agent(departure.Doubt(error=error)))

    async def _answered(self, order: departure.Move | departure.Save, work: Awaitable[None]) -> None:
        """Run ``work`` for a move or checkpoint request, and make sure that home gets a reply even if it raises."""
        try:
            await work
        except Exception as e:
            log.exception("the order '%s' failed", order.op)
            error = failure(f"{self.node.name} could not {order.op} {self.row.comm} ({self.row.pid})", e, "it is still there")
            if isinstance(order, departure.Save):
                await self.tell_agent(departure.Saved(number=order.number, error=error.to_wire()))
            elif self.committed:
                self.over.set()  # the original must never run again; the new keeper reports to home
            else:
                self.row.state = "running" if self.row.state == "moving" else self.row.state
                await self._not_moved(error)

    async def _not_moved(self, error: MigError, *, is_transient: bool = False) -> None:
        await self.tell_agent(departure.Moved(ok=False, error=error.to_wire(), is_transient=is_transient or None))

    def close(self) -> None:
        """Release everything except the journal."""
        self._tasks.cancel()
        self.watchers.close()
        if self._agent is not None:
            self._agent.close()
        self.conn.close()
        if self._work is not None:
            shutil.rmtree(self._work, ignore_errors=True)
