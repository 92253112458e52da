"""Calls by name on a file that the guest has open, while the host may still reach it through a stale directory entry.

The request is the same for stat(2) and fstat(2), or chmod(2) and fchmod(2).  A call by name needs ESTALE, upon which the host repeats its
lookup (:mod:`mig.homefs.coherence.stale_entries`); a call on a descriptor would fail with it.  So the keeper is asked which one it is.

It is also asked for the path of such a call if the file has one on a mount that forbids it (:mod:`.mount_flags`).
"""

from __future__ import annotations

import errno
import logging
import queue
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from mig.homefs import protocol as p
from mig.homefs import threads
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import BY_NAME, USES_PATH, AskCaller
from mig.homefs.coherence.cached_metadata import StaleEntryError
from mig.homefs.operations import Operations
from mig.homefs.request import IN_ORDER, UNLOCKED, Deferred, Request
from mig.homefs.special.mount_flags import MountFlagLayer

log = logging.getLogger(__name__)

_CHANGES = (p.SETATTR, p.LINK, p.SETXATTR, p.REMOVEXATTR)
_AMBIGUOUS = (*_CHANGES, p.GETATTR, p.ACCESS, p.GETXATTR, p.LISTXATTR)
_HAS_HANDLE = {p.GETATTR: p.GETATTR_FH, p.SETATTR: p.FATTR_FH}
"""The flag, in the first word of a request, that shows a call on a descriptor."""


class OpenNameLayer:
    """The layer of a mount's dispatch table that tells calls by name from calls on a descriptor.

    ``in_order`` and ``restart_lookup`` are those of :class:`mig.homefs.mount.Mount`.
    """

    def __init__(
        self, operations: Operations, ask: AskCaller, in_order: Callable[..., None], restart_lookup: Callable[..., None],
        mount_flags: MountFlagLayer,
    ) -> None:  # fmt: skip
        self._refused_paths = mount_flags.refused_paths
        self._o, self._ask, self._in_order, self._restart_lookup = operations, ask, in_order, restart_lookup
        self._executing = threading.Lock()
        self._is_closed = False

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handlers of this layer."""
        return table | {op: partial(self._handle, op, table[op]) for op in _AMBIGUOUS}

    def close(self) -> None:
        """Wait for a request that is being executed, and execute no further one."""
        with self._executing:
            self._is_closed = True

    def _handle(self, op: int, inner: Do, r: Request) -> bytes | int | Deferred:
        is_stale = self._o.nodes.is_open_under_stale_name(p.U64.unpack_from(r.body)[0] if op == p.LINK else r.node)
        refused = self._refused_paths(op, r) if op in _CHANGES else {}
        if not is_stale and not refused:
            return inner(r)
        if r.uid == 0 or not self._o.keeper_answers:  # the keeper cannot answer while it waits for a request of its own
            return inner(r)
        if r.cache & p.IS_ANSWERED or (op in _HAS_HANDLE and p.U32.unpack_from(r.body)[0] & _HAS_HANDLE[op]):
            return inner(r)
        r = replace(r, body=memoryview(bytes(r.body)), cache=r.cache & ~p.WANTS_NEIGHBOURS)
        return self._after_query(op, r, partial(self._execute, inner, r, refused, is_stale=is_stale))

    def _after_query(self, op: int, r: Request, execute: Callable[[], bytes | Deferred]) -> Deferred:
        result: bytes | Callable[[], bytes] | OSError = b""

        def work(answer: Callable[[], None]) -> None:
            nonlocal result
            try:
                done = execute()
            except StaleEntryError as e:
                result = e
                return self._restart_lookup(answer, locked=op not in UNLOCKED, node=r.node)
            except OSError as e:
                result = e
            except Exception:  # a malformed message or a bug: only this request fails
                log.exception("request %d failed", op)
                result = OSError(errno.EIO, "the request failed")
            else:
                if isinstance(done, Deferred):
                    result = done.reply
                    done.begin(answer)
                    return
                result = done
            self._in_order(answer, locked=op not in UNLOCKED) if op in IN_ORDER else answer()

        def reply() -> bytes:
            if isinstance(result, OSError):
                raise result
            return result if isinstance(result, bytes) else result()

        # A new thread inherits this one's credentials, the guest's.  This one must keep serving, or the keeper's answer may be held.
        return Deferred(partial(threads.start, "named", work), reply)

    def _execute(self, inner: Do, r: Request, refused: dict[str, int], *, is_stale: bool) -> bytes | Deferred:
        """Ask the keeper, and execute the request unless it is by a stale name or a ``refused`` path.  Raises ``OSError``."""
        answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
        if is_stale:
            self._ask(BY_NAME, r.pid, 0, answers.put)
            if answers.get():
                raise StaleEntryError
        for path, error in refused.items():
            self._ask(USES_PATH, r.pid, 0, answers.put, path)
            if answers.get():
                raise OSError(error, "the mount of that path forbids it")
        with self._executing:
            if self._is_closed:
                raise OSError(errno.EIO, "the mount has ended")
            done = inner(r)
        assert not isinstance(done, int)
        return done
