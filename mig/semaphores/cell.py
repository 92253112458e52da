"""The keeper's end of the semaphores that stay at home: it forwards the guest's accesses, and keeps its pipes consistent with them."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

from mig.channels.mirror import CellMirror
from mig.criu.semaphores import IN_IMAGES
from mig.kernel import libc, semaphore_files
from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import Tracee
from mig.messages.message import Message
from mig.messages.semaphores import LOAD, Exchange, Exchanged, Futex, PipesChanged, Unsupported, Woken
from mig.semaphores.tracer import Tracer

log = logging.getLogger(__name__)

FIRST_POLL, LAST_POLL = 0.001, 0.05
"""The first and the longest interval, in seconds, between checks whether the guest has emptied a mirror; the interval doubles."""


class Pipes(Protocol):
    """The guest's proxied pipes."""

    def mirrors(self) -> Mapping[int, CellMirror]:
        """Return the input pipes by external ID."""

    async def flush_outputs(self) -> None:
        """Wait until the agent has all that the guest has written."""


class TracedGroup(Cgroup):
    """A guest's cgroup that is traced whenever it runs, and not after :meth:`freeze`, because a thread can have only one tracer."""

    tracer: Tracer | None = None

    def freeze(self, timeout: float = 5.0) -> None:
        """Freeze the group and detach from it."""
        super().freeze(timeout)
        if self.tracer is not None:
            self.tracer.detach()
            super().freeze(timeout)  # the detached threads have yet to enter the freezer

    def thaw(self, timeout: float = 5.0) -> None:
        """Attach to the group and thaw it."""
        if self.tracer is not None:
            self.tracer.attach(self.procs())
        super().thaw(timeout)


class CellSemaphores:
    """The semaphores of one cell: the real files at home, and traced placeholders on a host. Idle for a guest without any.

    ``tell`` sends a message to the agent. ``on_lost(why)`` must kill the guest.
    """

    def __init__(self, pipes: Pipes, tell: Callable[[Message], Awaitable[None]], on_lost: Callable[[str], Awaitable[None]]) -> None:
        self._pipes, self._tell, self._on_lost = pipes, tell, on_lost
        self._fds: list[int] = []
        self._group: TracedGroup | None = None
        self._tracer: Tracer | None = None
        self._work, self._exchanging = asyncio.Event(), asyncio.Lock()
        self._reply: asyncio.Future[Exchanged] | None = None
        self._waits: list[Futex] = []
        self._wakes: list[Futex] = []
        self._unsupported = self._failure = ""
        self._is_stale = True  # home has something new for the mirrors
        self._is_paused = self._is_drained = False

    # -- the restore -----------------------------------------------------------------------------------------------------------

    def take_real(self, agent_pid: int, fds: list[int]) -> None:
        """At home, duplicate the agent's descriptors of the semaphores."""
        self._fds += (libc.pidfd_getfd(agent_pid, fd) for fd in fds)

    def make_placeholders(self, count: int, directory: str, group: Cgroup) -> Cgroup:
        """On a host, create ``count`` placeholders in the cell's tmpfs ``directory``. Return the object that replaces ``group``."""
        self._fds += (os.open(directory, os.O_RDWR | os.O_TMPFILE | os.O_CLOEXEC, 0o600) for _ in range(count))
        self._group = TracedGroup(group.path)
        return self._group

    def for_restore(self) -> dict[str, int]:
        """Return the files that the guest is to map, by their names in the images."""
        return {f"{IN_IMAGES}{number}": fd for number, fd in enumerate(self._fds)}

    def keys(self) -> list[str]:
        """Return the keys of these files, in the order of their numbers."""
        return [semaphore_files.key_of(fd) for fd in self._fds]

    @property
    def is_traced(self) -> bool:
        """Whether the guest has placeholders, and so must not run without its tracer."""
        return self._group is not None

    def trace(self) -> None:
        """Have the guest traced from its next thaw on. Call this after CRIU has detached."""
        if self._group is not None:
            numbers = {os.readlink(f"/proc/self/fd/{fd}"): number for number, fd in enumerate(self._fds)}
            self._tracer = self._group.tracer = Tracer(numbers, self, self._on_error)

    def hand_over(self, thread: Tracee) -> None:
        """Pass a thread that the keeper has stopped during the restore to the tracer, or detach from it if there is none."""
        thread.detach() if self._tracer is None else self._tracer.adopt(thread)

    # -- the running guest -----------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve the guest until it is lost or this is cancelled."""
        if (tracer := self._tracer) is None:
            return
        interval = FIRST_POLL
        try:
            while not self._failure:
                self._work.clear()
                if self._unsupported:
                    what, self._unsupported = self._unsupported, ""
                    await self._tell(Unsupported(what=what))
                async with self._exchanging:
                    if is_due := self._is_due(tracer):
                        await self._exchange(tracer)
                interval = FIRST_POLL if is_due else min(2 * interval, LAST_POLL)
                if not (is_due and self._is_due(tracer)):
                    await self._wait(interval if any(m.is_filled for m in self._pipes.mirrors().values()) else None)
        except ConnectionError as e:
            self._failure = f"a pipe that it shares with processes at home is cut off: {e}"
        except Exception as e:  # otherwise it would wait forever
            self._on_error(e)
        await self._on_lost(self._failure)

    async def _wait(self, seconds: float | None) -> None:
        timer = asyncio.get_running_loop().call_later(seconds, self._work.set) if seconds else None
        await self._work.wait()
        if timer is not None:
            timer.cancel()

    def _is_due(self, tracer: Tracer) -> bool:
        if self._is_drained:
            return False
        has_request = (tracer.has_access and not self._is_paused) or bool(self._waits or self._wakes)
        return has_request or self._is_stale or any(m.needs_update for m in self._pipes.mirrors().values())

    async def _exchange(self, tracer: Tracer) -> None:
        access, complete = tracer.begin_access() if tracer.has_access and not self._is_paused else (None, None)
        if access is not None and access.kind != LOAD:
            await self._pipes.flush_outputs()
        mirrors = self._pipes.mirrors()
        consumed = {i: m.take_consumed() for i, m in mirrors.items() if m.is_open}
        request = Exchange(consumed=consumed, access=access, waits=self._waits, wakes=self._wakes)
        self._waits, self._wakes, self._is_stale = [], [], False
        self._reply = asyncio.get_running_loop().create_future()
        await self._tell(request)
        reply = await self._reply
        if reply.error:
            self._failure = reply.error
            self._work.set()
            return
        for i in consumed:
            if not mirrors[i].update(reply.appended.get(i, b""), replace=i in reply.replaced, eof=i in reply.ended):
                self._failure = CellMirror.CONFLICT
                self._work.set()
                return
        tracer.release()
        if complete is not None:
            complete(reply.old)

    def on_message(self, m: Exchanged | Woken | PipesChanged) -> None:
        """Handle a message of the agent."""
        if isinstance(m, PipesChanged):
            self._is_stale = True
            self._work.set()
        elif isinstance(m, Woken):
            if self._tracer is not None:
                self._tracer.wake(m.futex)
        elif self._reply is not None and not self._reply.done():
            self._reply.set_result(m)

    def on_access(self) -> None:
        """See :class:`mig.semaphores.tracer.Listener`."""
        self._work.set()

    def on_wait(self, futex: Futex) -> None:
        """See :class:`mig.semaphores.tracer.Listener`."""
        self._waits.append(futex)
        self._work.set()

    def on_wake(self, futex: Futex) -> None:
        """See :class:`mig.semaphores.tracer.Listener`."""
        self._wakes.append(futex)
        self._work.set()

    def on_unsupported(self, what: str) -> None:
        """See :class:`mig.semaphores.tracer.Listener`."""
        self._unsupported = what
        self._work.set()

    def _on_error(self, e: Exception) -> None:
        log.error("the guest's semaphores cannot be served", exc_info=e)
        self._failure = f"its keeper cannot serve the semaphores that it shares with processes at home: {e}"
        self._work.set()

    # -- leaving ---------------------------------------------------------------------------------------------------------------

    async def pause(self) -> None:
        """Begin no further access, and wait for the one in flight, so that the guest can be dumped."""
        self._is_paused = True
        async with self._exchanging:
            pass

    async def drain(self) -> None:
        """Tell home what the frozen or exited guest has read and whom it has woken, and then stay silent. Raises ``ConnectionError``."""
        if (tracer := self._tracer) is not None:
            self._is_paused = True
            await asyncio.shield(self._drain(tracer))  # a reply must not be left for the next request
            if self._failure:
                raise ConnectionError(self._failure)

    async def _drain(self, tracer: Tracer) -> None:
        self._is_drained = True
        async with self._exchanging:
            if not self._failure:
                await self._exchange(tracer)

    def resume(self) -> None:
        """Serve the guest again after an aborted move."""
        self._is_paused = self._is_drained = False
        self._work.set()

    def close(self) -> None:
        """Kill the threads that are still traced, and close the files. Idempotent."""
        if self._tracer is not None and self._group is not None:
            self._tracer.close()
            self._tracer = self._group.tracer = None
        while self._fds:
            os.close(self._fds.pop())
