"""The keeper's proxies for the guest's externals: the pipes, sockets and terminals whose other end is at home.

On a host every external is proxied. At home the guest gets the real pipe ends, unless data is still buffered (input drained from the old
cell, or output that a slow reader has not taken); such pipes stay proxied to preserve order. Terminals are always proxied, because a
terminal belongs to one session, the one at home. So are service connections: the agent holds their ends too, so they would stay open
when the guest closes its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import logging
import os
import socket
from collections.abc import Awaitable, Callable, Collection
from functools import partial

from mig import losses
from mig.cell.guest import Guest
from mig.cell.namespaces.spec import GuestEnd
from mig.cell.resources.output_order import OutputOrder
from mig.channels import demand, unread_input
from mig.channels.cell_pipe import CellInput, CellOutput, CellPipe, cell_pipe
from mig.channels.cell_socket import CellSocket
from mig.channels.cell_terminal import CellTerminal
from mig.channels.mirror import CellMirror
from mig.channels.missed_polls import MissedPolls, is_shared_stdin
from mig.channels.records import interleaved
from mig.kernel import libc, procfs
from mig.model import External, twin_key
from mig.tasks import all_of

log = logging.getLogger(__name__)

_MAX_CAPACITY = 1 << 20
"""The largest pipe that is created for a guest: the default of fs.pipe-max-size, which does not bind root."""
_STDERR = 2
_NOUNS = {"pipe": "pipe (descriptor {})", "tty": "terminal", "socket": "unix socket"}


def _descriptor(e: External) -> int:
    """Return the lowest number under which the guest had this pipe when it moved."""
    return min((fd for _, fd in e.holders), default=_STDERR + 1)


def _resize(pipe: int, capacity: int) -> None:
    """Give an empty pipe the size that the guest's pipe had, if that is known."""
    if capacity > 0:
        try:
            fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, min(capacity, _MAX_CAPACITY))
        except OSError as e:
            log.warning("a pipe of the guest cannot keep its size of %d bytes: %s", capacity, e)


class Proxies:
    """The proxies for all externals of one cell. They are created before the cell, and pass data once the guest runs."""

    def __init__(self, externals: list[External], mode: str) -> None:
        self.externals, self.mode = externals, mode
        self.proxied = {e.id for e in externals}
        self.agent_pid = 0
        """PID of the home agent if it runs on this node, otherwise 0."""
        self.order: OutputOrder | None = None
        """What orders all else after the shared outputs. Set it before :meth:`start`; it is closed with the proxies."""
        self.warnings: list[str] = []
        """The warnings that the user has yet to get."""
        self.prefixes: dict[int, bytes] = {}
        self._states: dict[int, bytes] = {}  # of the input pipes, at the arrival
        self._socks: dict[int, socket.socket] = {}
        self._ours: dict[int, int] = {}  # our end of a pipe of the cell
        self._real: dict[int, int] = {}  # home's own end (mode home)
        self._home_keys: dict[int, str] = {}
        self._keys: dict[int, str] = {}
        self._missing: set[int] = set()
        self._released: list[int] = []
        self._live: dict[int, CellPipe | CellTerminal | CellSocket] = {}
        self._closing: list[CellSocket] = []  # the guest has closed them, and home may still lack their data
        self._is_drained = False  # then the guest may have left, and home closes the channels
        self._closed_by_home: list[tuple[External, Exception]] = []  # since then
        self._lost: list[tuple[External, Exception]] = []

    async def connect(self, dial: Callable[[External], Awaitable[socket.socket]]) -> None:
        """Open the channel of each external with ``dial``, four at a time."""

        async def connect(e: External) -> None:
            self.connected(e, await dial(e))

        for at in range(0, len(self.externals), 4):
            await all_of(*map(connect, self.externals[at : at + 4]))

    def connected(self, e: External, sock: socket.socket) -> None:
        """Register ``sock`` as the channel to the home agent for external ``e``."""
        self._socks[e.id] = sock

    def take_real_ends(self, agent_pid: int, fds: dict[int, int]) -> None:
        """At home, duplicate the real pipe ends from the agent's descriptors ``fds``."""
        self.agent_pid = agent_pid
        if self.mode == "home":
            for e in self.externals:
                if e.kind == "pipe":
                    fd = self._real[e.id] = libc.pidfd_getfd(agent_pid, fds[e.id])
                    key = f"pipe:[{os.fstat(fd).st_ino}]"
                    self._home_keys[e.id] = twin_key(key) if e.two_way else key

    def given(self) -> list[GuestEnd]:
        """Create and return the guest's end of each external. The caller owns the descriptors."""
        out = []
        for e in self.externals:
            if e.kind == "tty":
                out.append(GuestEnd(e))
                self._keys[e.id] = e.key
                continue
            if e.kind == "socket":
                near, far = socket.socketpair(type=e.type)
                self._ours[e.id], theirs = near.detach(), far.detach()
                self._keys[e.id] = f"socket:[{os.fstat(theirs).st_ino}]"
                out.append(GuestEnd(e, theirs))
                continue
            r, w = os.pipe2(os.O_CLOEXEC)
            _resize(w, e.capacity)
            self._ours[e.id], theirs = (w, r) if e.dir == "r" else (r, w)
            self._keys[e.id] = f"pipe:[{os.fstat(theirs).st_ino}]"
            if self.mode == "home":
                out.append(GuestEnd(e, self._real.pop(e.id), theirs))
            else:
                out.append(GuestEnd(e, theirs))
        return out

    def settle(self, rest: dict[int, bytes], busy: Collection[int]) -> set[int]:
        """Decide, before the restore, which pipes at home must stay proxied, and return their IDs.

        ``rest`` is unread input to put back into the pipes. ``busy`` lists the outputs for which the agent still buffers data.
        """
        self.prefixes, self._states = {i: b for i, b in rest.items() if b}, unread_input.states(rest)
        if self.mode != "home":
            return set()
        alternatives = set()
        for e in self.externals:
            if e.kind != "pipe":
                continue
            if e.id in self.prefixes or e.id in busy:
                alternatives.add(e.id)
                if e.dir == "w" and e.shared:  # what it does at home passes no relay that could hold it
                    self.warnings.append(interleaved("its reader was behind when it came home"))
                continue
            self.proxied.discard(e.id)
            self._keys[e.id] = self._home_keys[e.id]
            self._socks.pop(e.id).close()
            os.close(self._ours.pop(e.id))
        return alternatives

    def start(self, guest: Guest, tty_masters: dict[int, int]) -> None:
        """Start relaying data for the restored guest. Takes ownership of ``tty_masters``, which is keyed by external ID."""
        for e in self.externals:
            if e.id not in self.proxied:
                continue
            sock = self._socks.pop(e.id)
            lost = partial(self._on_lost, e)
            if e.mirrored:
                self._live[e.id] = CellMirror(self._ours.pop(e.id), sock, guest.ends, lost)
            elif e.kind == "pipe":
                end = self._ours.pop(e.id)
                prefix = self.prefixes.pop(e.id, b"")
                self._live[e.id] = cell_pipe(
                    end, sock, e.dir, prefix=prefix, shared=e.shared, pids=guest.pids, ends=guest.ends, on_lost=lost,
                    cgroup=str(guest.cell.guest_cgroup.path), has_ended=self._states.get(e.id) == unread_input.ENDED,
                )  # fmt: skip
            elif e.kind == "socket":
                prefix = self.prefixes.pop(e.id, b"")
                self._live[e.id] = self._socket(e, socket.socket(fileno=self._ours.pop(e.id)), sock, prefix, guest)
            else:
                prefix = self.prefixes.pop(e.id, b"")
                master = tty_masters[e.id]
                self._live[e.id] = CellTerminal(master, sock, prefix=prefix, pids=guest.pids, on_lost=lost, barrier=self.barrier)
        self._order_outputs()
        for p in list(self._live.values()):
            p.start()

    def watch_polls(self, polls: MissedPolls) -> None:
        """Have a shared standard input report to ``polls``. Call this right after :meth:`start`."""
        polls.is_missed = unread_input.MISSED in self._states.values()
        for e in filter(is_shared_stdin, self.externals):
            if isinstance(p := self._live.get(e.id), CellInput):
                p.watch_polls(polls)
                if self._states.get(e.id) == unread_input.WITHHELD:
                    polls.on_offer()
                return
        polls.on_exit()  # it has closed the pipe, or has the real one, where we cannot see it read

    def _on_lost(self, e: External, error: Exception) -> None:
        if self._is_drained:
            self._closed_by_home.append((e, error))
            return
        log.warning("a channel to the home agent is gone: %s", error)
        if not e.mirrored:  # whose channel carries no data
            self._lost.append((e, error))

    def take_losses(self, node: str) -> list[str]:
        """Return and forget a message for each external that has lost its channel while the guest was running on this ``node``.

        Connections to services are closed only now, so that a guest which is killed with its agent never sees their end.
        """
        lost, self._lost = self._lost, []
        for e, _ in lost if not self._is_drained else ():
            self.hang_up(e.id)
        text = "on {}, its {} lost the connection to home ({}), so its input or output is incomplete; " + losses.RUN_AGAIN
        return [text.format(node, _NOUNS[e.kind].format(_descriptor(e)), error) for e, error in lost]

    def _outputs(self) -> list[tuple[External, CellOutput]]:
        return [(e, p) for e in self.externals if isinstance(p := self._live.get(e.id), CellOutput)]

    def output(self, number: int) -> CellOutput | CellTerminal | None:
        """Return the proxy of external ``number``, if that is a terminal or a pipe that the guest writes."""
        return p if isinstance(p := self._live.get(number), CellOutput | CellTerminal) else None

    def _order_outputs(self) -> None:
        """Make all that leaves the cell wait for the shared outputs and its first port. The relay cannot order those among themselves."""
        shared = sum(e.shared for e, _ in self._outputs())
        for e, p in self._outputs():
            p.may_offload = self.order is None or not e.shared or shared == 1
            is_strict = _descriptor(e) > _STDERR
            if self.order is not None and e.shared:
                p.set_barrier(self.order.port_barrier, in_offload=False)
                self.order.add(p, is_strict=is_strict, is_paged=e.paged)
            elif self.order is not None:
                p.set_barrier(partial(self.order.barrier, is_strict=is_strict))

    def barrier(self) -> asyncio.Future[None] | None:
        """Return what a message or signal that the guest has just sent must wait for, if anything: its shared outputs."""
        return self.order.barrier() if self.order is not None else None

    async def _pass_barriers(self) -> None:
        if self.order is not None:
            await self.order.idle()

    def _socket(self, e: External, end: socket.socket, connection: socket.socket, prefix: bytes, guest: Guest) -> CellSocket:
        def closed() -> None:  # it is no external any more
            self._live.pop(e.id, None)
            self._keys.pop(e.id, None)
            self.externals[:] = [other for other in self.externals if other.id != e.id]
            self._closing = [p for p in (*self._closing, proxy) if p.is_unconfirmed]

        lost = partial(self._on_lost, e)
        proxy = CellSocket(end, connection, self._keys[e.id], prefix, guest.pids, closed, lost, self.barrier)
        return proxy

    async def _finish_closing(self) -> None:
        """Wait until home has what the guest has sent on connections that it has closed. Raises ``ConnectionError``."""
        while self._closing:
            await self._closing.pop().finish()

    def adopt(self, e: External, end: socket.socket, connection: socket.socket, guest: Guest) -> None:
        """Start proxying a connection that the guest has made on this node. ``end`` is the peer of the guest's socket ``e``.

        If ``e`` has no key, the socket is not one of the guest's own and stays behind when the guest moves.
        """
        if e.key:
            self.externals.append(e)
        self.proxied.add(e.id)
        self._keys[e.id] = e.key
        live = self._live[e.id] = self._socket(e, end, connection, b"", guest)
        live.start()

    def hang_up(self, number: int) -> None:
        """Hang up external ``number`` because its service at home has closed."""
        if isinstance(live := self._live.get(number), CellSocket):
            live.hang_up()

    def hang_up_closed(self, targets: procfs.Targets, but: Collection[int]) -> None:
        """Hang up the datagram sockets that the frozen guest, which has ``targets``, has closed. Their peers get no hangup."""
        if others := [e.id for e in self.externals if e.type == socket.SOCK_DGRAM and e.id not in but]:
            held = {target for its in targets.values() for target in its.values()}
            for number in others:
                if self._keys.get(number) not in held:
                    self.hang_up(number)

    def keys(self) -> dict[str, int]:
        """Return the external IDs by the /proc link target (such as ``pipe:[123]``) that each external has in the cell."""
        return {k: i for i, k in self._keys.items() if k}

    def ended(self) -> set[int]:
        """Return the IDs of the input pipes whose data has arrived up to EOF."""
        return {i for i, p in self._live.items() if isinstance(p, CellInput) and p.ended}

    async def drain(self) -> dict[int, bytes]:
        """Flush the frozen guest's output to the agent, and return its unread input by external ID."""
        rest, self._is_drained = {}, True
        for i, p in list(self._live.items()):
            await p.drain()
            if left := p.rest():
                rest[i] = left
            if isinstance(p, CellInput) and (p.ended or p.polls.is_missed):
                rest[unread_input.state_key(i)] = unread_input.ENDED if p.ended else unread_input.MISSED
        await self._finish_closing()
        await self._pass_barriers()
        return rest

    def resume(self) -> None:
        """Put unread input back and resume relaying after an aborted move."""
        self._is_drained = False
        while self._closed_by_home:
            self._on_lost(*self._closed_by_home.pop(0))
        for p in list(self._live.values()):
            p.resume()

    def awaited(self, ids: Collection[int], pids: list[int]) -> bool:
        """Whether one of these processes is blocked reading one of these pipes."""
        keys = {key for i, key in self._keys.items() if i in ids}
        return bool(keys) and any(d.tid for d in demand.waiting(pids, lambda pid, fd, target: target in keys))

    async def sync(self) -> None:
        """Wait until the agent knows all that the running guest has written to its pipes, or read from them."""
        for p in list(self._live.values()):
            if isinstance(p, CellPipe):
                await p.sync()

    async def share_outputs(self) -> None:
        """Prepare the output pipes for another writer, a part, and :meth:`sync`."""
        for _, p in self._outputs():
            p.share()
            p.may_offload = False  # the relay would make a pipe that is offloaded as unshared wait for itself
        await self.sync()
        for e, _ in self._outputs():
            e.shared = True
        self._order_outputs()

    def mirrors(self) -> dict[int, CellMirror]:
        """Return the mirrored input pipes by external ID."""
        return {i: p for i, p in self._live.items() if isinstance(p, CellMirror)}

    async def flush_outputs(self) -> None:
        """Wait until the agent has all that the running guest has written to its pipes. Raises ``ConnectionError``."""
        await asyncio.gather(*(p.sync() for p in self._live.values() if isinstance(p, CellOutput) and not p.is_synced))

    def unaware(self) -> dict[int, bool]:
        """Return :attr:`mig.messages.home.Exit.unaware` for the guest, which has exited."""
        return {i: bool(p.dies_of_sigpipe) for i, p in self._live.items() if isinstance(p, CellOutput) and not p.has_failed_write}

    def aware(self) -> list[int]:
        """Return :attr:`mig.messages.home.Exit.aware` for the guest, which has exited."""
        return [i for i, p in self._live.items() if isinstance(p, CellOutput) and p.has_failed_write]

    def report_closes(self) -> None:
        """Report the pipes that were closed while the guest's root exited."""
        for p in list(self._live.values()):
            if isinstance(p, CellPipe):
                p.report_close()

    def release_closed(self, pids: Callable[[], list[int]]) -> list[int]:
        """Forget home's real pipes that the guest no longer has open, and return the IDs of all that were ever forgotten.

        A running guest may move a descriptor during one scan, so a pipe must be missing in two.
        """
        if direct := {i: key for i, key in self._keys.items() if i not in self.proxied}:
            scanned = pids()
            held = {target for its in procfs.targets(scanned).values() for target in its.values()}
            held |= {twin_key(target) for target in held if target.startswith("pipe:")}
            missing = {i for i, key in direct.items() if key not in held} if pids() == scanned else set()
            for i in missing & self._missing:
                del self._keys[i]
                self._released.append(i)
            self._missing = missing
        return list(self._released)

    @property
    def has_channels(self) -> bool:
        """Whether any pipe, terminal or socket is proxied now."""
        return bool(self._live)

    async def finish(self) -> None:
        """Flush all output of the exited guest to the agent. Raises ``ConnectionError`` if a pipe's output may be incomplete."""
        for p in list(self._live.values()):
            try:
                await p.finish()
            except ConnectionError as e:
                if isinstance(p, CellOutput):
                    raise
                log.warning("a channel to the home agent ended before the guest: %s", e)
        while self._closing:
            with contextlib.suppress(ConnectionError):  # see take_losses()
                await self._finish_closing()
        await self._pass_barriers()

    def close(self) -> None:
        """Close everything; idempotent."""
        for p in [*self._live.values(), *self._closing]:
            p.close()
        if self.order is not None:
            self.order.close()
        for s in self._socks.values():
            s.close()
        for fd in [*self._ours.values(), *self._real.values()]:
            os.close(fd)
        self._socks.clear()
        self._ours.clear()
        self._real.clear()
