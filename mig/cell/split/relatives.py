"""Lets a part signal its *relatives*, the other processes of its job. Home's side is :mod:`mig.agent.split.relatives`.

In the part's cell a placeholder process has the PID and the process group of each relative, and the guest's real user ID, so that kill(2)
succeeds. It reports the signals that it can catch; SIGKILL and SIGSTOP show in its state. The processes that stand for the part's parent,
group leader and session leader are placeholders too. The others are forked by the *spawner*, which also detects signals to the part's
process group, for the relatives that have no placeholder. All of them run ``mig/cell/namespaces/program.c``.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping

from mig import wire
from mig.cell.namespaces.cell import Cell
from mig.cell.namespaces.spec import Placeholders
from mig.channels.link import Barrier
from mig.deputy.starvation import Starvation
from mig.kernel import procfs
from mig.messages import split
from mig.messages.cell import Placeholder, Signalled, Spawn
from mig.messages.children import Origin
from mig.messages.message import Message, read
from mig.model import ProcessFacts

_POLL_S = 0.25
_IDLE_S = 0.002


class CellRelatives:
    """The placeholders of one cell. ``groups`` has each relative's process group by its PID, and is empty unless the guest is a part.

    Signals pass ``barrier``, so that they do not overtake the part's output.
    """

    def __init__(
        self, facts: ProcessFacts, groups: Mapping[int, int], tell: Callable[[Message], Awaitable[None]], barrier: Barrier = lambda: None
    ) -> None:
        self._facts, self._tell, self._barrier = facts, tell, barrier
        self._wanted = {pid: group for pid, group in groups.items() if pid not in facts.tids}
        self._link: socket.socket | None = None
        self._cell: Cell | None = None
        self._requested: dict[int, int] = {}
        """The process group that the spawner was given for each placeholder."""
        self._alive: set[int] = set()
        self._stopped: set[int] = set()
        self._killed: set[int] = set()
        self._host_pids: dict[int, int] = {}
        self._ancestors: set[int] = set()
        self._spawner = 0
        self._due, self._checking = asyncio.Event(), asyncio.Lock()

    @contextlib.contextmanager
    def for_cell(self) -> Iterator[Placeholders | None]:
        """Yield the value of ``CellSpec.placeholders``. The cell must be forked within the block."""
        if not self._wanted:
            yield None
            return
        self._link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._link.setblocking(False)
        with theirs:
            yield Placeholders(frozenset(self._wanted), theirs.fileno())

    def prepare(self, cell: Cell) -> None:
        """Request the placeholders before the restore, except those whose process group the restore creates."""
        if self._link is not None:
            self._cell = cell
            self._ancestors = set(self._find())
            self._alive = self._ancestors & self._wanted.keys()
            self._request({pid: group for pid, group in self._wanted.items() if group not in self._facts.tree})

    def update(self, m: split.Relatives) -> None:
        """Take home's current list."""
        self._wanted = m.groups
        self._killed &= m.groups.keys()
        for pid in self._stopped.intersection(m.continued):
            self._stopped.remove(pid)
            self._kill(pid, signal.SIGCONT)
        self._due.set()

    async def run(self) -> None:
        """Keep the placeholders up to date and report their signals, until cancelled."""
        if self._link is None:
            return await asyncio.Future[None]()
        asyncio.get_running_loop().add_reader(self._link, self._due.set)
        while True:
            self._due.clear()
            await self._check()
            for pid in self._requested.keys() & self._alive:
                if self._wanted.get(pid) != self._requested[pid]:
                    self._alive.remove(pid)
                    self._kill(pid, signal.SIGKILL)
            self._requested = {pid: group for pid, group in self._requested.items() if pid in self._alive}
            self._request(self._wanted)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S + len(self._alive) / 100):
                    await self._due.wait()

    async def flush(self) -> None:
        """Report all signals that the guest has sent so far. It must have exited or be frozen."""
        if self._cell is not None:
            for placeholder in map(Starvation, self._cell.own_cgroup.procs()):
                while placeholder.lasts():
                    await asyncio.sleep(_IDLE_S)
            await self._check()

    def _request(self, groups: Mapping[int, int]) -> None:
        """Ask the spawner for the missing placeholders, group leaders first. It ignores a request for a PID that is in use."""
        assert self._link is not None
        for pid in sorted(groups.keys() - self._alive - self._ancestors - self._killed, key=lambda p: groups[p] != p):
            with contextlib.suppress(BlockingIOError, ConnectionError):  # the next pass repeats it
                self._link.send(wire.dumps(Spawn(pid=pid, group=groups[pid]).to_map()))  # atomic: a packet

    async def _check(self) -> None:
        async with self._checking:
            signals = [*self._read_reports(), *((pid, sig, None) for pid, sig in self._read_states())]
            if signals and (delivered := self._barrier()) is not None:
                await asyncio.wait([delivered])
            for pid, sig, origin in signals:
                if pid != self._spawner:
                    await self._tell(split.RelativeSignal(pid=pid, sig=sig, origin=origin))
                elif self._facts.pgid not in self._facts.tree:
                    skip = sorted(self._alive | self._killed)
                    await self._tell(split.RelativeSignal(group=self._facts.pgid, skip=skip, sig=sig, origin=origin))

    def _read_reports(self) -> Iterator[tuple[int, int, Origin]]:
        """Yield the PID, the signal and the origin of each report that is waiting."""
        assert self._link is not None
        with contextlib.suppress(BlockingIOError, ConnectionError):
            while packet := self._link.recv(4096):
                match read(wire.unpack(packet), Placeholder, Signalled):
                    case Placeholder(pid=pid, is_spawner=True):
                        self._spawner = pid
                        self._alive.add(pid)
                    case Placeholder(pid=pid, group=group):
                        self._requested[pid] = group
                        self._alive.add(pid)
                    case Signalled(pid=pid, sig=sig, sender=sender, uid=uid, value=value):
                        if sig == signal.SIGCONT:
                            self._stopped.discard(pid)
                        yield pid, sig, Origin(pid=sender, uid=uid, value=value)
            asyncio.get_running_loop().remove_reader(self._link)

    def _read_states(self) -> Iterator[tuple[int, int]]:
        """Yield the PID and the signal for each placeholder that was killed or stopped."""
        assert self._cell is not None
        found = self._find()
        if self._cell.is_dying():
            return
        for pid in sorted(self._alive):
            if pid not in found:
                self._alive.remove(pid)
                self._killed.add(pid)
                yield pid, signal.SIGKILL
            elif pid not in self._stopped and procfs.state(found[pid]) == "T":
                if pid == self._spawner:
                    self._kill(pid, signal.SIGCONT)
                else:
                    self._stopped.add(pid)
                    yield pid, signal.SIGSTOP

    def _find(self) -> dict[int, int]:
        """Return the host PID of each of the cell's own processes, by its PID in the cell."""
        assert self._cell is not None
        known, self._host_pids = {here: pid for pid, here in self._host_pids.items()}, {}
        for here in self._cell.own_cgroup.procs():
            with contextlib.suppress(ProcessLookupError):
                self._host_pids[known.get(here) or procfs.inner(here)] = here
        return self._host_pids

    def _kill(self, pid: int, sig: int) -> None:
        with contextlib.suppress(ProcessLookupError, KeyError):
            os.kill(self._find()[pid], sig)

    def close(self) -> None:
        """Close the link to the placeholders; idempotent."""
        if self._link is not None:
            with contextlib.suppress(RuntimeError):  # the event loop has not started
                asyncio.get_running_loop().remove_reader(self._link)
            self._link.close()
        self._link = self._cell = None
