"""COPY_FILE_RANGE: copy_file_range(2) of a guest is executed at home, so the data does not cross the network.

Like a local call, it copies everything unless a signal interrupts it or an error occurs; some programs rely on that.  Where home cannot do
the copy, it replies EOPNOTSUPP, upon which the host's kernel reads and writes the data itself.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from inspect import unwrap

from mig.homefs import protocol as p
from mig.homefs.access_log import Table
from mig.homefs.guest import READS, WRITES
from mig.homefs.handles import OpenFile
from mig.homefs.operations import Deferred, Operations, Request
from mig.kernel import portable

STEP = p.MAX_WRITE
"""Bytes copied between two checks for an interrupt.  A longer copy runs in a thread of its own."""
_CANNOT = (errno.EXDEV, errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS)
"""Errors with which home's kernel declines to copy between two files that can still be read and written."""


@dataclass(slots=True, eq=False)
class _Copy:
    """One request in progress."""

    write: Request  # the WRITE that each step amounts to; its body is the copy's buffer
    source: OpenFile
    source_offset: int
    target: int  # file handle
    target_offset: int
    length: int  # lowered to ``done`` to end the copy
    done: int = 0
    in_kernel: bool = True


class CopyLayer:
    """The layer of a mount's dispatch table that serves COPY_FILE_RANGE."""

    def __init__(self, operations: Operations, is_bound: Callable[[int], bool]) -> None:
        """``is_bound`` tells whether a file handle shares its offset with processes at home."""
        self._o, self._is_bound = operations, is_bound
        self._stopped = False
        self._lock = threading.Lock()

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a COPY_FILE_RANGE handler."""
        return table | {p.COPY_FILE_RANGE: self._copy}

    def stop(self) -> None:
        """Make all copies end after their current step."""
        self._stopped = True

    def close(self) -> None:
        """End all copies, and wait for a running step."""
        self.stop()
        with self._lock:
            pass

    def _copy(self, r: Request) -> bytes | Deferred:
        fh_in, offset_in, node_out, fh_out, offset_out, length, _ = p.COPY_FILE_RANGE_IN.unpack_from(r.body)
        source, target = self._o.handles.file(fh_in), self._o.handles.file(fh_out)
        if source.generated or target.generated or self._is_bound(fh_in) or self._is_bound(fh_out):
            raise OSError(errno.EOPNOTSUPP, "the offsets of these files are not the host's")
        # After the copy the host's kernel discards the pages at both ends of the range, even if a mapping has dirtied them meanwhile.
        if READS | WRITES in self._o.handles.modes(target.key):
            raise OSError(errno.EOPNOTSUPP, "the target may be mapped")
        write = replace(r, node=node_out, body=memoryview(b""), cache=0)  # its reply is not sent, and can carry no mark
        c = _Copy(write, source, offset_in, fh_out, offset_out, min(length, p.MAX_COPY))
        self._step(c)
        if c.done == c.length:
            return p.WRITE_OUT.pack(c.done, 0)

        def begin(answer: Callable[[], None]) -> None:
            # A new thread has the credentials of this one, the guest's.
            thread = threading.Thread(target=self._finish, args=(c, answer), name="copy", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # out of threads
                thread.run()

        return Deferred(begin, lambda: p.WRITE_OUT.pack(c.done, 0))

    def _finish(self, c: _Copy, answer: Callable[[], None]) -> None:
        try:
            while c.done < c.length and not self._o.locks.is_interrupted(c.write.unique):
                with self._lock:
                    if self._stopped:
                        break
                    self._step(c)
        except OSError:
            pass  # as on Linux, the reply is a short count and the next call gets the error
        finally:
            answer()

    def _step(self, c: _Copy) -> None:
        """Copy up to :data:`STEP` bytes.  The end of the source ends the copy."""
        size = min(STEP, c.length - c.done)
        # A layer that wraps WRITE, such as the undo log's, must see the data, unless it sets ``__wrapped__``.
        n = self._in_kernel(c, size) if c.in_kernel and unwrap(self._o.table[p.WRITE]) == self._o.write else None
        if n is None:
            n = self._through_write(c, size)
        c.done += n
        if not n:
            c.length = c.done

    def _in_kernel(self, c: _Copy, size: int) -> int | None:
        """Let home's kernel copy or share the blocks.  Returns the number of bytes, or None if it declines."""
        try:
            target = self._o.handles.file(c.target).fd
            n = portable.copy_file_range(c.source.fd, target, size, c.source_offset + c.done, c.target_offset + c.done)
        except OSError as e:
            if e.errno not in _CANNOT:
                raise
            c.in_kernel = False
            return None
        self._o.nodes.changed(c.write.node, (c.target_offset + c.done + n) * bool(n))
        return n

    def _through_write(self, c: _Copy, size: int) -> int:
        """Read up to ``size`` bytes and pass them to the WRITE handler.  Returns the number written."""
        if len(c.write.body) < p.READ_IN.size + size:
            c.write.body = memoryview(bytearray(p.READ_IN.size + size))
        if not (n := c.source.read_into(c.write.body[p.READ_IN.size :][:size], c.source_offset + c.done)):
            return 0
        p.READ_IN.pack_into(c.write.body, 0, c.target, c.target_offset + c.done, n, 0, 0, 0, 0)
        reply = self._o.table[p.WRITE](c.write)
        assert isinstance(reply, bytes)
        return int(p.WRITE_OUT.unpack(reply)[0])
