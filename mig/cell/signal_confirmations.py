"""Answers ``confirm signals`` on a connection of its own.

Home holds file replies until it has the answer. On the keeper's link that would wait for the guest's earlier writes, and so for those
replies. The agent may also be handling an earlier message there, which waits for held input.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable

from mig import wire
from mig.errors import MigError
from mig.messages.home import SignalsConfirmed
from mig.tasks import POLL_S
from mig.trust import relay_control

log = logging.getLogger(__name__)


class SignalConfirmations:
    """The keeper's end. ``connect`` opens the connection, which only a guest that gets signals needs."""

    def __init__(self, connect: Callable[[], Awaitable[socket.socket]]) -> None:
        self._connect, self._due = connect, asyncio.Event()
        self._serial = 0

    def confirm(self, serial: int) -> None:
        """Confirm the request with this number, and so all earlier ones."""
        self._serial = serial
        self._due.set()

    async def run(self) -> None:
        """Send the confirmations until cancelled. The guest's input waits for them, so a failure is retried."""
        while True:
            await self._due.wait()
            try:
                with await self._connect() as connection:
                    relay_control.ignore_barriers(connection)
                    while True:
                        self._due.clear()
                        await wire.asend(connection, **SignalsConfirmed(serial=self._serial).to_map())
                        await self._due.wait()
            except (OSError, EOFError, MigError) as e:
                log.warning("signals cannot be confirmed: %r", e)
                self._due.set()
                await asyncio.sleep(POLL_S)
