"""Starts agents, keepers and other helpers as separate processes. Each has its own session and log file, and outlives omdiscd."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

from mig import paths, progress, standby, timeouts, wire
from mig.errors import BadInput, MoveFailed
from mig.kernel import portable, procfs
from mig.kernel.fullio import write_all
from mig.messages.migration import KeepersRequest
from mig.messages.standby import Wake
from mig.migration.starter import OPTION as STARTER_OPTION
from mig.model import NodeInfo
from omdiscd.guests.forkserver import ForkServer
from omdiscd.guests.idle import IdleHelpers
from omdiscd.guests.registry import Guests, Link

log = logging.getLogger(__name__)

Tell = Callable[[], Awaitable[None]]
_TAIL = 2000
"""Bytes of a log that are quoted when a helper fails to start."""


async def nothing() -> None:
    """Do nothing; the default for a ``tell`` callback."""


class Spawner:
    """The launcher that starts helpers and reaps them. ``standby_s`` returns for how long an agent or keeper may outlive its guest."""

    def __init__(
        self, me: Callable[[], NodeInfo], guests: Guests, *, faults: bool = False, standby_s: Callable[[], float] = lambda: 0.0
    ) -> None:
        self._me, self._guests = me, guests
        self._faults = {"MIG_FAULTS": "1"} if faults else {}
        self.fork_server = ForkServer(self._status)
        self.idle = IdleHelpers(standby_s, self._on_idle)
        self.pids: set[int] = set()
        """PIDs of the running helpers that this daemon started."""
        self._names: dict[int, str] = {}
        self._agents: dict[int, int] = {}  # by the pid that they serve
        self.awaited: dict[int, Callable[[int], None]] = {}
        """Callbacks that get a helper's exit status, by its PID."""

    async def ready(self, tell: Tell = nothing) -> None:
        """Wait until the fork server is ready, which takes a moment after omdiscd starts. If there is a wait, call ``tell`` first.

        If the server never becomes ready, each helper is executed instead, which is slower.
        """
        if not self.fork_server.ready:
            await tell()
            await self.fork_server.wait()

    async def agent(self, pid: int, tell: Tell = nothing, key: str = "", starter: socket.socket | None = None) -> Link:
        """Return the connection to the agent of process ``pid``, starting one if needed. Raises :class:`MoveFailed` if it does not
        start, and :class:`BadInput` if the process has exited.

        ``tell`` is as in :meth:`ready`. ``key``: see :func:`mig.standby.agent_key`. ``starter``: see :mod:`mig.migration.starter`.
        """
        if link := self._guests.agent(pid):
            return link
        await self.ready(tell)
        if len(self.idle.of_link(key)) > 1:  # consecutive jobs alternate between two agents, so that none of them waits
            await self.idle.wait_for(lambda: self._without_guest(key))
        logfile = paths.LOGS / f"agent-{pid}.log"
        options = {"--pid": str(pid)} | ({standby.KEY: key} if key else {})
        fds = {} if starter is None else {STARTER_OPTION: starter.fileno()}
        child = self._agents[pid] = self._wake_or_start("mig.agent.main", options, fds, logfile, key, may_stay=bool(key))
        with contextlib.suppress(TimeoutError):
            if link := await progress.of(self._wait_for_agent(pid, child), lambda: progress.used(child), timeouts.HELPER()):
                return link
        if procfs.state(pid) in (None, "Z"):
            raise BadInput(f"process {pid} has exited")
        raise MoveFailed(
            f"the home agent of process {pid} did not start; the process was not touched",
            reasons=_tail(logfile),
            hint=f"its log is {logfile}",
        )

    def _without_guest(self, key: str) -> set[int]:
        """Return the agents with ``key`` that are idle, or cleaning up after a guest that has exited."""
        agents = self.idle.of_link(key)
        served = [*self._agents.items(), *((a.state.pid, a.state.helper) for a in self._guests.agents() if a.state)]
        return agents - {agent for pid, agent in served if agent in agents and procfs.state(pid) not in (None, "Z")}

    async def _wait_for_agent(self, pid: int, child: int) -> Link | None:
        """Wait until ``child``, the new agent of process ``pid``, reports its state, and return its connection. Return None if it exits
        first.
        """
        while child in self.pids:
            if (link := self._guests.agent(pid)) is not None:
                await link.known.wait()
                if link.state is not None:
                    return link
            await self._guests.look_for_agent(pid)
        return None

    def starting(self, pid: int) -> bool:
        """Return whether an agent that this daemon started for ``pid`` is still running."""
        return self._agents.get(pid) in self.pids

    async def wait_for_keeper(self, mount: str) -> None:
        """Wait until the keeper that has ``mount`` has cleaned up after its last guest. A new one would start with empty caches."""
        await self.idle.wait_for(lambda: self.idle.of_link(mount))

    def keeper(self, conn: socket.socket, request: KeepersRequest) -> int:
        """Hand a source's connection and its request to a new keeper; returns its pid.  Our copy of ``conn`` may be closed then."""
        fd = portable.memfd_create("mig-request")
        try:
            write_all(fd, wire.dumps(request.to_map()))
            os.lseek(fd, 0, os.SEEK_SET)
            logfile = paths.LOGS / f"keeper-{request.home.id}-{request.facts.pid}.log"
            fds, key = {"--conn": conn.fileno(), "--request": fd}, standby.keeper_key(request, request.mount or "")
            return self._wake_or_start("mig.cell.keeper", {}, fds, logfile, key, may_stay=request.mount is not None)
        finally:
            os.close(fd)

    def _wake_or_start(self, module: str, options: dict[str, str], fds: dict[str, int], logfile: Path, key: str, *, may_stay: bool) -> int:
        """Give a guest to an idle helper with ``key``, or else to a new one, which ``may_stay`` for the next. Return the helper's PID."""
        if key:
            with open(logfile, "ab") as out:
                if pid := self.idle.wake(key, Wake(options=options, fds=list(fds), env=self._environment()), [out.fileno(), *fds.values()]):
                    return pid
        with contextlib.ExitStack() as stack:
            ours = None
            if may_stay and self.idle.seconds():
                ours, theirs = map(stack.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET))
                fds = fds | {standby.OPTION: theirs.fileno()}
            pid = self.start(module, [str(word) for pair in (*options.items(), *fds.items()) for word in pair], logfile, (*fds.values(),))
            if ours is not None:
                self.idle.add(pid, socket.socket(fileno=ours.detach()), key)
            return pid

    def _on_idle(self, helper: int) -> None:
        self._agents = {pid: agent for pid, agent in self._agents.items() if agent != helper}

    def is_busy(self, helper: int) -> bool:
        """Return whether a helper that this daemon started is still running, and does not stand by."""
        return helper in self.pids and helper not in self.idle

    def _environment(self) -> dict[str, str]:
        env = {**os.environ, "MIG_NODE": json.dumps(self._me().to_map()), **self._faults}
        env.pop("NOTIFY_SOCKET", None)  # it is omdiscd that is ready, not its helpers
        return env

    def start(self, module: str, args: list[str], logfile: Path, fds: tuple[int, ...] = ()) -> int:
        """Start the Python module ``module`` as a helper, and return its PID. The caller may then close ``fds``."""
        env = self._environment()
        with open(logfile, "ab") as out:
            if (forked := self.fork_server.fork(module, args, fds, env, out.fileno())) is not None:
                pid, pidfd = forked
                child = None
            else:
                command = [sys.executable, "-m", module, *args]
                child = subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, stdout=out, stderr=out, env=env, cwd="/", pass_fds=fds, start_new_session=True
                )
                pid, pidfd = child.pid, portable.pidfd_open(child.pid)
        self.pids.add(pid)
        self._names[pid] = " ".join([module, *args[:2]])
        asyncio.get_running_loop().add_reader(pidfd, self._ended, pidfd, pid, child)
        return pid

    def _ended(self, pidfd: int, pid: int, child: subprocess.Popen[bytes] | None) -> None:
        asyncio.get_running_loop().remove_reader(pidfd)
        os.close(pidfd)
        self.pids.discard(pid)
        self.idle.dismiss(pid)
        if child is not None:
            self._status(pid, child.wait())

    def _status(self, pid: int, status: int) -> None:
        log.info("helper %d (%s) ended with status %d", pid, self._names.pop(pid, "?"), status)
        if (tell := self.awaited.pop(pid, None)) is not None:
            tell(status)


def _tail(logfile: Path) -> list[str]:
    with contextlib.suppress(OSError):
        return logfile.read_bytes()[-_TAIL:].decode(errors="replace").strip().splitlines()[-3:]
    return []
