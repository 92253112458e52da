"""One request connection of a mount.  Its thread reads FUSE requests, dispatches them and sends the replies."""

from __future__ import annotations

import contextlib
import errno
import logging
import socket
import threading
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Protocol

from mig.homefs import protocol as p
from mig.homefs.coherence import late_replies
from mig.homefs.coherence.cached_metadata import StaleEntryError
from mig.homefs.coherence.dir_watch import NameChange
from mig.homefs.coherence.invalidate import Invalidator
from mig.homefs.coherence.renames import RenamedDirectories
from mig.homefs.credentials import Credentials, Groups
from mig.homefs.guest import READS, WRITES, Guest, Key, is_own_file
from mig.homefs.operations import Operations
from mig.homefs.replies import ReplySender
from mig.homefs.request import AS_GUEST, AS_ROOT, IN_ORDER, MAKES_NAME, UNLOCKED, Deferred, ErrorWithBody, NameTaken, Request
from mig.kernel import libc
from mig.kernel.filelocks import F_UNLCK

log = logging.getLogger(__name__)

_CLOSES = (p.FLUSH, p.RELEASE, p.RELEASEDIR)
_MAY_WAIT = (p.RELEASE, p.FORGET)
_REMOVES = (p.UNLINK, p.RMDIR, p.RENAME, p.RENAME2)
_BATCH = 16


class Rights(Protocol):
    """The guest's identity, and the access that it has to files because it already holds them."""

    @property
    def guest(self) -> Guest: ...
    def access(self, key: Key) -> int | None: ...
    def holds(self, key: Key) -> bool | None: ...
    def refuse(self, what: str) -> None: ...
    def uses(self, node: int) -> None: ...


class ReplyOrder(Protocol):
    """The mount's interface for ordering replies after the invalidations that changes at home have caused, and for write-behind."""

    fenced: bool
    invalidator: Invalidator
    operations: Operations
    renames: RenamedDirectories

    def process_changes(self) -> None: ...
    def postpone_changes(self, own: Collection[NameChange] = ()) -> bool: ...
    def is_coherent(self) -> bool: ...
    def has_pending_entries(self) -> bool: ...
    def may_tell_of_rename(self, node: int) -> bool: ...
    def in_order(self, answer: Callable[[], None], *, locked: bool = True) -> None: ...
    def after_aliases(self, directories: Collection[int], answer: Callable[[], None]) -> None: ...
    def restart_lookup(self, answer: Callable[[], None], *, locked: bool, node: int = 0) -> None: ...
    def delegate_locks(self, node: int, body: bytes, unique: int) -> bool: ...
    def note_lock_request(self) -> bool: ...
    def locked(self, node: int) -> None: ...
    def abort(self, node: int, error: Exception) -> None: ...


class Channel:
    """The server's end of one request connection.  Call :meth:`run` in a dedicated thread, whose credentials and umask it changes."""

    def __init__(self, sock: socket.socket, groups: Groups, rights: Rights, home: ReplyOrder) -> None:
        self._sock, self._groups, self._rights, self._home = sock, groups, rights, home
        self._guest = rights.guest
        self._replies = ReplySender(sock)
        self._thread = 0
        self._has_postponed = False  # change events, which are processed while the host handles our replies

    def run(self, on_partial: Callable[[memoryview], None]) -> None:
        """Serve requests until the peer closes.  Raises ``OSError`` if the connection breaks, ``EOFError`` if it ends within a message.

        ``on_partial`` gets what has arrived of a request that is still incomplete.
        """
        libc.unshare(libc.CLONE_FS)  # an umask of our own
        credentials, request = Credentials(self._groups, self._guest), Request()
        buffer = p.lazy_buffer(2 * p.MAX_MESSAGE)
        have, self._thread = 0, threading.get_ident()
        while n := self._sock.recv_into(buffer[have:] if have else buffer):
            have += n
            pos = 0
            later: list[memoryview] = []
            while have - pos >= p.IN_HEADER.size:
                length, op = p.LENGTH_AND_OPCODE.unpack_from(buffer, pos)
                if not p.IN_HEADER.size <= length <= p.MAX_MESSAGE:
                    raise OSError(errno.EPROTO, f"a message of {length} bytes")
                if have - pos < length:
                    on_partial(buffer[pos:have])
                    break
                if op in _MAY_WAIT and _may_wait(buffer[pos:have], length, op):
                    later.append(buffer[pos : pos + length])
                else:
                    self._dispatch(buffer[pos : pos + length], request, credentials)
                pos += length
            for message in later:
                self._dispatch(message, request, credentials)
            self._home.operations.nodes.end_request()
            if self._replies.delayed:
                self._replies.sendall()
            if self._has_postponed:
                self._has_postponed = False
                self._home.process_changes()
            if pos == have:
                have = 0
            elif pos:
                buffer[: have - pos] = buffer[pos:have]
                have -= pos
        if have:
            raise EOFError("the connection ended within a message")

    def _dispatch(self, m: memoryview, r: Request, credentials: Credentials) -> None:
        if self._home.fenced:
            raise EOFError("the guest runs elsewhere now")
        _, op, r.unique, r.node, uid, gid, r.pid, _, r.cache = p.IN_HEADER.unpack_from(m)
        r.uid, r.changes = uid, ()
        r.body = m[p.IN_HEADER.size :]
        if delayed := len(self._replies.delayed):  # more acknowledged writes may be waiting for room in the window
            self._replies.sendall() if delayed >= _BATCH or r.cache & p.IS_ANSWERED else self._replies.send_soon()
        if r.cache & p.IS_ANSWERED:
            self._execute_answered(op, r, gid, credentials)
            self._home.operations.nodes.end_request()
            return
        try:
            do = self._home.operations.table.get(op)
            if do is None:
                self._special(op, r, credentials)
                return
            if op in IN_ORDER and not (op in MAKES_NAME and uid and self._postpone()):
                self._home.process_changes()  # the host may have used a directory entry that home has just changed
            began = time.monotonic()
            if op in AS_GUEST:
                self._become_guest(uid, gid, credentials)
            elif op in AS_ROOT:
                credentials.become(0, 0)
            try:
                reply = do(r)
            except PermissionError:
                beyond = self._retry_as_root(op, r, uid, credentials)
                if beyond is None:
                    raise
                reply = beyond
            finally:
                self._home.operations.nodes.end_request()
        except StaleEntryError:
            self._home.restart_lookup(partial(self._fail_late, r.unique, errno.ESTALE), locked=op not in UNLOCKED, node=r.node)
        except NameTaken as e:
            self._in_order(op, uid, r.node, partial(self._answer_late, op, r.unique, began, e.entry))
        except ErrorWithBody as e:
            self._in_order(op, uid, r.node, partial(self._fail_late, r.unique, e.errno or errno.EIO, e.body))
        except OSError as e:
            if op in IN_ORDER:
                self._in_order(op, uid, r.node, partial(self._fail_late, r.unique, e.errno or errno.EIO))
            else:
                self._reply(r.unique, e.errno or errno.EIO)
        except Exception:  # a malformed message or a bug: only this request fails
            log.exception("request %d failed", op)
            self._reply(r.unique, errno.EIO)
        else:
            if isinstance(reply, Deferred):
                answer = partial(self._answer_late, op, r.unique, began, reply.reply)
                reply.begin(partial(self._after_read, uid, r.node, answer) if op == p.READ else answer)
            elif r.changes and uid and self._postpone(r.changes):
                self._answer(r, reply)
            elif op in IN_ORDER and isinstance(reply, bytes) and not self._home.is_coherent():
                if op == p.LOOKUP and self._home.has_pending_entries():  # this reply cannot wait, but the GETATTR of a stat(2) can
                    reply = p.with_expired_attributes(reply)
                answer = partial(self._answer_late, op, r.unique, began, reply)
                if op in _REMOVES:
                    target = p.U64.unpack_from(r.body)[0] if op in (p.RENAME, p.RENAME2) else r.node
                    answer = partial(self._home.after_aliases, (r.node, target), answer)
                self._in_order(op, uid, r.node, answer)
            elif op == p.READ and self._home.may_tell_of_rename(r.node):
                data = bytes(r.data[:reply]) if isinstance(reply, int) else reply
                self._after_renames(uid, r.node, partial(self._answer_late, op, r.unique, began, data))
            else:
                self._answer(r, reply)

    def _postpone(self, own: Collection[NameChange] = ()) -> bool:
        self._has_postponed = True
        return self._home.postpone_changes(own)

    def _in_order(self, op: int, uid: int, node: int, answer: Callable[[], None]) -> None:
        """Call ``answer`` when the host has caught up with home. The keeper's lookups after a rename take locks."""
        is_locked = op not in UNLOCKED and op not in (p.SETLK, p.SETLKW)
        if op not in (p.RENAME, p.RENAME2):  # one between directories excludes any other move of a dentry
            answer = partial(self._after_renames, uid, node, answer, locked=is_locked)
        self._home.in_order(answer, locked=is_locked)

    def _after_read(self, uid: int, node: int, answer: Callable[[], None]) -> None:
        self._after_renames(uid, node, answer) if self._home.may_tell_of_rename(node) else answer()

    def _after_renames(self, uid: int, node: int, answer: Callable[[], None], *, locked: bool = False) -> None:
        """Call ``answer`` when the host has followed home's renames, or at once if the request may be CRIU's or part of that lookup."""
        o, renames = self._home.operations, self._home.renames
        if not renames.are_pending:
            return answer()
        path = o.nodes.known_path(node)
        if not uid and not (self._guest.privileged and o.arrival.is_restored and not renames.passes_through(path)):
            return answer()
        renames.after_if_unrelated(node, path, answer) if locked else renames.after(answer)

    def _become_guest(self, uid: int, gid: int, credentials: Credentials) -> None:
        who = self._guest.act_as(uid, gid)
        if who is None:
            self._rights.refuse(f"asks for home's files as user {uid}, group {gid}, which the guest is not")
            raise PermissionError(errno.EACCES, "not the guest")
        credentials.become(*who)

    def _execute_answered(self, op: int, r: Request, gid: int, credentials: Credentials) -> None:
        """Execute a request that the host's relay has reported as successful.  If it fails, end the mount by raising ``EOFError``."""
        try:
            if op in (p.SETLK, p.SETLKW):
                self._home.operations.locks.set_delegated(r.node, r.body, partial(credentials.become, 0, 0))
            elif op in (p.WRITE, p.SETATTR):
                self._become_guest(r.uid, gid, credentials)
                self._home.operations.table[op](r)
            elif op in _CLOSES:
                self._home.operations.table[op](r)
            else:
                raise OSError(errno.EPROTO, f"request {op} is never delegated")
        except Exception as e:
            if op in _CLOSES:  # no data is lost, and the kernel ignores the result of a RELEASE anyway
                log.exception("request %d failed", op)
                return
            self._home.abort(r.node, e)
            raise EOFError("a request that the host had acknowledged has failed") from e
        if r.unique & p.DROP_ALL:
            self._reply(p.SYNC_NUMBER | p.DROP_ALL, 0)

    def _answer_late(self, op: int, unique: int, began: float, reply: bytes | Callable[[], bytes]) -> None:
        """Send the deferred reply to a request whose execution ``began`` at that monotonic time; callable from any thread."""
        is_built_late = callable(reply)
        try:
            reply = reply if isinstance(reply, bytes) else reply()
        except OSError as e:
            return self._fail_late(unique, e.errno or errno.EIO)
        finally:
            if is_built_late:  # else this may be a thread in the middle of another request
                self._home.operations.nodes.end_request()
        is_overtaken = partial(self._home.invalidator.may_have_invalidated, since=began)
        reply = late_replies.shorten(op, reply, time.monotonic() - began, is_overtaken)
        try:
            self._replies.sendall(p.OUT_HEADER.pack(p.OUT_HEADER.size + len(reply), 0, unique) + reply)
        except OSError:
            pass  # the connection is gone, and the mount with it

    def _fail_late(self, unique: int, error: int, body: bytes = b"") -> None:
        """Send a deferred errno; callable from any thread."""
        try:
            self._reply(unique, error, body)
        except OSError:
            pass  # the connection is gone, and the mount with it

    def _retry_as_root(self, op: int, r: Request, uid: int, credentials: Credentials) -> bytes | Deferred | None:
        """Retry a denied request as root if it executes an unreadable program or reopens a held or own file; else return None."""
        out: bytes | Deferred | None
        o, rights = self._home.operations, self._rights
        own = r.node in o.nodes.by_id and not o.nodes.by_id[r.node].lent
        node = r.node
        if op == p.OPEN and own and o.may_execute(r):
            credentials.become(0, 0)
            out = o.open_to_execute(r)
            rights.uses(node)
            return out
        if self._guest.privileged or uid != 0:
            return None
        credentials.become(0, 0)
        out = None
        if op == p.LOOKUP:
            out = o.nodes.lend(r.node, p.name_at(r.body), rights.holds)
        elif op == p.OPEN:
            is_owner = own and is_own_file(o.nodes.get(node).fd, self._guest.uid)
            out = o.open_held(r, (lambda _: READS | WRITES) if is_owner else rights.access)
        elif op == p.OPENDIR:
            out = o.open_held_directory(r, rights.access)
        elif op == p.ACCESS and rights.access(o.nodes.get(r.node).key) is not None:
            out = b""  # CRIU changes to the guest's working directory
        if out is None and op not in (p.GETXATTR, p.LISTXATTR, p.ACCESS):
            rights.refuse("asks as root for more of home's files than the guest may")
        elif op == p.OPEN:
            rights.uses(node)
        return out

    def _special(self, op: int, r: Request, credentials: Credentials) -> None:
        """Handle an opcode outside the dispatch table: one without a reply, a lock request, or an unsupported one (ENOSYS)."""
        nodes, locks = self._home.operations.nodes, self._home.operations.locks
        if op == p.FORGET:
            nodes.forget(r.node, p.U64.unpack_from(r.body)[0])
        elif op == p.BATCH_FORGET:
            for i in range(p.U32.unpack_from(r.body)[0]):
                nodes.forget(*p.FORGET_ONE.unpack_from(r.body, 8 + i * p.FORGET_ONE.size))
        elif op == p.PIN:
            with contextlib.suppress(OSError):  # the next request with this handle tries again, and gets the error
                self._home.operations.handles.pin(p.U64.unpack_from(r.body)[0])
        elif op == p.RETURN_LOCKS:
            locks.return_delegation(r.unique)
        elif op == p.INTERRUPT:
            locks.interrupt(p.U64.unpack_from(r.body)[0])
        elif op in (p.SETLK, p.SETLKW):
            credentials.become(0, 0)
            node, unique, uid, wanted = r.node, r.unique, r.uid, bytes(r.body) if r.cache & p.WANTS_DELEGATION else b""
            acquires = p.LK_IN.unpack_from(r.body)[4] != F_UNLCK
            if self._home.note_lock_request():
                self._reply(p.SYNC_NUMBER | p.DROP_ALL, 0)

            def answer(error: int) -> None:
                if acquires and not error:
                    self._home.locked(node)
                mark = p.DELEGATED if wanted and not error and self._home.delegate_locks(node, wanted, unique) else 0
                self._in_order(op, uid, node, partial(self._fail_late, unique | mark, error))

            locks.ask(r.node, r.body, unique, answer, wait=op == p.SETLKW)
        else:
            self._reply(r.unique, errno.ENOSYS)

    def _reply(self, unique: int, error: int, body: bytes = b"") -> None:
        """Send a reply with an errno, or 0.  The ``body`` of an error is for the relay."""
        message = p.OUT_HEADER.pack(p.OUT_HEADER.size + len(body), -error, unique) + body
        if unique & (p.PREFETCH_NUMBER | p.SYNC_NUMBER) and not unique & p.DROP_ALL and threading.get_ident() == self._thread:
            self._replies.delay(message)
        else:
            self._replies.sendall(message)

    def _answer(self, r: Request, reply: bytes | int) -> None:
        if not isinstance(reply, int):
            return self._reply(r.unique, 0, reply)
        n = p.OUT_HEADER.size + reply
        p.OUT_HEADER.pack_into(r.buffer, 0, n, 0, r.unique)
        self._replies.sendall(r.buffer[:n])


def _may_wait(messages: memoryview, length: int, op: int) -> bool:
    """Return whether the first of ``messages``, a RELEASE or FORGET of that ``length``, may be executed after those that came with it.

    No process waits for either.  But a FORGET may free a deleted file's space, which only another UNLINK is sure not to need.
    """
    if op == p.RELEASE:
        return not p.IN_HEADER.unpack_from(messages)[-1] & p.IS_ANSWERED
    rest = messages[length:]
    return len(rest) >= p.IN_HEADER.size and p.LENGTH_AND_OPCODE.unpack_from(rest) == (len(rest), p.UNLINK)
