"""The page source's side of the push connection: sends frames with page contents, compressed if worthwhile."""

from __future__ import annotations

import os
import time

from mig.memory import frames
from mig.memory.compression import CodecChooser, Compressor, compress_best
from mig.memory.frames import RAW_LENGTH, Codec, Kind
from mig.trust.direct import Connection, Direct


class Sender:
    """Sends contents over one blocking socket.  One thread at a time."""

    def __init__(self, sock: Connection, *, limit: float = 0.0) -> None:
        """``limit`` is the rate limit that the caller enforces, in bytes per second; 0 for none."""
        self.sock = sock
        cores = os.cpu_count() or 1
        self.chooser = CodecChooser(free_core=os.getloadavg()[0] < cores - 0.5, limit=limit)
        self._packer = Compressor()
        self._waited = 0.0

    def send(self, kind: Kind, index: int, addr: int, contents: bytes | memoryview) -> int:
        """Compress ``contents`` if worthwhile, send them as one frame, and return its size on the wire. Raises ``OSError``."""
        return self.packed(kind, index, addr, len(contents), *compress_best(self._packer, self.chooser, contents))

    def packed(self, kind: Kind, index: int, addr: int, length: int, codec: Codec, payload: bytes | memoryview) -> int:
        """Send one frame whose ``length`` bytes of memory are already encoded with ``codec``; return its size on the wire."""
        if codec == Codec.RAW:
            head = frames.data(kind, index, addr, len(payload))
        else:
            head = frames.data(kind, index, addr, len(payload) + RAW_LENGTH.size, codec) + RAW_LENGTH.pack(length)
        began = time.perf_counter()
        sent = self.sock.sendmsg([head, payload])
        if sent < len(head):
            self.sock.sendall(head[sent:])
            sent = len(head)
        if sent < len(head) + len(payload):
            self.sock.sendall(memoryview(payload)[sent - len(head) :])
        self.sent(len(head) + len(payload), began)
        return len(head) + len(payload)

    def sent(self, size: int, began: float) -> None:
        """Report to the codec chooser that ``size`` bytes were sent since ``began`` (``time.perf_counter``)."""
        now = time.perf_counter()
        waited = now - began
        if isinstance(self.sock, Direct):  # which took its time for encrypting, too
            before, self._waited = self._waited, self.sock.waited
            waited = self._waited - before
        self.chooser.sent(size, waited, now)
