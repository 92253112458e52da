"""The guest as its home agent knows it: identity, life cycle, and the row and events that omdiscd watches."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any

from mig import losses, paths
from mig.agent.lifecycle import Event, Instruction, Life
from mig.agent.stall_reason import Cause, StallReasons
from mig.control_socket import ControlSocket, Order
from mig.inspect.facts import gather
from mig.kernel import pidfd, procfs
from mig.migration.tree_lock import TreeLock
from mig.model import GuestState, NodeInfo, ProcessFacts, ProcessId
from mig.os_errors import failure
from mig.tasks import Tasks

log = logging.getLogger(__name__)


class HomeGuest:
    """The state that all parts of one agent share.  Parts read its fields, and change them only through its methods.

    ``execute`` carries out an instruction of the life cycle, ``has_checkpoint`` tells whether one exists, and ``obey`` handles an order
    from omdiscd. ``starter`` is the link to a ``mosrun`` that waits for a start by exec (:mod:`mig.migration.starter`).
    """

    def __init__(
        self, pid: int, node: NodeInfo, execute: Callable[[Instruction], None], has_checkpoint: Callable[[], bool], obey: Order,
        starter: socket.socket | None = None,
    ) -> None:  # fmt: skip
        self.node, self._execute, self._has_checkpoint, self.starter = node, execute, has_checkpoint, starter
        self.who = pidfd.identity(pid)
        """The process at home: the original, later the deputy, and its successor if other processes outlive the root."""
        self.inspection = time.monotonic(), procfs.targets(procfs.tree(pid))
        """When the process was first inspected, and what it had open just before."""
        self.facts = f = gather(pid, at_exec=starter is not None)
        """The facts of the process as it left home."""
        self.has_lost_parent = False
        """Whether the job was resumed from a checkpoint by another process than its parent."""
        self.forgoes_devices = False
        """Whether it stays on its host when it opens a device of home's: its user has sent it there, or it has failed to return."""
        self.tree_lock = TreeLock()
        """Held from the order for a first move until that has failed, or deputies have replaced all originals."""
        self.life = Life()
        self.tasks = Tasks(self.report_error)
        self.row = GuestState(
            role="agent", pid=pid, home=node.name, where=node.name, state=self.life.word, uid=f.uid, comm=f.comm, start=self.who.start,
            since=time.time(), helper=os.getpid(), rss=f.rss, cpu_s=f.cpu_s, uses=f.uses,
        )  # fmt: skip
        self.stalls = StallReasons(lambda why: self.update(stands=why))
        self.watchers = ControlSocket(paths.AGENTS / f"{pid}.sock", lambda: self.row, obey)
        self._life_changed = asyncio.Event()

    @property
    def pid(self) -> int:
        return self.who.pid

    @property
    def name(self) -> str:
        """The guest as messages name it: ``gzip (17)``."""
        return f"{self.row.comm} ({self.pid})"

    @property
    def can_restart(self) -> bool:
        """Whether the guest would be restarted from a checkpoint if its cell were lost now."""
        return self.life.trusts_checkpoints and self._has_checkpoint()

    def post(self, event: Event) -> None:
        """Feed an event to the life cycle, and execute the resulting instructions."""
        before = self.life
        self.life, todo = before.handle(event, has_checkpoint=self._has_checkpoint())
        if self.life.state is not before.state:
            log.info("%s -> %s: %s", before.state.name, self.life.state.name, event)
        self.row.state = self.life.word
        self._life_changed.set()
        self._life_changed = asyncio.Event()
        for instruction in todo:
            with self.reporting_errors():
                self._execute(instruction)

    async def until(self, holds: Callable[[Life], bool]) -> None:
        """Wait until the life cycle is in a state for which ``holds`` is true."""
        while not holds(self.life):
            await self._life_changed.wait()

    def update(self, **fields: Any) -> None:
        """Change fields of the row, except its state, which follows the life cycle."""
        for name, value in fields.items():
            setattr(self.row, name, value)

    def show_hung_mount(self, why: str) -> None:
        """Show and report that the guest's restart waits for a file system; an empty ``why`` ends that."""
        self.stalls.set(Cause.MOUNT, why)
        if why:
            self.emit("recover", "waits", reason=why)

    def set_host(self, host: NodeInfo) -> None:
        """Record that the guest is on this node from now on."""
        self.update(where=host.name, since=time.time())

    def rename(self, who: ProcessId) -> None:
        """Continue under the PID of the deputy's successor."""
        self.who = who
        self.update(pid=who.pid, start=who.start)
        self.watchers.rename(paths.AGENTS / f"{who.pid}.sock")

    def set_facts(self, facts: ProcessFacts) -> None:
        self.facts = facts
        self.update(comm=facts.comm)

    def resume_as(self, facts: ProcessFacts) -> None:
        """Take the facts of a checkpointed job, whose deputy the process at home is to become."""
        self.has_lost_parent = facts.ppid > 1 and (facts.ppid, facts.boot) != (self.facts.ppid, self.facts.boot)
        self.set_facts(facts)

    def new_move_id(self) -> str:
        return f"{self.node.id}-{self.pid}-{time.time_ns()}"

    async def event(self, kind: str, outcome: str, *, reason: str = "", **more: Any) -> None:
        """Send an event about the guest to omdiscd, which shows it in ``mosctl events``."""
        about = {"t": time.time(), "kind": kind, "pid": self.pid, "comm": self.row.comm, "home": self.node.name}
        await self.watchers.event(**(about | {"outcome": outcome, "reason": reason} | more))

    def emit(self, kind: str, outcome: str, *, reason: str = "", **more: Any) -> None:
        """Send an :meth:`event` in the background."""
        self.tasks.spawn(self.event(kind, outcome, reason=reason, **more))

    def publish(self) -> None:
        """Send the row to omdiscd in the background, without waiting for the next periodic update."""
        self.tasks.spawn(self.watchers.changed())

    def report_error(self, e: BaseException) -> None:
        """Turn an unhandled error into an event and a warning."""
        losses.warn_unhandled(e)
        error = failure(f"the home agent of {self.name} failed", e)
        self.emit("error", "failed", error=error.message, reason="; ".join(error.reasons))

    @contextlib.contextmanager
    def reporting_errors(self) -> Iterator[None]:
        """Report an exception in the block instead of raising it, so that the following steps still run."""
        try:
            yield
        except Exception as e:
            log.exception("a step failed")
            self.report_error(e)
