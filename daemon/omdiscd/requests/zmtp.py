"""One connection of the control socket: ZMTP 3.0 (https://rfc.zeromq.org/spec/23/) as a ROUTER, with the NULL mechanism.

libzmq is not used for this end, because it limits only single frames: it buffers a message of any number of frames, and accepts any
number of connections, before the application learns of either.
"""

from __future__ import annotations

import asyncio
import socket
import struct

from mig import wire
from mig.errors import BadInput
from omdiscd.requests.limits import MAX_REQUEST, OverLimit, Quota

_MORE, _LONG, _COMMAND = 1, 2, 4
_SIGNATURE = 10
_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
_PING_CONTEXT = slice(7, 7 + 16)


def frame(body: bytes, flags: int = 0) -> bytes:
    """A message of one frame."""
    return (struct.pack(">BB", flags, len(body)) if len(body) < 256 else struct.pack(">BQ", flags | _LONG, len(body))) + body


WELCOME = _GREETING + frame(b"\x05READY\x0bSocket-Type\0\0\0\x06ROUTER\x08Identity\0\0\0\0", _COMMAND)
"""Our whole part of the handshake; it depends on nothing that the client says."""


class ClientGone(Exception):
    """An answer cannot be delivered.  No ``OSError``, which handlers take for a failure of their own work."""


class Connection:
    """A non-blocking socket on which :data:`WELCOME` was sent.  What it buffers counts against the quotas of ``uid``."""

    def __init__(self, sock: socket.socket, uid: int, requests: Quota, answers: Quota) -> None:
        self._sock, self._uid, self._requests, self._answers = sock, uid, requests, answers
        self._loop = asyncio.get_running_loop()
        self._unsent = bytearray()
        self._broken = False

    async def greeted(self) -> None:
        """Read the client's greeting.  Raises as :meth:`receive`."""
        greeting = await wire.arecv_exact(self._sock, _SIGNATURE + 1)
        if greeting[0] != 0xFF or greeting[_SIGNATURE] < 3:
            raise wire.WireError("not ZMTP 3")
        greeting += await wire.arecv_exact(self._sock, len(_GREETING) - len(greeting))
        if greeting[12:32] != _GREETING[12:32]:
            raise wire.WireError("not the NULL mechanism")

    async def receive(self) -> bytes:
        """The last frame of the next message.

        Raises ``EOFError``, ``OSError``, and before it reads what exceeds a limit, :class:`BadInput` or :class:`OverLimit`.
        """
        size = 0
        while True:
            await asyncio.sleep(0)  # a socket that always has data would never yield to the loop
            flags, length = await wire.arecv_exact(self._sock, 2)
            if flags & _LONG:
                length = int.from_bytes(bytes([length]) + await wire.arecv_exact(self._sock, 7), "big")
            if size + length > MAX_REQUEST:
                raise BadInput(f"the request is larger than omdiscd's limit of {MAX_REQUEST} bytes; it was not carried out")
            with self._requests.held(self._uid, length):
                body = bytes(await wire.arecv_exact(self._sock, length))
            if flags & _COMMAND:
                if body.startswith(b"\x04PING"):
                    self.send(b"\x04PONG" + body[_PING_CONTEXT], _COMMAND)
            elif flags & _MORE:
                size += 2 + length  # with its header, so that empty frames count
            else:
                return body

    def send(self, body: bytes, flags: int = 0) -> None:
        """Send a message, or queue it.  Raises :class:`ClientGone`, also when the client does not read and its user's quota is used up."""
        if self._broken:
            raise ClientGone("its connection has ended")
        data = frame(body, flags)
        try:
            rest = data if self._unsent else data[self._send_some(data) :]
            if rest:
                self._answers.take(self._uid, len(rest))
                self._unsent += rest
                self._loop.add_writer(self._sock, self._flush)
        except (OSError, OverLimit) as e:
            self._break()
            raise ClientGone(str(e)) from e

    def close(self) -> None:
        """Drop what is unsent; nobody may be waiting in :meth:`receive`."""
        self._break()
        self._sock.close()

    def _send_some(self, data: bytes | bytearray) -> int:
        try:
            return self._sock.send(data, socket.MSG_NOSIGNAL)
        except BlockingIOError:
            return 0

    def _flush(self) -> None:
        try:
            sent = self._send_some(self._unsent)
        except OSError:
            self._break()
            return
        del self._unsent[:sent]
        self._answers.release(self._uid, sent)
        if not self._unsent:
            self._loop.remove_writer(self._sock)

    def _break(self) -> None:
        if not self._broken:
            self._broken = True
            self._loop.remove_writer(self._sock)
            self._answers.release(self._uid, len(self._unsent))
            self._unsent.clear()
            self._sock.shutdown(socket.SHUT_RDWR)  # the client and our reader see the end
