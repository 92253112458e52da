"""Report the appends that go wrong because a host does not know where a file ends while others append to it too.

Home puts an append at the real end, but the host's kernel computes the resulting file offset from its own size. It also splits a write
that is very long, has many buffers or passes its page cache, and turns RWF_APPEND into a write at its own size.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import time
from collections.abc import Callable
from functools import partial, update_wrapper

from mig.homefs import ioctls
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import OVERWROTE_END, REPORT_BURST, REPORT_INTERVAL_S, STALE_END, AskCaller
from mig.homefs.handles import OpenFile
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request
from mig.kernel import procfs

_MAX_BUCKETS = 4096


class AppendLayer:
    """The layer of a mount's dispatch table that compares each append's offset with the size of its file."""

    def __init__(self, operations: Operations, ask: AskCaller) -> None:
        self._o, self._ask = operations, ask
        self._due: dict[tuple[int, int], float] = {}  # by node and thread: a token bucket, as the time from which it has a token
        self._torn: set[int] = set()

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped WRITE handler."""
        return table | {p.WRITE: update_wrapper(partial(self._write, table[p.WRITE]), table[p.WRITE])}

    def _write(self, inner: Do, r: Request) -> bytes | int | Deferred:
        handle, offset, size, flags, _, status_flags, _ = p.READ_IN.unpack_from(r.body)
        if flags & p.WRITE_CACHE or r.cache & p.IS_ANSWERED:
            return inner(r)
        node, appends = self._o.nodes.get(r.node), status_flags & os.O_APPEND
        if not appends and offset != node.host_size:
            return inner(r)
        end = os.fstat((f := self._o.handles.file(handle)).fd).st_size
        reply = inner(r)
        if reply != (complete := p.WRITE_OUT.pack(size, 0)) or f.generated:
            return reply
        if appends:
            self._check_torn(f, offset, size, end, is_direct=bool(flags & p.LOCKOWNER))
        if (offset != end if appends else offset < end) and self._o.keeper_answers and self._take_token((node.id, r.pid)):
            what = STALE_END if appends else OVERWROTE_END
            return Deferred(partial(self._after_query, what, r.pid, f, node.number, offset + size), complete)
        return reply

    def _after_query(self, what: str, tid: int, f: OpenFile, ino: int, offset: int, answer: Callable[[], None]) -> None:
        def heard(may_be_split: bool) -> None:
            if may_be_split:
                self._warn_torn(f)
            answer()

        self._ask(what, tid, ino, heard, str(offset))

    def _warn_torn(self, f: OpenFile) -> None:
        if f.node not in self._torn:
            self._torn.add(f.node)
            with contextlib.suppress(FileNotFoundError):  # the mount has ended
                self._o.warn(ioctls.describe_split_append(procfs.readlink(f"/proc/self/fd/{f.fd}")))

    def _take_token(self, bucket: tuple[int, int]) -> bool:
        now = time.monotonic()
        full = now - REPORT_BURST * REPORT_INTERVAL_S
        if (due := max(self._due.get(bucket, full), full)) > now:
            return False
        if len(self._due) > _MAX_BUCKETS:
            self._due.clear()
        self._due[bucket] = due + REPORT_INTERVAL_S
        return True

    def _check_torn(self, f: OpenFile, offset: int, size: int, end: int, *, is_direct: bool) -> None:
        """Warn, once for each file, if another process has appended between two parts of what may be one write(2)."""
        if f.split is not None and f.split[0] == offset and f.split[1] != end:
            self._warn_torn(f)
        fills_page = not is_direct and size < mmap.PAGESIZE and (offset + size) % mmap.PAGESIZE == 0
        f.split = (offset + size, end + size) if fills_page or size > p.MAX_WRITE - mmap.PAGESIZE else None
