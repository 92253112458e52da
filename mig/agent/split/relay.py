"""Serves one reverse deputy (``mig/deputy/reverse.c``): relays the pipes, signals, stops and exit status between a part and its parent."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
import socket
import struct
import termios
from collections.abc import Awaitable, Callable, Collection

from mig import timeouts
from mig.channels.records import RunReader
from mig.deputy.link import HEAD, SI_QUEUE
from mig.kernel.ptrace import STOP_SIGNALS
from mig.messages.children import Origin, Process
from mig.tasks import Tasks

_CHUNK = 65536
_DEPUTY_POLL_S = 0.01
_RESCAN_S = 2.0
"""Seconds within which a keeper without ``rescan`` reports that the reverse deputy has continued."""
_SENDER = struct.Struct("=iiI4xQ")
"""``struct sender``."""


class Relay:
    """The agent's end of a reverse deputy's link. It owns ``link``, and home's pipes ``outputs`` and ``inputs`` of the part, by number.

    ``signal_part`` sends a signal to the part's first process, and ``signal_group`` to the others in its process group. ``wake`` sends
    SIGCONT to the reverse deputy, which cannot read its link while it is stopped. The outputs ``exclusive`` have no other writer.
    ``rescan`` requests a new report about the reverse deputy, and returns False if the keeper cannot be asked. ``is_deputy_stopped``
    tells whether the part's deputy at home is stopped, or has a pending SIGSTOP.

    Scans, the link and the part's reports overtake each other. Two rules make the last SIGCONT win all the same: a stop that may be ordered
    is never forwarded, and a forwarded SIGSTOP stays on record until the part's deputy has been continued.
    """

    def __init__(
        self, link: socket.socket, outputs: dict[int, int], inputs: dict[int, int], signal_part: Callable[[int, Origin | None], None],
        signal_group: Callable[[int, Origin | None], Awaitable[None]], wake: Callable[[], None], exclusive: Collection[int],
        rescan: Callable[[], bool] = lambda: False, is_deputy_stopped: Callable[[], bool] = lambda: False,
    ) -> None:  # fmt: skip
        self._link, self._outputs, self._inputs, self._signal_part, self._wake = link, outputs, inputs, signal_part, wake
        self._signal_group, self._exclusive, self._rescan, self._is_deputy_stopped = signal_group, exclusive, rescan, is_deputy_stopped
        self._answers: dict[int, asyncio.Queue[bytes]] = {i: asyncio.Queue() for i in (*outputs, *inputs)}
        self._taken = dict.fromkeys(outputs, 0)
        self._delivered = dict.fromkeys(outputs, 0)
        self._pumps: dict[int, asyncio.Future[None]] = {}
        self._progress, self._sending = asyncio.Event(), asyncio.Lock()
        self._tasks = Tasks()
        self._continues = 0
        self._is_stopped = self._is_group_stopped = False
        """Whether a SIGSTOP was forwarded to the part, or to its group, and still needs its SIGCONT."""
        self._stop_signal = 0
        """The signal that has stopped the part, or 0 while it runs."""
        self._is_stop_ordered = False
        """Whether a stop of the reverse deputy may be our doing. Each reported SIGCONT has ended or cancelled all earlier stop orders."""
        self._is_waking = self._awaits_deputy = False
        self._is_continuing = False
        """Whether the stopped part was sent a SIGCONT, and has not reported its effect yet."""
        self._held_stops: dict[int, Origin | None] = {}
        self._last_scan: Process | None = None
        self._reports: dict[int, Process] = {}
        self._group_turn = asyncio.Lock()
        self.has_ended = False
        """Whether the reverse deputy was told to exit."""
        self.has_group_survived = False
        """Whether it was killed alone, and not with its process group."""
        for fd in (link.fileno(), *outputs.values(), *inputs.values()):
            os.set_blocking(fd, False)

    async def run(self) -> None:
        """Relay until the link closes."""
        for number in self._answers:
            self._pumps[number] = self._tasks.spawn(self._pump(number))
        with contextlib.suppress(ConnectionError):
            while len(packet := await self._receive()) >= HEAD.size:
                op, a, b = HEAD.unpack_from(packet)
                if op == b"S":
                    self._on_signal(a, _origin(packet), from_guest=bool(b))
                elif op == b"G":
                    if 0 < a < signal.NSIG:
                        if a in STOP_SIGNALS and self._is_group_stopped:  # it has discarded the monitor's pending SIGCONT
                            self._is_group_stopped = False
                            self._tasks.spawn(self._tell_group(int(signal.SIGCONT), _origin(packet)))
                        self._is_group_stopped &= a != signal.SIGCONT
                        await self._tasks.spawn(self._tell_group(a, _origin(packet)))
                elif op == b"K":
                    self.has_group_survived = True
                elif op == b"B" and a in self._outputs:
                    self._pumps[a].cancel()
                elif a in self._answers and self._answers[a].empty():
                    self._answers[a].put_nowait(packet[HEAD.size :])
        if self._is_group_stopped and (self.has_ended or self.has_group_survived):  # no monitor is left to report a SIGCONT
            await self._tasks.spawn(self._tell_group(int(signal.SIGCONT), None))

    async def close(self) -> None:
        """Close the link and all pipes."""
        self._tasks.cancel()
        await asyncio.gather(*self._pumps.values(), return_exceptions=True)  # they must have left the event loop's selector
        for ends in (self._outputs, self._inputs):
            while ends:
                os.close(ends.popitem()[1])
        self._link.close()

    async def _receive(self) -> bytes:
        while True:
            with contextlib.suppress(ConnectionResetError):  # an order was left unread; reported once, and ahead of the queued packets
                return await asyncio.get_running_loop().sock_recv(self._link, HEAD.size + _CHUNK)

    async def _send(self, op: bytes, a: int, b: int = 0, data: bytes = b"") -> None:
        async with self._sending:
            with contextlib.suppress(ConnectionError):  # run() notices
                await asyncio.get_running_loop().sock_sendall(self._link, HEAD.pack(op, a, b) + data)

    # -- pipes -----------------------------------------------------------------------------------------------------------------

    async def _pump(self, number: int) -> None:
        ends = self._outputs if number in self._outputs else self._inputs
        try:
            await (self._pump_output(number) if ends is self._outputs else self._pump_input(number))
            await self._send(b"C", number)
        finally:
            os.close(ends.pop(number))
            self._progress.set()

    async def _pump_output(self, number: int) -> None:
        fd = self._outputs[number]
        with contextlib.closing(RunReader()) as reader:
            while True:
                await _ready(fd, writable=False)
                if not (run := os.read(fd, _CHUNK) if number in self._exclusive else reader.read(fd)):
                    return
                self._taken[number] += len(run)
                await self._send(b"W", number, data=run)
                await self._answers[number].get()
                self._delivered[number] += len(run)
                self._progress.set()

    async def _pump_input(self, number: int) -> None:
        fd = self._inputs[number]
        while True:
            await self._send(b"R", number)
            answer = asyncio.ensure_future(self._answers[number].get())
            broken = asyncio.ensure_future(_ready(fd, writable=False))  # a write end is "readable" once it has no reader
            try:
                await asyncio.wait([answer, broken], return_when=asyncio.FIRST_COMPLETED)
            finally:
                answer.cancel()
                broken.cancel()
                await asyncio.wait([answer, broken])
            if answer.cancelled() or not (data := answer.result()):
                return
            while data:
                await _ready(fd, writable=True)
                try:
                    data = data[os.write(fd, data) :]
                except BlockingIOError:
                    continue
                except BrokenPipeError:
                    return

    async def flush(self) -> None:
        """Wait until the output that is in home's pipes now is in those of the parent's cell, or they have no reader."""
        due = {i: self._taken[i] + int.from_bytes(fcntl.ioctl(fd, termios.FIONREAD, bytes(4)), "little") for i, fd in self._outputs.items()}
        while any(i in self._outputs and self._delivered[i] < count for i, count in due.items()):
            self._progress.clear()
            await self._progress.wait()

    # -- signals, stops and the exit -------------------------------------------------------------------------------------------

    def _on_signal(self, sig: int, origin: Origin | None, *, from_guest: bool) -> None:
        if sig == signal.SIGCONT:
            self._continues += 1
            self._is_stop_ordered = False
            self._is_stopped &= not from_guest
            if not from_guest and (self._is_waking or self._is_deputy_stopped()):  # the part has not had it, and may be stopped
                self._is_waking = False
                self._tasks.spawn(self._order_stop())
            if from_guest and not self._rescan() and self._last_scan is not None and self._last_scan.stopped:
                self._tasks.spawn(self._check_continued(self._last_scan, self._continues))
        elif sig in STOP_SIGNALS and from_guest and self._is_stopped and self._rescan():  # it has discarded a pending SIGCONT
            self._is_stopped = False
            self._forward(signal.SIGCONT, origin)
        elif sig in STOP_SIGNALS and self._is_stop_ordered:  # it may have discarded one that has ended or cancelled our order
            self._tasks.spawn(self._order_stop())
        if from_guest and 0 < sig < signal.NSIG and not self.has_ended:
            self._forward(sig, origin)

    def _forward(self, sig: int, origin: Origin | None) -> None:
        """Signal the part. A stop signal is held while a SIGCONT is under way, which it would discard or overtake."""
        if sig == signal.SIGCONT:
            self._is_continuing, self._held_stops = bool(self._stop_signal), {}
        if sig in STOP_SIGNALS and self._is_continuing:
            self._held_stops.setdefault(sig, origin)
        else:
            self._signal_part(sig, origin)

    def _on_part_changed(self, stop_signal: int) -> None:
        held, self._held_stops, self._is_continuing, self._stop_signal = self._held_stops, {}, False, stop_signal
        for sig, origin in held.items():
            self._signal_part(sig, origin)

    async def _check_continued(self, scan: Process, continues: int) -> None:
        """Stop the part again if no scan follows a SIGCONT: then ``scan`` had overtaken that, and was about a later SIGSTOP."""
        await asyncio.sleep(_RESCAN_S * timeouts.factor())
        if self._last_scan is scan and self._continues == continues and not (self._is_stopped or self._is_stop_ordered or self.has_ended):
            self._is_stopped = True
            self._forward(signal.SIGSTOP, None)

    def _is_news(self, p: Process) -> bool:
        """Return whether the process has continued or stopped. The keeper repeats a report if it has done both between two scans."""
        last, self._reports[p.pid] = self._reports.get(p.pid), p
        return p is not last and (p.stopped or (last is not None and last.stopped))

    def on_scan(self, p: Process) -> None:
        """Handle the reverse deputy's state in a process scan, which is how a SIGSTOP to it becomes known."""
        self._last_scan = p
        if not self._is_news(p):
            return
        if p.stopped and self._is_stop_ordered:
            if not self._stop_signal:  # that stop may have discarded our SIGCONT
                self._continue()
        elif p.stopped != self._is_stopped and not self.has_ended:
            self._is_stopped = p.stopped
            self._forward(signal.SIGSTOP if p.stopped else signal.SIGCONT, None)

    def on_monitor_scan(self, p: Process) -> None:
        """Handle the group monitor's state in a process scan: only a SIGSTOP to the whole group stops it."""
        if self._is_news(p) and (stopped := p.stopped) != self._is_group_stopped and not (stopped and self.has_ended):
            self._is_group_stopped = stopped
            self._tasks.spawn(self._tell_group(int(signal.SIGSTOP if stopped else signal.SIGCONT), None))

    async def _tell_group(self, sig: int, origin: Origin | None) -> None:
        """Signal the rest of the part's group. Each call is a task, so that they take their turns in the order of their creation."""
        async with self._group_turn:
            await self._signal_group(sig, origin)

    async def stop(self, sig: int) -> None:
        """Stop the reverse deputy with the signal that has stopped the part."""
        self._on_part_changed(sig)
        await self._order_stop()

    async def _order_stop(self) -> None:
        """Order the stop once the part's deputy has stopped. That never happens if the part's report has crossed a SIGCONT."""
        if self._stop_signal and not (self._is_stopped or self._is_continuing):
            if self._is_deputy_stopped():
                self._is_stop_ordered = True
                await self._send(b"Z", self._stop_signal, self._continues)
            elif not self._awaits_deputy:
                self._awaits_deputy = True
                self._tasks.spawn(self._order_stop_later())

    async def _order_stop_later(self) -> None:
        await asyncio.sleep(_DEPUTY_POLL_S)
        self._awaits_deputy = False
        await self._order_stop()

    def resume(self, *, has_exited: bool = False) -> None:
        """Continue the reverse deputy, because the part has continued or exited, unless the parent has stopped it again since."""
        if has_exited:
            self._held_stops.clear()
        is_stopped_again = signal.SIGSTOP in self._held_stops
        self._on_part_changed(0)
        if self._is_stop_ordered or (self._is_stopped and (has_exited or not (is_stopped_again or self._is_deputy_stopped()))):
            self._is_stopped = False
            self._continue()

    def _continue(self) -> None:
        self._is_waking = True
        self._wake()

    async def cancel_death_signal(self) -> None:
        """Cancel the parent-death signal that the reverse deputy has kept from the original."""
        await self._send(b"P", 0)

    async def end(self, status: int, *, has_survivors: bool) -> None:
        """Make the reverse deputy exit with this wait status. With ``has_survivors`` a child of it goes on relaying the pipes."""
        self.has_ended = True
        await self._send(b"X", status, has_survivors and bool(self._outputs or self._inputs))


def _origin(packet: bytes) -> Origin | None:
    if len(packet) != HEAD.size + _SENDER.size:  # from an older version, or from outside the cell
        return None
    code, pid, uid, value = _SENDER.unpack_from(packet, HEAD.size)
    return Origin(pid=pid, uid=uid, value=value if code == SI_QUEUE else None)


async def _ready(fd: int, *, writable: bool) -> None:
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    add, remove = (loop.add_writer, loop.remove_writer) if writable else (loop.add_reader, loop.remove_reader)
    add(fd, ready.set)
    try:
        await ready.wait()
    finally:
        remove(fd)
