"""A small synchronous client of omdiscd's control socket.

The socket speaks as a ZeroMQ ROUTER; we speak ZMTP 3.0 to it ourselves, as its DEALER (https://rfc.zeromq.org/spec/23/, mechanism NULL: a
greeting, READY, then length-prefixed frames).  That is a page of code, and importing pyzmq costs 25 ms, more than all else that
``mosrun true`` does.  The kernel tells omdiscd who we are (SO_PEERCRED), so nothing about that is in the messages.

:mod:`mig.messages.control` has the requests and answers.  Requests are written as words here, and answers are read as its typed maps: the
import of its classes would take longer than all the rest.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from mig import paths, timeouts, wire
from mig.errors import MigError, NoDaemon, NotPermitted

VERSION = 1
MAX_FRAME = 16 << 20
_BUSY = "is it stopped, or the machine overloaded?"
_AT_HOME = "ask at its home, outside of that job"
MORE, LONG, COMMAND = 1, 2, 4
GREETING = b"\xff" + bytes(8) + b"\x7f" + bytes([3, 0]) + b"NULL".ljust(20, b"\0") + bytes(32)


class Lost(Exception):
    """The connection to omdiscd broke before its answer arrived, so the request may or may not have been carried out."""


class Client:
    """A connection to the local omdiscd; a context manager.  Raises :class:`NoDaemon` when nothing takes the connection in time."""

    def __init__(self, path: Path | None = None, *, timeout: float | None = None) -> None:
        self._path = path or paths.CONTROL
        timeout = timeout or timeouts.CONNECTED()
        self._ids = 0
        self._buffer = bytearray()
        self._sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._sock.settimeout(timeout)
        try:
            self._sock.connect(os.fspath(self._path))
            self._greet(time.monotonic() + timeout)
        except PermissionError as e:
            self._sock.close()
            raise NotPermitted(f"may not open {self._path}: {e.strerror}") from e
        except (OSError, Lost) as e:
            self._sock.close()
            if paths.in_cell():
                raise NoDaemon("this is part of a job that was moved to another machine, with no access to omdiscd", hint=_AT_HOME) from e
            if isinstance(e, TimeoutError):
                raise NoDaemon(f"omdiscd does not answer on this machine ({self._path})", hint=_BUSY) from e
            raise NoDaemon(f"omdiscd is not running on this machine ({self._path})", hint="start it as root: omdiscd") from e

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._sock.close()

    def call(self, op: str, *, wait: float | None = None, **args: Any) -> Any:
        """Send a request and return its final answer, a typed map.

        Raises the daemon's :class:`MigError`, or :class:`NoDaemon` if it does not answer within ``wait`` seconds.
        """
        wait = wait or timeouts.ANSWERED()
        for reply in self.stream(op, wait=wait, **args):
            if reply is not None and not reply.get("more"):
                return reply
        raise NoDaemon(f"omdiscd did not answer within {wait:g} s", hint=_BUSY)

    def stream(self, op: str, *, wait: float | None = None, tick: float | None = None, **args: Any) -> Iterator[dict[str, Any] | None]:
        """Send a request, and yield each item and then the final answer (the one without ``more``).

        Yield None after ``tick`` seconds without an item, so that the caller can show progress. Stop without an answer after ``wait``
        seconds. Raises the daemon's :class:`MigError`, or :class:`Lost` if the connection breaks.
        """
        self._ids += 1
        self._send(0, wire.dumps({"v": VERSION, "id": self._ids, "op": op, **args}))
        end = None if wait is None else time.monotonic() + wait
        while True:
            now = time.monotonic()
            if end is not None and now >= end:
                return
            until = min((t for t in (end, now + tick if tick else None) if t is not None), default=None)
            try:
                reply = self._receive(until)
            except TimeoutError:
                yield None
                continue
            if reply.get("id") not in (self._ids, None):  # None: the whole connection is refused
                continue  # the rest of an earlier stream
            if not reply.get("more") and not reply.get("ok", False):
                raise MigError.from_wire(reply.get("error"))
            yield reply
            if not reply.get("more"):
                return

    # -- ZMTP ---------------------------------------------------------------------------------------------------------------------

    def _greet(self, until: float) -> None:
        ready = b"\x05READY" + b"\x0bSocket-Type" + struct.pack(">I", 6) + b"DEALER" + b"\x08Identity" + struct.pack(">I", 0)
        self._write(GREETING)
        self._send(COMMAND, ready)
        theirs = self._peek(64, until)
        del self._buffer[:64]
        if theirs[0] != 0xFF or theirs[10] < 3 or theirs[12:16] != b"NULL":
            raise Lost("not a ZeroMQ socket of our kind")
        flags, body = self._frame(until)
        if not flags & COMMAND or not body.startswith(b"\x05READY"):
            raise Lost("refused by the daemon")

    def _send(self, flags: int, body: bytes) -> None:
        head = struct.pack(">BB", flags, len(body)) if len(body) < 256 else struct.pack(">BQ", flags | LONG, len(body))
        self._write(head + body)

    def _write(self, data: bytes) -> None:
        try:
            self._sock.sendall(data)
        except (BrokenPipeError, ConnectionResetError):
            pass  # the next read finds omdiscd's refusal, or raises Lost

    def _peek(self, n: int, until: float | None) -> bytes:
        """Return the next ``n`` bytes without consuming them, so that a ``TimeoutError`` loses nothing."""
        while len(self._buffer) < n:
            left = None if until is None else until - time.monotonic()
            if left is not None and left <= 0:
                raise TimeoutError
            self._sock.settimeout(left)
            try:
                data = self._sock.recv(65536)
            except ConnectionResetError:
                data = b""
            if not data:
                raise Lost("omdiscd closed the connection")
            self._buffer += data
        return bytes(self._buffer[:n])

    def _frame(self, until: float | None) -> tuple[int, bytes]:
        long = self._peek(1, until)[0] & LONG
        head = self._peek(9 if long else 2, until)
        length = int(struct.unpack(">Q", head[1:])[0]) if long else head[1]
        if length > MAX_FRAME:
            raise Lost(f"a frame of {length} bytes")
        whole = self._peek(len(head) + length, until)
        del self._buffer[: len(whole)]
        return whole[0], whole[len(head) :]

    def _receive(self, until: float | None) -> dict[str, Any]:
        parts: list[bytes] = []
        while True:
            flags, body = self._frame(until)
            if flags & COMMAND:
                if body.startswith(b"\x04PING"):
                    self._send(COMMAND, b"\x04PONG" + body[7:])  # 2 bytes of time to live come before the context
                continue
            parts.append(body)
            if not flags & MORE:
                break
        reply = wire.loads(parts[-1])
        if not isinstance(reply, dict):
            raise Lost("the daemon's answer is not a map")
        return reply
