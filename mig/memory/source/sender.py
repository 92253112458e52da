"""The page source's side of the push connection: frames with the contents of pages, packed where that pays."""

from __future__ import annotations

import os
import time

from mig.memory import frames
from mig.memory.compression import Chooser, Packer, pack_best
from mig.memory.frames import RAW_LENGTH, Codec, Kind
from mig.trust.direct import Connection, Direct


class Sender:
    """Sends contents over one blocking socket.  One thread at a time."""

    def __init__(self, sock: Connection, *, limit: float = 0.0) -> None:
        """``limit``: bytes a second that the caller keeps to; 0 for none."""
        self.sock = sock
        cores = os.cpu_count() or 1
        self.chooser = Chooser(free_core=os.getloadavg()[0] < cores - 0.5, limit=limit)
        self._packer = Packer()
        self._waited = 0.0

    def send(self, kind: Kind, index: int, addr: int, contents: bytes | memoryview) -> int:
        """One frame; returns its bytes on the wire.  Raises ``OSError``."""
        return self.packed(kind, index, addr, len(contents), *pack_best(self._packer, self.chooser, contents))

    def packed(self, kind: Kind, index: int, addr: int, length: int, codec: Codec, payload: bytes | memoryview) -> int:
        """The same for ``length`` bytes that are in ``codec`` already."""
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
        """So many bytes were put on the wire since then (``time.perf_counter``)."""
        now = time.perf_counter()
        waited = now - began
        if isinstance(self.sock, Direct):  # which took its time for encrypting, too
            before, self._waited = self._waited, self.sock.waited
            waited = self._waited - before
        self.chooser.sent(size, waited, now)
