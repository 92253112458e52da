"""The frames of a channel connection: pure encode and decode.

A channel is one TCP connection for one pipe or terminal of a guest, between the home agent and the keeper.  A frame is a byte for its kind,
``u32`` length (little endian) and the payload.  Numbers of kinds are never used again for something else.
"""

from __future__ import annotations

import mmap
import struct
from enum import IntEnum
from typing import NamedTuple

MAX_PAYLOAD = 64 << 10
"""Bytes of one frame's payload: also the largest piece that is read from a pipe at once."""
_HEAD = struct.Struct("<BI")
_NUMBER = struct.Struct("<I")
_BUFFER = 5 * MAX_PAYLOAD


class FrameError(ConnectionError):
    """The peer sent an invalid frame."""


class Kind(IntEnum):
    """The type of a frame. *Sender* and *receiver* refer to the direction of the data."""

    DATA = 1  # bytes that were written on the sender's side
    EOF = 2  # nobody can write any more (pipe); an end-of-file character was typed (terminal)
    STOP = 3  # u32 serial: no more data is in flight; the receiver replies ACK at once
    ACK = 4  # u32 serial of a STOP, FIN or SYNC
    CREDIT = 5  # u32: the receiver accepts this many more bytes
    WANT = 6  # the sender has data, and wants CREDIT once a reader waits for it
    BROKEN = 7  # the receiver's side is closed (no pipe reader, terminal hung up); for a socket that we end, with a reason
    FIN = 8  # u32 serial: the guest has exited, and all data was sent
    SYNC = 9  # u32 serial: send all that there is now, then ACK; from a pipe's writer: ACK when all data so far is in the pipe
    TERMIOS = 10  # terminal modes (mig.channels.tty_modes); from home, plus a u32 count of the TERMIOS frames that it has received
    WINSIZE = 11  # struct winsize
    FLUSH = 12  # the guest flushed its unread input
    REST = 13  # terminal input that the guest had not read when it stopped or exited
    PEEK = 14  # u32: no reader is seen waiting; preview up to this many bytes (see mig.channels.preview)
    PREVIEW = 15  # bytes that the sender has and keeps
    CONSUMED = 16  # u32: so many bytes of the PREVIEW were read by the guest
    PART = 18  # a fragment of a socket message, which the next DATA completes; if empty, the sender's side reads no more
    RETRACT = 17  # from the sender: the PREVIEW is stale; from the receiver, always: the guest no longer has it


_KINDS = {kind.value: kind for kind in Kind}


class Frame(NamedTuple):
    """One frame."""

    kind: Kind
    payload: bytes = b""

    @property
    def number(self) -> int:
        """The u32 payload of STOP, ACK, CREDIT, FIN, SYNC, PEEK or CONSUMED. Raises :class:`FrameError` if its length is wrong."""
        if len(self.payload) != _NUMBER.size:
            raise FrameError(f"{self.kind.name} with {len(self.payload)} bytes")
        n: int = _NUMBER.unpack(self.payload)[0]
        return n


def header(kind: Kind, size: int) -> bytes:
    """Return the header of a frame with ``size`` bytes of payload; raise ``ValueError`` if that exceeds :data:`MAX_PAYLOAD`."""
    if size > MAX_PAYLOAD:
        raise ValueError(f"payload of {size} bytes")
    return _HEAD.pack(kind, size)


def number(n: int) -> bytes:
    """Encode ``n`` as a frame's u32 payload."""
    return _NUMBER.pack(n)


class Decoder:
    """An incremental parser that splits a byte stream into frames. It owns the receive buffer, so each payload is copied only once."""

    def __init__(self) -> None:
        self._buffer = memoryview(mmap.mmap(-1, _BUFFER, flags=mmap.MAP_PRIVATE))  # only the pages that get used take memory
        self._filled = 0

    @property
    def has_partial_frame(self) -> bool:
        """Whether the beginning of a frame has been received without its end."""
        return self._filled > 0

    def space(self) -> memoryview:
        """Return the free part of the buffer, into which the caller receives before it calls :meth:`received`."""
        return self._buffer[self._filled :]

    def received(self, n: int) -> list[Frame]:
        """Return the frames that ``n`` more bytes complete; raise :class:`FrameError` on an unknown kind or an excessive length."""
        buffer, filled = self._buffer, self._filled + n
        frames, at = [], 0
        while filled - at >= _HEAD.size:
            kind, length = _HEAD.unpack_from(buffer, at)
            if length > MAX_PAYLOAD:
                raise FrameError(f"frame of {length} bytes announced; the limit is {MAX_PAYLOAD}")
            end = at + _HEAD.size + length
            if filled < end:
                break
            if kind not in _KINDS:
                raise FrameError(f"frame of unknown kind {kind}")
            frames.append(Frame(_KINDS[kind], buffer[at + _HEAD.size : end].tobytes()))
            at = end
        self._filled = filled - at
        if at:
            buffer[: self._filled] = buffer[at:filled]
        return frames
