"""The agents and keepers that stand by for another guest (:mod:`mig.standby`)."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import time
from collections.abc import Callable, Collection
from typing import NamedTuple

from mig import timeouts, wire
from mig.kernel import procfs
from mig.messages.message import read
from mig.messages.standby import Idle, Mounted, Wake

log = logging.getLogger(__name__)

MOST = 32
"""Maximum number of idle helpers on a node. Beyond it, the one that has been idle longest exits."""
_SETTLED_S = 0.3
"""Seconds after which the keeper of an idle agent is probably idle too."""
_PACKET = 4096


class _Idle(NamedTuple):
    key: str
    since: float  # monotonic
    timeout: asyncio.TimerHandle


class IdleHelpers:
    """The sockets of the helpers that may stand by, and the keys of those that do.

    ``seconds`` returns for how long a helper may stand by now. ``on_idle`` gets the PID of each helper whose guest has ended.
    """

    def __init__(self, seconds: Callable[[], float], on_idle: Callable[[int], None]) -> None:
        self.seconds, self._on_idle = seconds, on_idle
        self._sockets: dict[int, socket.socket] = {}
        self._idle: dict[int, _Idle] = {}  # the oldest first
        self._links: dict[int, str] = {}  # an agent's key, or a keeper's mount
        self._changed = asyncio.Event()

    def __contains__(self, pid: int) -> bool:
        return pid in self._idle

    def add(self, pid: int, sock: socket.socket, key: str) -> None:
        """Take ownership of the socket of a helper that has just started for a guest with ``key``."""
        sock.setblocking(False)
        self._sockets[pid], self._links[pid] = sock, key
        asyncio.get_running_loop().add_reader(sock, self._on_readable, pid)

    def _on_readable(self, pid: int) -> None:
        try:
            packet = self._sockets[pid].recv(_PACKET)
        except ConnectionError:
            packet = b""
        match read(wire.unpack(packet), Idle, Mounted) if packet else None:
            case Idle(key=key):
                self._add_idle(pid, key)
            case Mounted(mount=mount):
                self._links[pid] = mount
            case _:
                self.dismiss(pid)

    def _add_idle(self, pid: int, key: str) -> None:
        self._changed.set()
        self._idle[pid] = _Idle(key, time.monotonic(), asyncio.get_running_loop().call_later(self.seconds(), self.dismiss, pid))
        self._on_idle(pid)
        if len(self._idle) > MOST:
            self.dismiss(next(iter(self._idle)))

    def of_link(self, link: str) -> set[int]:
        """Return the agents with the key ``link``, or the keeper with that mount, whether idle or not."""
        return {pid for pid, its in self._links.items() if its == link} if link else set()

    async def wait_for(self, finishing: Callable[[], Collection[int]]) -> None:
        """Wait until one of the helpers that ``finishing`` returns is idle, or none is left, but at most ``timeouts.STANDBY``."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeouts.STANDBY()):
                while (pids := finishing()) and self._idle.keys().isdisjoint(pids):
                    self._changed.clear()
                    await self._changed.wait()

    def wake(self, key: str, wake: Wake, fds: list[int]) -> int:
        """Give the next guest to a helper with this key, and return its PID; 0 if there is none.

        The one that became idle last is preferred, so that surplus helpers time out.
        """
        now = time.monotonic()
        ages = {pid: now - idle.since for pid, idle in self._idle.items() if idle.key == key}
        for pid in sorted(ages, key=lambda pid: (ages[pid] < _SETTLED_S, abs(ages[pid] - _SETTLED_S))):
            try:
                if procfs.is_dying(pid):  # a keeper's socket can outlive a SIGKILL by 0.2 s
                    raise ProcessLookupError("it was killed")
                socket.send_fds(self._sockets[pid], [wire.dumps(wake.to_map())], fds)  # atomic: a packet
            except OSError as e:
                log.info("helper %d no longer stands by: %s", pid, e)
                self.dismiss(pid)
                continue
            self._idle.pop(pid).timeout.cancel()
            return pid
        return 0

    def dismiss(self, pid: int) -> None:
        """Make a helper exit as soon as it has no guest. Idempotent."""
        if (idle := self._idle.pop(pid, None)) is not None:
            idle.timeout.cancel()
        if (sock := self._sockets.pop(pid, None)) is not None:
            asyncio.get_running_loop().remove_reader(sock)
            sock.close()
            del self._links[pid]
            self._changed.set()
