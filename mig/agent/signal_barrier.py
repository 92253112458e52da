"""Keeps a guest's input and file replies behind the signals that were sent before them.

Without it, the reader of an interrupted pipeline could see the end of file first, and take its input for complete. The relay detects a
signal to any deputy and holds the data (``mig/relay/signal_order.c``). This side waits until those deputies have reported their signals
and the keeper has delivered them.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import itertools
import os
import select
import signal
import socket
import time
import weakref
from collections.abc import Callable
from typing import Protocol

from mig import losses, timeouts
from mig.agent.children.signal_clock import has_reported
from mig.agent.deputy_link import DeputyLink
from mig.agent.guest import HomeGuest
from mig.agent.keepers import Keepers
from mig.agent.lifecycle import State
from mig.kernel import libc, procfs, watch_quota
from mig.tasks import POLL_S
from mig.trust import relay_control

_FIRST_POLL_S = 0.001
_REPORTED = ~(1 << signal.SIGCHLD - 1)
_PACKET = 4096


class Forwarder(Protocol):
    """What the barrier needs of the parts that forward signals."""

    def forward_stops(self) -> None:
        """Forward the SIGSTOP of each deputy that has got one."""

    @property
    def has_queued_signals(self) -> bool:
        """Whether a reported signal has not been sent to the keeper yet."""


class SignalBarrier:
    """The signal barrier of one guest. ``forwarders`` returns those of its root and its children. ``warn`` tells the user."""

    def __init__(self, guest: HomeGuest, keepers: Keepers, forwarders: Callable[[], list[Forwarder]], warn: Callable[[str], None]) -> None:
        self._guest, self._keepers, self._forwarders, self._warn = guest, keepers, forwarders, warn
        self._deputies: weakref.WeakValueDictionary[int, DeputyLink] = weakref.WeakValueDictionary()
        self._keys = itertools.count(1)
        self._epoll = self._trigger = -1
        self._relay: socket.socket | None = None
        self._resources = contextlib.ExitStack()

    def watch(self, deputy: DeputyLink) -> None:
        """Order the signals to this deputy from now on. Its seccomp filters must allow recvmsg(2) and epoll_ctl(2)."""
        try:
            self._open()
            self._deputies[key := next(self._keys)] = deputy
            deputy.watch_signals(self._epoll, libc.signalfd(), key, self.trigger)
        except OSError as e:
            losses.warn_of_shortage("its input may have overtaken a signal", e)

    def trigger(self) -> None:
        """Hold the next input and file replies as after a signal."""
        if self._trigger >= 0:
            os.eventfd_write(self._trigger, 1)

    def before_queued_signals(self) -> None:
        """Hold the next input. File replies pass: a new cell's process that sends the signals first closes the files of the restore."""
        self.trigger()
        if self._relay is not None:
            with contextlib.suppress(OSError):  # the relay has died, or is far behind; the replies then time out
                self._relay.send(bytes(8))  # atomic: a packet

    def _open(self) -> None:
        if self._epoll >= 0:
            return
        with contextlib.ExitStack() as stack:
            epoll = stack.enter_context(watch_quota.create_epoll())
            stack.callback(os.close, trigger := os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK))
            epoll.register(trigger, select.EPOLLIN | select.EPOLLET)  # its key is arbitrary, which at worst checks another deputy
            ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
            stack.enter_context(ours).setblocking(False)
            with theirs:
                relay_control.order_signals(theirs.fileno(), epoll.fileno())
            self._epoll, self._trigger, self._resources = epoll.fileno(), trigger, stack.pop_all()
        self._relay = ours
        self._guest.tasks.spawn(self._serve(ours))

    async def _serve(self, relay: socket.socket) -> None:
        """Answer the relay's tickets. It releases all data when the socket is closed."""
        loop = asyncio.get_running_loop()
        with relay, contextlib.suppress(ConnectionError):
            while packet := await loop.sock_recv(relay, _PACKET):
                ticket, *keys = array.array("Q", packet)
                with contextlib.suppress(BlockingIOError):
                    while packet := relay.recv(_PACKET):
                        ticket, *more = array.array("Q", packet)
                        keys += more
                await self._deliver({deputy for key in keys if (deputy := self._deputies.get(key)) is not None})
                await loop.sock_sendall(relay, array.array("Q", [ticket]).tobytes())

    @property
    def _can_deliver(self) -> bool:
        """Whether signals reach the guest now. While they are queued, a dump or restore may need the file replies."""
        life = self._guest.life
        return (life.can_signal or life.state is State.KILLED) and (k := self._keepers.current) is not None and k.confirms_signals

    async def deliver_all(self) -> None:
        """Wait until the signals that any deputy has got so far are delivered, also across a move. Never return after a SIGKILL."""
        while True:
            await self._guest.until(lambda life: life.can_signal)
            keeper = self._keepers.current
            await self._deliver(set(self._deputies.values()))
            if self._guest.life.can_signal and self._keepers.current is keeper:
                return

    async def _deliver(self, deputies: set[DeputyLink]) -> None:
        """Wait until the keeper has delivered the signals that ``deputies`` have got so far."""
        first_ticks: dict[DeputyLink, int] = {}
        delay, deadline = _FIRST_POLL_S, time.monotonic() + timeouts.DEPUTY()
        while self._can_deliver:
            reported = {deputy for deputy in deputies if has_reported(deputy, first_ticks, _REPORTED)}
            if any(procfs.state(deputy.deputy.pid) == "T" for deputy in reported):
                for forwarder in self._forwarders():
                    forwarder.forward_stops()
            deputies -= reported
            is_queued = self._guest.life.can_signal and any(forwarder.has_queued_signals for forwarder in self._forwarders())
            is_late = time.monotonic() > deadline
            if not deputies and (is_late or not is_queued):  # a flood keeps the queue filled with later signals
                await self._confirm()
                return
            if is_late:
                self._warn("input may have reached it before an earlier signal, because a deputy did not run; check its results")
                return
            await asyncio.sleep(delay)
            delay = min(2 * delay, POLL_S)

    async def _confirm(self) -> None:
        await asyncio.sleep(0)  # the sends that were just spawned go first
        if (k := self._keepers.current) is not None:
            confirmed = self._guest.tasks.spawn(k.confirm_signals())
            while self._can_deliver and self._keepers.current is k and not confirmed.done():
                await asyncio.wait([confirmed], timeout=POLL_S)

    def close(self) -> None:
        """Release all input. Call this after the guest's tasks were cancelled. Idempotent."""
        self._resources.close()
        self._epoll = self._trigger = -1
