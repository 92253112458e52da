"""What the gate (:mod:`.gate`) must know of ZMTP 3 (https://rfc.zeromq.org/spec/23/) to count what passes; libzmq speaks the protocol."""

from __future__ import annotations

import socket
import struct

from mig import wire

MORE, LONG, COMMAND = 1, 2, 4
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
_READY = b"\x05READY"
_SIGNIFICANT = (0, 9, 10, *range(12, 32))
"""Offsets in a greeting: signature, major version, mechanism."""


class ProtocolError(Exception):
    """The client does not speak ZMTP 3 with the NULL mechanism."""


def frame(body: bytes, flags: int = 0) -> bytes:
    """Return ``body`` prefixed with its ZMTP frame header."""
    return (struct.pack(">BB", flags, len(body)) if len(body) < 256 else struct.pack(">BQ", flags | LONG, len(body))) + body


async def header(sock: socket.socket) -> tuple[bytes, int]:
    """Read a frame's header, whose first byte is the flags; returns it and the length of the body."""
    head = bytes(await wire.arecv_exact(sock, 2))
    if head[0] & LONG:
        head += await wire.arecv_exact(sock, 7)
    return head, int.from_bytes(head[1:], "big")


def check_greeting(start: bytes) -> None:
    """Raise :class:`ProtocolError` unless ``start`` is a prefix of a ZMTP 3 greeting. libzmq also accepts older versions, whose frames
    differ.
    """
    if any(start[i] != GREETING[i] for i in _SIGNIFICANT if i < len(start)):
        raise ProtocolError("not ZMTP 3 with the NULL mechanism")


def socket_type(command: bytes) -> bytes:
    """Return the Socket-Type property of a READY command. Raises :class:`ProtocolError` if there is none."""
    at = len(_READY)
    while command.startswith(_READY) and at < len(command):
        name_end = at + 1 + command[at]
        end = name_end + 4 + int.from_bytes(command[name_end : name_end + 4], "big")
        if command[at + 1 : name_end].lower() == b"socket-type":
            return command[name_end + 4 : end]
        at = end
    raise ProtocolError("no READY command with a socket type")


def ready(kind: bytes, identity: bytes) -> bytes:
    """Build the frame of a READY command with socket type ``kind`` and ``identity``."""
    properties = ((b"\x0bSocket-Type", kind), (b"\x08Identity", identity))
    return frame(_READY + b"".join(name + struct.pack(">I", len(value)) + value for name, value in properties), COMMAND)


def is_heartbeat(command: bytes) -> bool:
    """Return whether ``command`` is a PONG, or a PING with its time to live."""
    return command.startswith(b"\x04PONG") or (command.startswith(b"\x04PING") and len(command) >= 7)
