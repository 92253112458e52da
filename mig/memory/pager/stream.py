"""Zero-copy reception of page frames: each payload stays in the receive buffer, at a known address."""

from __future__ import annotations

import ctypes
import mmap
import os
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from mig import native, wire
from mig.memory.compression import DecompressionError, Decompressor
from mig.memory.frames import HEAD, MAX_PAYLOAD, PAGE, RAW_LENGTH, Codec, Kind
from mig.trust.direct import Connection, Direct

_SIZE = 2 * MAX_PAYLOAD
_AT_ONCE = (256 << 10) + HEAD.size
"""Bytes of one read, which may delay a page fault. It equals the size of most pre-copy frames, so they need not be moved in the buffer."""
_KEPT = 8 << 20
"""Bytes of memory that :meth:`Stream.keep` stores before it returns to the event loop."""
_WITH_PAYLOAD = (Kind.DATA, Kind.STORE)


class _Kept(ctypes.Structure):
    _fields_ = [("bytes", ctypes.c_uint64), ("have", ctypes.c_uint32), ("error", ctypes.c_int)]


class Frame(NamedTuple):
    """One frame.  ``process``: its index; ``length``: bytes of payload, or pages; ``where``: the payload's address in our memory.

    The payload is valid until the next read.
    """

    addr: int
    length: int
    process: int
    kind: Kind
    codec: Codec
    where: int
    payload: memoryview


class Stream:
    """The receiving side of one connection."""

    def __init__(self, sock: Connection) -> None:
        self.sock = sock
        self._buffer = mmap.mmap(-1, _SIZE)
        self._view = memoryview(self._buffer)
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self._buffer))
        self._have = 0
        self._lacks = 0  # of the frame that has begun

    @property
    def more(self) -> bool:
        """Whether more data may be buffered that poll would not report."""
        return isinstance(self.sock, Direct) and self.sock.more

    def keep(self, files: Mapping[int, int], *, window: int = 0, known: int | None = None, waits: int = 0) -> int:
        """Write incoming STORE frames straight into ``files`` (by process index) in C, and return the bytes of memory written.

        It stops at any other frame, when no data is available, or after :data:`_KEPT` bytes; :meth:`frames` continues from there and
        raises the same errors. With ``window``, each file covers ``2 ** window`` bytes of a process
        (:mod:`mig.memory.checkpoint_pages`). ``known`` is the handle of a fingerprint table in which the pages are recorded.
        ``waits`` is how often it may wait up to 2 ms for more data, which costs far less than a pass of the caller's loop.
        """
        if not isinstance(self.sock, Direct) or not files:
            return 0
        fds = (ctypes.c_int * (max(files) + 1))(*(files.get(n, -1) for n in range(max(files) + 1)))
        done = _Kept(have=self._have)
        keep = native.library().keep_waiting
        ended = keep(self.sock.handle, self._address, fds, len(fds), window, known, _KEPT, waits, ctypes.byref(done))
        self._have, self._lacks, self.sock.more = done.have, 0, done.bytes >= _KEPT
        if done.error:
            raise OSError(done.error, os.strerror(done.error))
        if ended:
            raise EOFError("connection closed by the source")
        return int(done.bytes)

    def frames(self) -> Iterator[Frame]:
        """Read once and yield the complete frames. Raises ``EOFError``, ``OSError``, or :class:`wire.WireError` for an invalid frame."""
        try:
            n = self.sock.recv_into(self._view[self._have : self._have + (min(self._lacks, _AT_ONCE) or _AT_ONCE)])
        except BlockingIOError:
            if self._have < HEAD.size:
                return
            n = 0  # a frame without contents may have been read by :meth:`keep`
        else:
            if not n:
                raise EOFError("connection closed by the source")
        self._have += n
        self._lacks = max(0, self._lacks - n)
        if self._lacks:
            return
        at = 0
        while self._have - at >= HEAD.size:
            addr, length, index, kind, codec = HEAD.unpack_from(self._view, at)
            size = length if kind in _WITH_PAYLOAD else 0
            if size > MAX_PAYLOAD:
                raise wire.WireError(f"a frame of {size} bytes")
            begin = at + HEAD.size
            if self._have - begin < size:
                self._lacks = begin + size - self._have
                break
            yield Frame(addr, length, index, Kind(kind), Codec(codec), self._address + begin, self._view[begin : begin + size])
            at = begin + size
        if at:
            rest = bytes(self._view[at : self._have])
            self._view[: len(rest)] = rest
            self._have = len(rest)

    def close(self) -> None:
        """Close the connection."""
        self.sock.close()


def raw_length(f: Frame) -> int:
    """Return the uncompressed length of a compressed frame; raise :class:`wire.WireError` if it is invalid."""
    length = int(RAW_LENGTH.unpack_from(f.payload)[0]) if f.length >= RAW_LENGTH.size else MAX_PAYLOAD + 1
    if not 0 < length <= MAX_PAYLOAD or length % PAGE or f.addr % PAGE:
        raise wire.WireError(f"a compressed frame of {length} bytes at {f.addr:#x}")
    return length


class Unpacked:
    """A decompressor for frames, with its own output buffer at a known address."""

    def __init__(self) -> None:
        self._unpacker = Decompressor()
        self._room = mmap.mmap(-1, MAX_PAYLOAD)
        self._view = memoryview(self._room)
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self._room))

    def unpack(self, f: Frame, length: int) -> Frame:
        """Return the frame decompressed to ``length`` bytes, valid until the next call. Raises :class:`wire.WireError`."""
        try:
            self._view[:length] = self._unpacker.unpack(f.payload[RAW_LENGTH.size :], f.codec, length)
        except DecompressionError as e:
            raise wire.WireError(str(e)) from e
        return f._replace(length=length, codec=Codec.RAW, where=self._address, payload=self._view[:length])
