"""Signed TLS handshake messages, which keep a root process from parsing what a stranger has sent.

Both ends of a memory transfer already share a random token. Each flight of their handshake is sent with an HMAC under that token, and
reaches OpenSSL only if the HMAC is right, as with OpenVPN's ``tls-auth``. Each HMAC also covers the previous one, so that a flight
cannot be reflected or reordered.
"""

from __future__ import annotations

import hmac
import socket
import struct
import time

from mig import wire

MARK = b"H"
"""The first byte of a flight. No TLS record begins with it."""
_HEAD = struct.Struct("<cH32s")


class SignedHandshake:
    """One end of a handshake on the blocking socket ``tcp``, which must complete within ``seconds``."""

    def __init__(self, tcp: socket.socket, token: bytes, seconds: float) -> None:
        self._tcp, self._token, self._deadline = tcp, token, time.monotonic() + seconds
        self._previous = bytes(32)

    def sendall(self, flight: bytes) -> None:
        """Sign and send one flight. Raises ``OSError``."""
        self._limit()
        self._tcp.sendall(_HEAD.pack(MARK, len(flight), self._sign(flight)) + flight)

    def receive(self) -> bytes:
        """Return the peer's next flight. Raises ``OSError``, or :class:`wire.WireError` if the peer does not have the token."""
        try:
            mark, size, signature = _HEAD.unpack(wire.recv_exact(self, _HEAD.size))
            flight = bytes(wire.recv_exact(self, size)) if mark == MARK else b""
        except EOFError:
            raise wire.WireError("no encrypted connection: the peer closed the connection") from None
        if not hmac.compare_digest(signature, self._sign(flight)):
            raise wire.WireError("no encrypted connection: the handshake is not signed with this transfer's token")
        return flight

    def recv_into(self, buffer: bytearray | memoryview) -> int:
        """Read like a socket, until the deadline."""
        self._limit()
        return self._tcp.recv_into(buffer)

    def _limit(self) -> None:
        self._tcp.settimeout(max(self._deadline - time.monotonic(), 1e-3))

    def _sign(self, flight: bytes) -> bytes:
        self._previous = hmac.digest(self._token, self._previous + flight, "sha256")
        return self._previous
