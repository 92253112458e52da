"""Home's ends of the guest's *externals*: the pipes, terminals and sockets that it shares with processes at home.

They are opened once, and attached to the new cell after each move.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import fcntl
import itertools
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Collection
from functools import partial

from mig import name_service
from mig.agent.listener import KeeperListener
from mig.agent.resources import private_offsets, system_log
from mig.agent.resources.eof_gate import EofGates
from mig.agent.resources.service_marks import ServiceMarks
from mig.agent.resources.sssd_connections import SssdConnections
from mig.channels import logs, unread_input
from mig.channels.desktop import RemoteClientFilter
from mig.channels.home_input import HomeInput
from mig.channels.home_output import HomeOutput
from mig.channels.home_pipe import HomePipe, home_pipe
from mig.channels.home_terminal import HomeTerminal
from mig.channels.late_writers import LateWriters
from mig.channels.mirror import HomeMirror
from mig.channels.records import interleaved
from mig.channels.sockets import SocketEnd
from mig.errors import MoveFailed
from mig.inspect.outer_terminals import CONTROLLING
from mig.kernel import libc, procfs
from mig.model import FIRST_REMOTE_ID, External, ProcessFacts, twin_key
from mig.semaphores.home import HomeSemaphores

log = logging.getLogger(__name__)


class DescriptorClosed(MoveFailed):
    """A descriptor was closed between the inspection of the process and its duplication; inspecting it again helps."""


class Externals:
    """The proxied pipes, terminals and service connections of the process ``pid``.

    * ``on_closed(holders)``: the guest has closed its last descriptor of an external; ``holders`` are its [pid, fd] pairs at home.
    * ``on_foreground(bool)``: the deputy's process group has gained or lost the terminal.
    * ``on_differs(external, at, text)``: after a :meth:`rewind` the guest's output differs from what was delivered before, from ``at``
      bytes after the checkpoint mark on. Called at most once for each external and rewind.
    * ``warn(text)``: the user needs a warning.
    """

    def __init__(
        self,
        pid: int,
        on_closed: Callable[[list[list[int]]], None],
        on_foreground: Callable[[bool], None],
        on_differs: Callable[[int, int, str], None] = lambda external, at, text: None,
        on_refused: Callable[[str, bool], object] = lambda why, has_lost_data: log.warning(why),
        warn: Callable[[str], object] = log.warning,
    ) -> None:
        self.pid, self._on_closed, self._on_foreground, self._on_differs = pid, on_closed, on_foreground, on_differs
        self._ends: dict[int, HomePipe | HomeTerminal | SocketEnd] = {}
        self.on_refused = on_refused
        """Called with a message for the user when a connection to a service fails, and with whether data of the guest's is lost."""
        self._made = itertools.count(FIRST_REMOTE_ID)
        self.terminal: HomeTerminal | None = None
        """The controlling terminal among them."""
        self._files: dict[int, int] = {}  # index of a shared file -> our copy of its descriptor
        self._left_at: dict[int, int] = {}
        self._private: list[procfs.Descriptor] = []
        self.service_marks = ServiceMarks()
        self.semaphores = HomeSemaphores(self)
        self.unaware: dict[int, bool] = {}
        """See :attr:`mig.messages.home.Exit.unaware`."""
        self.aware: list[int] = []
        """See :attr:`mig.messages.home.Exit.aware`."""
        self._warn = warn
        self._late_writers = LateWriters(warn)
        self.eof_gates, self.sssd = EofGates(), SssdConnections()
        self._eof_deferrals = 0

    def open(self, facts: ProcessFacts) -> None:
        """Duplicate the descriptors, and close those of an earlier attempt.  Raises :class:`DescriptorClosed`, :class:`MoveFailed`."""
        self.close()
        self._made = itertools.count(max([next(self._made), *(e.id + 1 for e in facts.externals)]))  # a checkpoint has such IDs too
        try:
            for e in facts.externals:
                self._ends[e.id] = self._open(e)
            for i, f in enumerate(facts.shared_files):
                self._files[i] = libc.pidfd_getfd(f.pid, f.fd)
            self.semaphores.open(facts.tree, facts.semaphores)
        except OSError as e:
            self.close()
            kind = DescriptorClosed if e.errno in _CLOSED else MoveFailed
            hint = "it may have just closed that descriptor: try again"
            raise kind(f"a descriptor that it shares could not be copied: {e}", hint=hint) from e

    def _open(self, e: External) -> HomePipe | HomeTerminal | SocketEnd:
        if e.kind == "socket":
            return self._socket(e.id, socket.socket(fileno=_copy(e.holders, e.key)), e.holders, is_log=e.is_log)
        differs = partial(self._on_differs, e.id)
        if e.kind == "tty":
            # a process may hold no descriptor of its controlling terminal
            fd = _copy(e.holders) if e.holders else os.open(f"/dev/pts/{e.index}", os.O_RDWR | os.O_NOCTTY)
            try:
                if e.key != CONTROLLING:  # only the controlling terminal has a foreground group
                    return HomeTerminal(fd, self.pid, on_lost=_lost, on_differs=differs)
                self.terminal = HomeTerminal(fd, self.pid, on_foreground=self._on_foreground, on_lost=_lost, on_differs=differs)
                return self.terminal
            finally:
                os.close(fd)
        if e.mirrored:
            return HomeMirror(_copy(e.holders, e.key), lambda: self._on_closed(e.holders), _lost)
        return home_pipe(
            _copy(e.holders, twin_key(e.key) if e.two_way else e.key),
            e.dir,
            shared=e.shared,
            on_closed=lambda: self._on_closed(e.holders),
            on_lost=_lost,
            on_differs=differs,
        )

    def _socket(self, number: int, service: socket.socket, holders: list[list[int]], name: str = "", *, is_log: bool = False) -> SocketEnd:
        def closed() -> None:
            self._ends.pop(number, None)
            self._on_closed(holders)

        def refused(why: str, by_guest: bool) -> None:
            if by_guest or not name_service.offers_cache(name):
                remedy = "a program that needs this must not leave home (mosrun -h)"
                self.on_refused(f"its connection to {name} was ended: {why}; {remedy}", by_guest)

        def dropped(error: int) -> None:
            what = f"it has written to {name}, which reads no more"
            self.on_refused(f"{what}; at home it would have got {errno.errorcode[error]}, so check its results", True)

        s, name = procfs.status(self.pid), logs.SYSLOG if is_log and service.type == socket.SOCK_DGRAM else name or peer_name(service)
        # Only a new connection can be parsed from its start.
        change = RemoteClientFilter(name) if not holders and service.type == socket.SOCK_STREAM else bytes
        sender = self.pid, s.uids[1], s.gids[1]
        return SocketEnd(
            service, sender=sender, change=change, on_closed=closed, on_lost=_lost, on_refused=refused, on_dropped=dropped,
            reconnect=(lambda: system_log.reconnect(service, self.pid)) if system_log.is_logger(name, service.type) else None,
            is_log=is_log or logs.is_log(name, service.type),
        )  # fmt: skip

    def adopt(self, service: socket.socket, name: str = "") -> tuple[int, SocketEnd]:
        """Add a connection that the guest has made to a service while away. Return the new external's id, and its end to attach.

        ``name`` is the service's address, if the socket is not connected yet.
        """
        number = next(self._made)
        end = self._ends[number] = self._socket(number, service, [], name)
        self.sssd.follow(end, name or peer_name(service))
        return number, end

    def set_deputy(self, pid: int) -> None:
        """Act for this process from now on."""
        self.pid = pid
        for end in self._ends.values():
            if isinstance(end, HomeTerminal):
                end.set_deputy(pid)

    def release(self, ids: Collection[int]) -> None:
        """Close our copies of these pipes, whose real descriptors the guest at home has closed."""
        for i in ids:
            if isinstance(self._ends.get(i), HomePipe):
                self._ends.pop(i).close()

    async def synced(self) -> None:
        """Wait until the output that the running guest has sent so far is written to the pipes and terminals at home."""
        for end in list(self._ends.values()):
            if isinstance(end, HomePipe):
                await end.synced()
            elif isinstance(end, HomeTerminal):
                with contextlib.suppress(ConnectionError):  # the keeper has exited, and has flushed the terminal before
                    await end.sync()

    def share_outputs(self) -> None:
        """Prepare the output pipes for another writer, a part."""
        self._late_writers.close()
        for end in self._outputs().values():
            end.share()

    def warn_of_other_writers(self, proxied: Collection[int], why: str) -> None:
        """Warn that the guest's output is not kept in order, if one of these pipes has other writers."""
        if any(i in proxied and end.is_shared and not end.closed for i, end in self._outputs().items()):
            self._warn(interleaved(why))

    def _outputs(self) -> dict[int, HomeOutput]:
        return {i: end for i, end in self._ends.items() if isinstance(end, HomeOutput)}

    def mirrors(self) -> dict[int, HomeMirror]:
        """Return the mirrored input pipes by external id."""
        return {i: end for i, end in self._ends.items() if isinstance(end, HomeMirror)}

    def numbers(self) -> dict[int, int]:
        """Return our descriptor of each pipe by external id, for a cell at home to duplicate."""
        return {i: p.fd for i, p in self._ends.items() if isinstance(p, HomePipe) and p.fd >= 0}

    def files(self) -> dict[int, int]:
        """Return our descriptors of the open files whose offset the guest shares with processes at home, by index in its facts."""
        return dict(self._files)

    def stderr(self, facts: ProcessFacts) -> int:
        """Return our descriptor of the standard error with which the root left home, or -1 if we have none."""
        for e in facts.externals:
            if [facts.pid, 2] in e.holders and isinstance(end := self._ends.get(e.id), HomePipe | HomeTerminal):
                return end.fd
        return next((self._files.get(i, -1) for i, f in enumerate(facts.shared_files) if (f.pid, f.fd) == (facts.pid, 2)), -1)

    def peek_input(self, ids: Collection[int] | None = None) -> dict[int, bytes]:
        """Return the :mod:`~mig.channels.unread_input` of a stopped guest that has the real pipes ``ids``, by default all."""
        ends = {i: end for i, end in self._ends.items() if isinstance(end, HomeInput) and (ids is None or i in ids)}
        found = {}
        for i, n in unread_input.shares({i: end.available for i, end in ends.items()}).items():
            if data := ends[i].peek(n):
                found[i] = data
            if ends[i].ends_after(len(data)):
                found[unread_input.state_key(i)] = unread_input.ENDED
            elif ends[i].is_withholding:
                found[unread_input.state_key(i)] = unread_input.WITHHELD
        return found

    def skip(self, prefixes: dict[int, bytes]) -> None:
        """Note that the next cell gets this result of :meth:`peek_input`. It stays in the pipes unless the guest arrives there."""
        for i, end in self._ends.items():
            if isinstance(end, HomeInput):
                end.prefix = prefixes.get(i, b"")

    def add_file(self, index: int, fd: int) -> None:
        """Take ownership of a description whose offset the guest has come to share while it was away."""
        self._files[index] = fd

    def attach(self, epoch: int, listener: KeeperListener, proxied: Collection[int]) -> None:
        """Connect the externals that are ``proxied`` to the cell of ``epoch``, and detach those whose real descriptor the guest has."""
        for i in set(proxied) - self._ends.keys():  # a connection that has ended here, but not yet for the guest
            if (sock := listener.take(epoch, i)) is not None:
                (ended := SocketEnd(socket.socket(socket.AF_UNIX))).close()
                ended.attach(sock)
        for i, end in list(self._ends.items()):
            sock = listener.take(epoch, i)
            if i in proxied and sock is not None:
                end.attach(sock)
                continue
            end.detach()
            if sock is not None:
                sock.close()
        self._late_writers.watch([end.fd for i, end in self._outputs().items() if i in proxied and end.fd >= 0 and not end.is_shared])
        self.guard_inputs(but=proxied)

    def guard_inputs(self, *, but: Collection[int] = ()) -> None:
        """Keep the end of each input pipe behind earlier signals, because the guest has the real one, or is about to get it."""
        inputs = {i: end for i, end in self._ends.items() if isinstance(end, HomeInput) and i not in but}
        self.eof_gates.guard({i: end.fd for i, end in inputs.items() if end.fd >= 0 and not end.is_shared})

    def defer_eof(self, until: Callable[[], Awaitable[object]]) -> Awaitable[None]:
        """Keep the end of the proxied input pipes from the guest. The result releases it after ``until``, and the signals so far."""

        def count(change: int) -> None:
            self._eof_deferrals += change
            for end in list(self._ends.values()):
                if isinstance(end, HomeInput):
                    end.defer_end(self._eof_deferrals > 0)

        async def release() -> None:
            try:
                await until()
                await self.eof_gates.deliver_signals()
            except Exception:  # but not if it is cancelled
                count(-1)
                raise
            count(-1)

        count(1)
        return release()

    async def hold(self) -> None:
        """Stop forwarding input, and wait until the keeper has all input that was sent."""
        self._late_writers.pause()
        await asyncio.gather(*(end.hold() for end in list(self._ends.values()) if not self.sssd.must_finish(end)))

    def resume(self) -> None:
        """Forward input to the same cell again."""
        self._late_writers.resume()
        for end in list(self._ends.values()):
            end.resume()

    # -- from a checkpoint -----------------------------------------------------------------------------------------------------

    def mark(self, number: int) -> None:
        """Set a checkpoint mark, to which :meth:`rewind` can return. ``number`` must be larger than that of all earlier marks.

        The guest must be frozen, its input held, and all of its output received.
        """
        for end in self._marked():
            end.mark(number)
        self.service_marks.mark(number, self._services())

    def forget(self, before: int) -> None:
        """Drop the marks with numbers below ``before``. With -1, drop all marks and stop logging."""
        for end in self._marked():
            end.forget(before)
        self.service_marks.forget(before)

    def check(self, to: int) -> None:
        """Raise :class:`MoveFailed` if :meth:`rewind` could not return to this mark."""
        if to not in self.service_marks:
            raise MoveFailed(f"nothing is known of the guest's pipes and terminals since checkpoint {to}")
        if not all(end.has(to) for end in self._marked()):
            raise MoveFailed(f"the guest has read more since checkpoint {to} than could be kept")

    def rewind(self, to: int) -> None:
        """Return to the mark ``to`` after the loss of the guest's cell, and drop all later marks.

        After the next :meth:`attach` the guest's input is replayed, and output that it repeats is dropped. Raises :class:`MoveFailed` as
        :meth:`check` does, without changing anything.
        """
        self.check(to)
        for end in self._marked():
            end.rewind(to)
        self.service_marks.rewind(to, self._services(), self._reopen_log)

    def _reopen_log(self, number: int, service: socket.socket) -> None:
        self._ends[number] = self._socket(number, service, [], is_log=True)

    def _services(self) -> dict[int, SocketEnd]:
        return {i: end for i, end in self._ends.items() if isinstance(end, SocketEnd)}

    def _marked(self) -> list[HomePipe | HomeTerminal]:
        return [end for end in self._ends.values() if not isinstance(end, SocketEnd)]

    def busy(self) -> list[int]:
        """Return the ids of the pipes with bytes in our buffers. The guest must not get their real descriptors, or data would be
        reordered.
        """
        return [i for i, end in self._ends.items() if isinstance(end, HomePipe) and not end.idle]

    async def finished(self) -> None:
        """Wait until all output of the guest, which has exited, is written to the descriptors at home."""
        await asyncio.gather(*(end.finished() for end in list(self._ends.values())))
        self._late_writers.check()

    async def received(self) -> None:
        """Wait like :meth:`finished`, but not for pipes that are full. The keeper has delivered their data before it reported the exit."""
        await asyncio.gather(*(end.finished() for end in list(self._ends.values()) if not isinstance(end, HomePipe)))

    def missed_sigpipe(self, warn: Callable[[str], None]) -> bool:
        """Return whether SIGPIPE would have killed the guest at home, where it has finished only because its output was buffered.

        Call ``warn`` instead if it would have survived that signal. Valid after :meth:`finished`.
        """
        missed = [self.unaware.get(i, False) for i, end in self._outputs().items() if end.has_overrun and i not in self.aware]
        if missed and not any(missed):
            what = "the reader of its pipe has exited without the rest of its output; at home a write would have failed (EPIPE)"
            warn(f"{what}; if that output was needed, check the reader and run it again")
        return any(missed)

    def record_offsets(self) -> None:
        """Record the offsets of the shared open files and the standard streams, while the guest is frozen for its first move."""
        self._left_at = {i: os.lseek(fd, 0, os.SEEK_CUR) for i, fd in self._files.items()}
        self._private = private_offsets.read(self.pid, self._files.values())

    def check_offsets(self) -> set[str]:
        """See :func:`private_offsets.losses`."""
        return private_offsets.losses(self.pid, self._private)

    def set_positions(self, positions: dict[int, int]) -> None:
        """Apply the final offsets of a guest to which an older keeper gave private offsets for its shared open files.

        An offset that the guest has not changed is left alone. If a process at home has changed it too, the larger one wins.
        """
        for i, at in positions.items():
            if i in self._files and at != (left_at := self._left_at.get(i)):
                with contextlib.suppress(OSError):
                    now = os.lseek(self._files[i], 0, os.SEEK_CUR)
                    os.lseek(self._files[i], at if now == left_at else max(at, now), os.SEEK_SET)

    def skip_guards_output(self) -> dict[str, bool]:
        """Move the shared offsets behind what the job has written on its guard, so that the next writer at home does not overwrite it.

        Return the paths of the shared inputs, whose offsets there are not known, each with whether it has moved since the job's start.
        """
        inputs = {}
        for i, fd in self._files.items():
            if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY:
                os.lseek(fd, 0, os.SEEK_END)
            elif (at := os.lseek(fd, 0, os.SEEK_CUR)) < os.fstat(fd).st_size:
                inputs[os.readlink(f"/proc/self/fd/{fd}")] = at != self._left_at.get(i)
        return inputs

    def close(self) -> None:
        """Close everything; idempotent."""
        self._late_writers.close()
        self.eof_gates.guard({})
        for end in list(self._ends.values()):
            end.close()
        for fd in self._files.values():
            os.close(fd)
        self.semaphores.close()
        self._ends.clear()
        self.terminal = None
        self._files.clear()
        self.service_marks.forget(-1)


_CLOSED = (errno.ESRCH, errno.EBADF)


def _copy(holders: list[list[int]], key: str = "") -> int:
    """Duplicate the first of the [pid, fd] pairs that still exists; a short-lived child may have exited meanwhile.

    ``key``: the target that the descriptor must have, as in /proc/PID/fd. Raises ``OSError``.
    """
    for pid, fd in holders:
        try:
            copy = libc.pidfd_getfd(pid, fd)
        except OSError as e:
            if e.errno not in _CLOSED:
                raise
            continue
        if not key or os.readlink(f"/proc/self/fd/{copy}") == key:
            return copy
        os.close(copy)  # the descriptor number has been reused
    raise OSError(errno.EBADF, f"{key or 'its terminal'} has been closed")


def peer_name(service: socket.socket) -> str:
    """Return the address of the service that a socket is connected to, as messages show it."""
    with contextlib.suppress(OSError):  # it has ended
        return os.fsdecode(service.getpeername()).replace("\0", "@") or "another program"
    return "another program"


def _lost(e: Exception) -> None:
    log.info("a channel to the keeper is gone: %s", e)  # also in a move; the keeper reports a loss
