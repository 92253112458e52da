"""The keeper's handle on its pager: starts it, sends it the layout, follows its progress, and replaces it if it dies."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from mig import eventloop, spawn, timeouts, wire
from mig.errors import MigError
from mig.kernel import libc, portable, procfs
from mig.kernel.ready import readable
from mig.messages import pager
from mig.messages.message import Message, read
from mig.messages.migration import MemorySource
from mig.os_errors import shortage
from mig.tasks import Tasks

log = logging.getLogger(__name__)

SOCKET = "lazy-pages.socket"
"""CRIU's name for the pager's socket, in the images directory."""
REPLACEMENTS = 20
"""How many pagers may die before the guest is declared lost. Repeated deaths have a cause that a restart does not cure."""


class PagerLink:
    """The keeper's connection to one guest's pager.

    * ``whole``: set when all memory has reached this node, so that the source is no longer needed.
    * ``arrived``: set when all memory is also installed in the guest.
    * ``missing``: bytes that have not arrived.
    * ``silent``: seconds for which the source has not responded; 0 while it is healthy.
    * ``lacks_memory``: whether pages wait for memory on this node.
    * ``report``: the transfer's statistics, for an event.
    """

    def __init__(self, first: pager.Begin) -> None:
        """Spawn the pager process. ``first`` is the first message that it will be sent."""
        self._first = first
        self._log = -1
        self._processes: list[Any] = []
        self._pushing = self._placed = False
        self._replaced = 0
        self.arrived, self.whole = asyncio.Event(), asyncio.Event()
        self.missing = 0
        self.silent, self.lacks_memory = 0.0, False
        self.report: pager.All | None = None
        self._restored: asyncio.Event = asyncio.Event()
        self._tasks = Tasks()
        self.guardians: list[int] = []
        self._held: list[int] = []
        self._spawn()

    @classmethod
    def start(cls, source: MemorySource, images: Path, cell: Path) -> PagerLink:
        """Start a pager, which connects to the page source. :meth:`wait_until_connected` must follow."""
        first = pager.Begin(
            socket=str(images / SOCKET), cell=str(cell), keeper=os.getpid(),
            node=source.node, addr=source.addr, port=source.port, token=source.token, signs=source.signs,
        )  # fmt: skip
        link = cls(first)
        link._sock.settimeout(timeouts.PAGER())
        with contextlib.suppress(ConnectionError):  # it has died, which the wait reports
            wire.send(link._sock, **first.to_map())
        return link

    def wait_until_connected(self) -> None:
        """Block until the pager is connected. On failure, close it and raise :class:`MigError`; a full dump is still possible."""
        try:
            self._connected(self._first_answer())
        except (OSError, EOFError) as e:
            self.close()
            raise MigError(f"the pager did not start: {e}") from e
        except MigError:
            self.close()
            raise
        self._sock.setblocking(False)

    def _first_answer(self) -> wire.Map:
        """Wait for the pager's first message. Its fd holders keep the socket open, so there is no EOF if it dies after starting one."""
        pidfd = portable.pidfd_open(self._process.pid)
        try:
            if not readable(self._sock.fileno(), pidfd, seconds=timeouts.PAGER()):
                raise TimeoutError("timed out")
        finally:
            os.close(pidfd)
        return self._read_answer()

    def _read_answer(self) -> wire.Map:
        """Return the first message of a pager that has sent it or died. If there is none, kill its fd holders and raise ``EOFError``."""
        if not readable(self._sock, seconds=0):
            for pid in _holders(*self._far):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            raise EOFError("it has died")
        return wire.recv(self._sock)  # it was sent in one piece

    def _spawn(self) -> None:
        self._sock, theirs = socket.socketpair()
        with theirs:
            self._far = theirs.fileno(), f"socket:[{os.fstat(theirs.fileno()).st_ino}]"
            self._process = spawn.start("mig.memory.pager_main", str(theirs.fileno()), fds=[theirs.fileno()])

    async def _send(self, m: Message) -> None:
        await wire.asend(self._sock, **m.to_map())

    async def _notify(self, m: Message) -> None:
        """Send a message that a pager which has exited does not need. A replacement learns the state when it takes over."""
        with contextlib.suppress(ConnectionError):
            await self._send(m)

    def _connected(self, answer: wire.Map) -> None:
        if failed := read(answer, pager.Failed):
            raise MigError(f"the page source cannot be reached: {failed.error}")
        connected = pager.Connected.from_map(answer)
        self.guardians, self._log = connected.guardians, connected.log

    async def _replace(self) -> None:
        """Start a new pager that takes over from one of the dead pager's fd holders. Raises :class:`MigError` or ``OSError``."""
        old = self.guardians
        while True:
            guardian = next(filter(_lives, old), old[0])
            try:
                answer = await self._start_replacement(guardian)
            except (EOFError, ConnectionError):  # it has read no event yet, so the old log is still complete
                self._replaced += 1
                if self._replaced > REPLACEMENTS:
                    raise
            else:
                if read(answer, pager.Connected) or await _stays(guardian) or not any(map(_lives, old)):
                    break
            self._process.wait()  # it has died, or that fd holder has; another holder has the same descriptors
        self._connected(answer)
        _end(old)  # the new one has every descriptor by now
        log.warning("the pager died; another has taken over")

    async def _start_replacement(self, guardian: int) -> wire.Map:
        """Start a pager that takes over from the fd holder ``guardian``, and return its first message."""
        self._sock.close()
        self._spawn()
        self._sock.setblocking(False)
        adopt = pager.Adopt(guardian=guardian, log=self._log, processes=self._processes, pushing=self._pushing, whole=self.whole.is_set())
        await self._send(dataclasses.replace(self._first, adopt=adopt))
        pidfd = portable.pidfd_open(self._process.pid)
        try:
            async with asyncio.timeout(timeouts.PAGER()):
                await eventloop.readable(self._sock.fileno(), pidfd)
        finally:
            os.close(pidfd)
        return self._read_answer()

    async def layout(self, processes: list[Any], lost: Callable[[str], None], changed: Callable[[], None]) -> None:
        """Tell the pager which memory the images omit.

        From now on, ``changed`` is called on progress, and ``lost`` is called once if the memory can never arrive.
        """
        self._processes = processes
        self._tasks.spawn(self._watch(lost, changed))
        await self._send(pager.Layout(processes=processes))  # it reads this before it listens to CRIU

    async def restored(self) -> None:
        """Wait until the pager has every process's userfaultfd, which is shortly after the restore completes."""
        if not self._restored.is_set():
            await asyncio.wait_for(self._restored.wait(), timeouts.PAGER_READY())

    async def push(self) -> None:
        """Request all remaining memory, because the guest is running now."""
        self._pushing = True
        await self._notify(pager.Push())

    async def _read(self, lost: Callable[[str], None], changed: Callable[[], None]) -> None:
        with contextlib.suppress(EOFError, OSError):
            while True:
                match m := read(await wire.arecv(self._sock), *pager.NEWS):
                    case pager.Restored():
                        self._hold_userfaultfds()
                        self._restored.set()
                    case pager.Forked() if not self._placed:
                        self._hold_userfaultfds()
                    case pager.Missing():
                        self.missing, self.silent = m.bytes, m.silent if m.silent >= timeouts.SOURCE_SILENT() else 0.0
                        changed()
                    case pager.NoMemory():
                        self.lacks_memory = m.on
                    case pager.Whole():
                        self._all_here(m, changed)
                        await self._notify(pager.KnownWhole())
                    case pager.Guardians():
                        self.guardians = m.pids
                    case pager.Lost():
                        lost(m.why)
                    case pager.Placed():
                        self._placed = True  # a child that is born from now on lacks nothing, and nobody would close its userfaultfd
                        self._release_userfaultfds()
                        await self._notify(pager.LetGo())
                    case pager.All():
                        log.info("all memory is installed: %s", m)
                        self.arrived.set()
                        self._all_here(m, changed)

    def _all_here(self, m: pager.All, changed: Callable[[], None]) -> None:
        self.missing, self.silent = 0, 0.0
        self.report = self.report or m
        self.whole.set()
        changed()

    def _hold_userfaultfds(self) -> bool:
        """Duplicate all the guest's current userfaultfds from an fd holder; return False if no holder is left.

        If the pager and all holders die at once, threads that touch missing pages then wait until the guest is killed.
        """
        found = next((fds for p in self.guardians if (fds := _userfaultfds(p))), [])
        if found:
            self._release_userfaultfds()
            self._held = found
        return bool(found)

    def _release_userfaultfds(self) -> None:
        """Close the duplicated userfaultfds, because one that stays open without a reader would block the guest."""
        held, self._held = self._held, []
        for fd in held:
            os.close(fd)

    async def _watch(self, lost: Callable[[str], None], changed: Callable[[], None]) -> None:
        """Read the pager's messages, and replace it whenever it dies while pages are missing. Threads that need one wait meanwhile."""
        while True:
            reader = self._tasks.spawn(self._read(lost, changed))
            await spawn.ended(self._process.pid)
            guarded = self._hold_userfaultfds()  # at once, because the fd holders may die too
            self._sock.shutdown(socket.SHUT_RD)  # EOF after its final messages, although fd holders keep the other end open
            await asyncio.wait([reader])
            if self._placed and not guarded and not self.arrived.is_set():  # only its statistics are lost
                self.arrived.set()
                self._all_here(pager.All(), changed)
            if self.arrived.is_set():
                return
            self._process.wait()
            self._replaced, self.lacks_memory = self._replaced + 1, False
            why = "its pager died while memory was missing" + ("" if guarded else ", and every fd holder with it")
            if guarded and self._restored.is_set() and self._replaced <= REPLACEMENTS:
                try:
                    await self._replace()
                    self._hold_userfaultfds()
                    why = ""
                except (MigError, OSError, EOFError, TimeoutError) as e:
                    why = f"its pager died, and no other could take over: {e or type(e).__name__}"
            if why:
                lost(why)  # what we hold stays until the guest has ended
                return

    def close(self) -> None:
        """Stop the pager and its fd holders; idempotent. The cell must be empty."""
        self._tasks.cancel()
        with contextlib.suppress(OSError):
            self._sock.setblocking(True)
            wire.send(self._sock, **pager.End().to_map())
        self._sock.close()
        try:
            self._process.wait(timeouts.PAGER_ENDED())
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        _end(self.guardians)
        self._release_userfaultfds()


def _lives(pid: int) -> bool:
    return procfs.state(pid) not in (None, "Z", "X")


async def _stays(pid: int) -> bool:
    """Return whether a process stays alive for a second. On a busy machine, an exiting one lingers after its descriptors are gone."""
    for _ in range(50):
        if not _lives(pid):
            return False
        await asyncio.sleep(0.02)
    return True


def _end(guardians: list[int]) -> None:
    """Kill fd holders that are no longer needed, checking each one's name in case its PID was reused."""
    for pid in guardians:
        with contextlib.suppress(ProcessLookupError):
            if procfs.comm(pid) == "mig-guardian":
                os.kill(pid, signal.SIGKILL)


def _holders(fd: int, target: str) -> list[int]:
    """Return the processes whose descriptor ``fd`` links to ``target``: the fd holders of a pager that has not reported them."""
    found = []
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # it has no such descriptor, or has exited
            if os.readlink(f"/proc/{pid}/fd/{fd}") == target:
                found.append(int(pid))
    return found


def _userfaultfds(guardian: int) -> list[int]:
    """Duplicate every userfaultfd of an fd holder; return none if it is gone, or if we have no room for all."""
    held = []
    try:
        for fd in os.listdir(f"/proc/{guardian}/fd"):
            if "userfaultfd" in os.readlink(f"/proc/{guardian}/fd/{fd}"):
                held.append(libc.pidfd_getfd(guardian, int(fd)))
    except OSError as e:
        while shortage(e) and held:  # a part of them would pass for all
            os.close(held.pop())
    return held
