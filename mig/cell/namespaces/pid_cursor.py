"""Keeps a cell's PID allocation inside the range that home has reserved for it (:mod:`mig.pids`).

This runs in the cell's init, because ``ns_last_pid`` always refers to the PID namespace of the process that reads or writes it.
"""

from __future__ import annotations

import contextlib
import socket
import time

from mig import wire
from mig.messages.children import Cursor, Pids
from mig.pids import registry
from mig.pids.ranges import CellAction, PidRange, steer_cell

IDLE_S, BUSY_S = 0.05, 0.01
"""Seconds between two checks of the cursor: while it rests, and while it advances quickly."""
_BURST_PER_S = 30_000
"""The rate of a sudden burst of forks that the rest of a range must absorb until the next check."""
_BUSY_FORKS = 8


class PidCursor:
    """The cell's cursor. ``link`` is a packet socket to the keeper. Create it before the root changes: a host's /proc/sys is read-only."""

    def __init__(self, own: PidRange, link: int) -> None:
        self.link = socket.socket(fileno=link)
        self.link.setblocking(False)
        self.timeout = IDLE_S
        """Seconds until :meth:`check` is due."""
        self._fd = registry.open_cursor()
        self._own, self._previous, self._highest = own, own.first, own.first
        self._renew = self._overrun = False
        self._reported: Cursor | None = None
        self._next_report = 0.0

    def check(self) -> bool:
        """Steer the cursor, switch to a new range if one has arrived, and tell the keeper. Return False once the keeper is gone."""
        try:
            new = self._receive()
        except EOFError:
            return False
        cursor = registry.read_cursor(self._fd)
        action = steer_cell(cursor, self._previous, self._own)
        is_busy = abs(cursor - self._previous) >= _BUSY_FORKS * self.timeout / IDLE_S
        self.timeout = BUSY_S if is_busy else min(IDLE_S, max(BUSY_S, (self._own.last - cursor) / _BURST_PER_S))
        self._previous, self._highest = cursor, max(self._highest, min(cursor, self._own.last))
        self._overrun |= action is CellAction.OVERRUN
        if new is not None:
            self._own, self._highest, self._renew, self._next_report = new, new.first, False, 0.0
            self._rewind()
        elif action is not CellAction.NONE:
            if not self._renew:
                self._renew, self._next_report = True, 0.0
            if action is not CellAction.RENEW:
                self._rewind()
        self._report()
        return True

    def _rewind(self) -> None:
        self._previous = self._own.first - 1
        registry.write_cursor(self._fd, self._previous)

    def _receive(self) -> PidRange | None:
        try:
            packet = self.link.recv(4096)
        except BlockingIOError:
            return None
        except ConnectionError:
            packet = b""
        if not packet:
            raise EOFError("the keeper is gone")
        m = Pids.from_map(wire.unpack(packet))
        return PidRange(m.first, m.last)

    def _report(self) -> None:
        state = Cursor(first=self._own.first, highest=self._highest, renew=self._renew, overrun=self._overrun)
        if state != self._reported and time.monotonic() >= self._next_report:
            with contextlib.suppress(BlockingIOError, ConnectionError):  # the next check tries again
                self.link.send(wire.dumps(state.to_map()))  # atomic: a packet
                self._reported, self._overrun, self._next_report = state, False, time.monotonic() + IDLE_S
