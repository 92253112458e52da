"""The keeper's handle on a cell: create it, restore the guest in it, receive the guest's events, and kill it.

The cell's cgroup has two children: ``own`` for PID 1, the guest's parent and the other placeholder processes, and ``guest`` for the CRIU
worker and the guest. The worker enters ``guest`` while the cell is prepared, so the restored tree is created there and no process has to
change cgroup during the pause. This layout provides:

* The barrier: after :meth:`Cell.restore` the keeper freezes ``guest_cgroup`` (0.1-0.4 ms). Otherwise CRIU's death would resume the
  guest, as the death of any tracer does.
* The next move: ``guest_cgroup`` is frozen alone, while PID 1 and the parent keep running.
* Cleanup: killing ``cgroup`` leaves nothing behind.

At home the guest's group is inside its deputy's unit instead (:mod:`mig.cell.cgroups`).

The cell always dies with the thread that called :meth:`Cell.start` (PDEATHSIG). The keeper owns the guest's pipes and terminal, so the
guest could not continue without it.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from typing import Any, Self

from mig import paths, timeouts, wire
from mig.cell.namespaces import create, init, launch, program, sandbox
from mig.cell.namespaces.mounts import TOOLBOX
from mig.cell.namespaces.parent import MAX_PACKET, recv_packet, send_packet
from mig.cell.namespaces.senders import Senders
from mig.cell.namespaces.spec import CellError, CellSpec
from mig.cell.restore import connections, mapped_files, pipe_owners
from mig.criu import layout, orphans, ttys, warmup
from mig.kernel import portable, procfs
from mig.kernel.cell_group import CellGroup
from mig.kernel.cgroup import Cgroup
from mig.kernel.fullio import write_all
from mig.kernel.ready import readable
from mig.messages import cell as c
from mig.messages.cell import Continued, Exited, Stopped
from mig.messages.message import Message, read
from mig.messages.start import Start
from mig.sandbox import confinement
from mig.sandbox.confinement import Arrived

__all__ = ["Cell", "CellError", "CellSpec", "Continued", "Event", "Exited", "Stopped"]

Event = Exited | Stopped | Continued
_FDS = 200
"""Maximum number of descriptors sent in one message. The kernel's limit is 253."""
_OVERHEAD = 24
"""Upper bound on the encoding overhead, in bytes, of a message or of one name in it."""


class Cell:
    """The namespaces, cgroups and placeholder processes in which one guest runs.

    * ``init_pid``: the host PID of the cell's PID 1. ``guest_pid``: the guest's host PID, known after :meth:`restore`.
    * ``tty_masters``: the masters of the guest's terminals by external ID. The caller closes them.
    * ``cgroup``: everything in the cell. ``guest_cgroup``: the guest, and CRIU until it exits.
    * ``freezer``: the path of ``guest_cgroup`` for a dump that runs inside the cell.
    """

    def __init__(
        self, spec: CellSpec, control: socket.socket, tty_sock: socket.socket, middle: int, own: Cgroup, guest: Cgroup, senders: Senders
    ) -> None:
        self.spec = spec
        self.senders = senders
        self.cgroup = CellGroup(spec.cgroup)
        self.own_cgroup = own
        self.guest_cgroup = guest
        self.freezer = f"{TOOLBOX}/cg" if spec.mode == "remote" else str(guest.path)
        self.init_pid = 0
        self.guest_pid = 0
        self.restored: list[int] = []
        """The host PIDs of all processes that :meth:`restore` has created."""
        self.connections = 0
        """Number of connections that :meth:`connect` has recreated."""
        self.tty_masters: dict[int, int] = {}
        self.arrived: Arrived | None = None
        """The guest's sandbox and namespaces, known after :meth:`restore`."""
        self.sandbox_fds: list[int] = []
        """The sandbox's :attr:`mig.cell.restore.sandbox_entry.SandboxEntry.descriptors`, which keep its namespaces alive."""
        self._control = control
        self._tty_sock = tty_sock
        self._child = middle
        """Our child in the cell: the process that creates PID 1, then PID 1, and 0 after :meth:`kill`."""
        self._pidfd = -1
        self._worker = 0
        self._peer_pidfds: list[int] = []
        """Pidfds of the processes that must reply until CRIU exits, the guest's parent first. Their sockets are shared, so EOF does not
        reveal their death.
        """
        self._step = "restore"
        self._replies: asyncio.Queue[Message | None] = asyncio.Queue()  # None: it has ended
        self._tty_replies: asyncio.Queue[Message | None] = asyncio.Queue()
        self._events: asyncio.Queue[Event | None] = asyncio.Queue()
        self._listening = self._doomed = self._keeps_cgroup = False
        self._order = asyncio.Lock()
        self._pipes_of_home: set[int] = set()

    # -- before the move -------------------------------------------------------------------------------------------------------

    @classmethod
    def start(cls, spec: CellSpec) -> Self:
        """Create the cell and wait until its CRIU worker is ready. Blocks for some 20 ms.

        Call this from the main thread before other threads exist: it forks, and the cell dies with the calling thread. The descriptors
        in ``spec.externals`` are closed, also on error. Raises :class:`CellError` naming the failed step, and leaves nothing behind.
        """
        if not spec.starts:
            layout.rpc()  # imported once here, not in each process of the cell
            layout.image("ghost_file")
            ttys.warm_up()
            warmup.made()
            mapped_files.warm_up()
            connections.warm_up()
        top = CellGroup(spec.cgroup)
        own, guest = Cgroup(top.path / "own"), Cgroup(top.path / "guest")
        of_home = {os.fstat(g.fd).st_ino for g in spec.ends} if spec.mode == "home" else set()
        try:
            program.check()
            own.create()
            if spec.unit is not None:
                guest = top.attach(spec.unit / f"{paths.HOME_GROUP}{top.path.name.removeprefix(paths.CELL_GROUP)}")
            guest.create()
            control, control_far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            tty_sock, tty_far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            keeper, senders = os.getpid(), Senders(own)
            if spec.starts:
                sockets = program.Duties(control_far.fileno(), terminal=tty_far.fileno(), signals=senders.far.fileno())
                middle = create.spawn(spec, own.path, guest.path, sockets)
            elif (middle := os.fork()) == 0:
                init.run(spec, keeper, own, guest, control_far, tty_far, senders.far.fileno())
        except CellError:
            top.remove()
            raise
        except OSError as e:
            top.remove()
            raise CellError("fork", str(e)) from e
        finally:
            for fd in {*spec.given_fds, spec.view} - {-1}:
                os.close(fd)
        control_far.close()
        tty_far.close()
        cell = cls(spec, control, tty_sock, middle, own, guest, senders)
        cell._pipes_of_home = of_home
        try:
            cell._prepare()
        except BaseException:
            cell.kill()
            raise
        return cell

    def _prepare(self) -> None:
        limit = timeouts.CELL()
        self._control.settimeout(limit)
        waiting = {c.Init.op, c.Worker.op, c.Done.op if self.spec.starts else c.Pivoted.op}
        while waiting:
            try:
                packet, fds, _, _ = socket.recv_fds(self._control, MAX_PACKET, 4)
            except TimeoutError as e:
                raise CellError("prepare", f"no {' and no '.join(sorted(waiting))} within {limit:g} s") from e
            match m := read(wire.unpack(packet) if packet else None, *c.NEWS):
                case c.Init(pid=pid):
                    os.waitpid(self._child, 0)
                    self.init_pid = self._child = pid
                case c.Terminal() | c.Worker() | c.Done() | c.Pivoted() if not self.init_pid:  # init goes on if its creator was killed
                    raise _failure(None, "prepare")
                case c.Terminal(id=number):
                    (self.tty_masters[number],) = fds
                case c.Worker(pid=pid):
                    self._worker = pid
                    if (worker := procfs.host_pid(self.processes(), pid)) not in self.guest_cgroup.procs() and not self.spec.starts:
                        self.guest_cgroup.add(worker)  # the guest will be created in this group
                case c.Done():
                    self.tty_masters = create.mount(self.spec, self.init_pid, self.guest_cgroup.path)
                    send_packet(self._control, c.Pivoted())
                case c.Pivoted():
                    self.sandbox_fds = fds
                case _:
                    raise _failure(m, "prepare")
            waiting.discard(m.op)
        self._control.setblocking(False)
        self._tty_sock.setblocking(False)
        stat = procfs.stat(worker)
        parent = worker if self.spec.starts else stat.ppid
        peers = dict.fromkeys([parent, stat.sid if self.spec.led_terminal is not None else parent])
        self._peer_pidfds = [portable.pidfd_open(pid) for pid in peers]

    def processes(self) -> list[int]:
        """Return the host PIDs of all processes in the cell."""
        return [*self.own_cgroup.procs(), *self.guest_cgroup.procs()]

    # -- the move --------------------------------------------------------------------------------------------------------------

    async def open(self, mapped: Iterable[str]) -> None:
        """Open the guest's mapped files ahead of its freeze (:mod:`mig.cell.restore.mapped_files`). Raises :class:`CellError`."""
        self._listen()
        names, space = [], MAX_PACKET - _OVERHEAD
        for name in mapped:
            if (space := space - len(os.fsencode(name)) - _OVERHEAD) >= 0:
                names.append(name)
        send_packet(self._control, c.Open(names=names))
        await self._reply(c.Opened)

    async def connect(self, each: list[Any]) -> None:
        """Recreate these TCP connections in the cell (:mod:`mig.cell.restore.connections`). Raises :class:`CellError`."""
        self._listen()
        send_packet(self._control, c.Connect(each=each))
        await self._reply(c.Connected)
        self.connections += len(each)

    def share(self, descriptions: Mapping[int, int]) -> None:
        """Pass open file descriptions that the restored guest is to share (:func:`mig.criu.file_offsets.lead`). The caller keeps them."""
        self._listen()
        indexes = list(descriptions)
        for at in range(0, len(indexes), _FDS):
            some = indexes[at : at + _FDS]
            send_packet(self._control, c.Share(files=some), *(descriptions[i] for i in some))

    async def restore(
        self, alternatives: Collection[int] = (), *, lazy: bool = False, shared: Mapping[str, int] | None = None, same_mapped: bool = False
    ) -> None:
        """Restore the guest from the images, and return when it is complete but stopped at CRIU's ``pre-resume`` hook.

        * ``alternatives``: IDs of the externals for which the guest gets ``alt_fd``.
        * ``lazy``: a pager at ``lazy-pages.socket`` in the image directory serves the memory that the images lack.
        * ``shared``: files with pre-copied shared memory, by the name of the image that they replace.
        * ``same_mapped``: the files that :meth:`open` opened may be used.

        The terminal's foreground group is restored too. Raises :class:`CellError` with CRIU's messages; the cell must then be killed.
        """
        self._listen()
        files = shared or {}
        order = c.Restore(alternatives=sorted(alternatives), lazy=lazy, shared=list(files) or None, same_mapped=same_mapped)
        send_packet(self._control, order, *files.values())
        await self._await_barrier()

    async def launch(self, start: Start, groups: Collection[int]) -> None:
        """Start the guest by exec with these supplementary groups, and return when it is stopped before its first instruction.

        Raises :class:`CellError`; the cell must then be killed.
        """
        self._listen()
        self._step, facts = "exec", self.spec.facts
        with open(portable.memfd_create("start"), "wb", buffering=0) as description:
            is_sibling = self._worker != max(facts.ppid, init.INIT)
            write_all(description.fileno(), launch.encode(start, self.spec, groups, is_sibling=is_sibling))
            send_packet(self._control, c.Launch(), description.fileno())
        await self._await_barrier()

    async def _await_barrier(self) -> None:
        await self._reply(c.Barrier)
        facts = self.spec.facts
        self.guest_pid = procfs.host_pid(self.guest_cgroup.procs(), facts.pid)
        self._pidfd = portable.pidfd_open(self.guest_pid)
        self.restored = procfs.tree(self.guest_pid, self._restored_orphans())
        self.arrived = Arrived(facts.sandbox, confinement.of(self.guest_pid))
        if self.sandbox_fds:
            sandbox.finish(facts, self.sandbox_fds, self.restored)
        pipe_owners.chown_pipes(self.restored, self._pipes_of_home)
        if self.spec.led_terminal is not None and facts.tpgid > 0:
            await self._terminal(c.Foreground(group=facts.tpgid))

    def _restored_orphans(self) -> list[int]:
        """Return the host PIDs of the orphans in the images. Raises :class:`CellError` unless init has adopted them all."""
        if not (listed := orphans.read(f"/proc/self/fd/{self.spec.img_fd}")):
            return []
        adopted = [p for p in procfs.children(self.init_pid) if procfs.inner(p) in listed]
        if len(adopted) != len(listed):
            raise CellError("restore", "a process whose parent had exited was given a new parent", hint="see: mosctl doctor")
        return adopted

    def check(self) -> None:
        """At the barrier, raise :class:`CellError` if a process that is needed to resume the guest has died."""
        if readable(*self._peer_pidfds, seconds=0):
            raise _failure(None, self._step)

    def dismiss(self) -> None:
        """Tell CRIU to detach from the guest and exit. It does so as soon as it is thawed, with no further handshake."""
        self._step = "release"
        send_packet(self._control, c.Go())

    async def released(self) -> int:
        """Wait until CRIU has exited after :meth:`dismiss` and the thaw. Return the guest's PID inside the cell.

        Raises :class:`CellError` if CRIU fails in its last steps or its parent dies. Whether the guest has run is then unknown.
        """
        restored = await self._reply(c.Restored)
        self._stop_watching(keep=1 if self.spec.users_parent else 0)
        for pidfd in self._peer_pidfds:
            asyncio.get_running_loop().add_reader(pidfd, self._on_parent_exit)
        return restored.pid

    def thaw_criu(self) -> None:
        """Thaw only CRIU, by moving it out of the guest's cgroup, so that the guest stays frozen after CRIU exits. Takes about 10 ms."""
        for pid in set(self.guest_cgroup.procs()).difference(self.restored):
            self.own_cgroup.add(pid)

    # -- while the guest runs --------------------------------------------------------------------------------------------------

    async def events(self) -> AsyncIterator[Event]:
        """Yield the guest's stops, continues and exit. If the stream ends without :class:`Exited`, the cell was killed."""
        self._listen()
        while (e := await self._events.get()) is not None:
            yield e
            if isinstance(e, Exited):
                return

    async def set_foreground(self, on: bool) -> None:
        """Put the guest in the foreground or background of its terminal. In the background a read stops it with SIGTTIN, as at home.

        This has no effect if the guest has no controlling terminal or leads its own session.
        """
        if self.spec.led_terminal is not None:
            await self._terminal(c.Foreground(on=on))

    def signal(self, sig: int) -> None:
        """Send a signal to the guest's root process. Raises ``ProcessLookupError`` if it has exited."""
        portable.pidfd_send_signal(self._pidfd, sig)

    # -- the end ---------------------------------------------------------------------------------------------------------------

    def begin_kill(self) -> None:
        """Start killing the cell without waiting. No process returns to user space afterwards, but some may not exit yet: see
        :meth:`kill`.
        """
        self._doomed = True
        if self._child:
            self._to_kill.begin_to_kill()

    def begin_vacate(self) -> bool:
        """Like :meth:`begin_kill`, and return whether the cgroups can serve another guest. :meth:`kill` then leaves them to the caller.

        The guest's group must never get cgroup.kill for that: some kernels then kill whatever ``CLONE_INTO_CGROUP`` creates in it. A
        restored guest's group may get it from the helpers of its pager.
        """
        self._keeps_cgroup = self.spec.starts and not self._doomed and not self.guest_cgroup.procs()
        self.begin_kill()
        return self._keeps_cgroup

    @property
    def _to_kill(self) -> Cgroup:
        return self.own_cgroup if self._keeps_cgroup else self.cgroup

    def wait_for_exit(self, seconds: float) -> bool:
        """Wait until the cell's PID 1 has exited, which it does last, and return whether it has."""
        pidfd = portable.pidfd_open(self._child)
        try:
            return bool(readable(pidfd, seconds=seconds))
        finally:
            os.close(pidfd)

    def is_dying(self) -> bool:
        """Return whether the cell is being killed, by anyone. Its PID 1 starts exiting before the kernel kills the other processes."""
        try:
            init = procfs.stat(self.init_pid)
        except ProcessLookupError:
            return True
        return self._doomed or init.is_exiting or bool(init.pending >> (signal.SIGKILL - 1) & 1)

    def kill(self) -> None:
        """Kill every process in the cell, frozen or not, and remove its cgroups. Idempotent. ``tty_masters`` stay open.

        Raises ``TimeoutError`` if a process does not exit. Closing one of home's files waits for home's reply, so abort the mount first
        if home is unreachable.
        """
        if self._child:
            self._to_kill.kill()
            pidfd = portable.pidfd_open(self._child)
            portable.pidfd_send_signal(pidfd, signal.SIGKILL)  # it may not have entered the cgroup yet
            if readable(pidfd, seconds=timeouts.CELL_REAPED()):  # else it waits until a process that entered the cell is reaped
                os.waitpid(self._child, 0)
            os.close(pidfd)
            self._child = 0
        self._to_kill.remove()
        self._stop_watching()
        if self._listening:
            loop = asyncio.get_running_loop()
            for sock in (self._control, self._tty_sock):
                if sock.fileno() >= 0:
                    loop.remove_reader(sock)
            self._replies.put_nowait(None)
            self._tty_replies.put_nowait(None)
            self._events.put_nowait(None)
        while self.sandbox_fds:
            os.close(self.sandbox_fds.pop())
        self._control.close()
        self._tty_sock.close()
        self.senders.close()
        if self._pidfd >= 0:
            os.close(self._pidfd)
            self._pidfd = -1

    # -- messages --------------------------------------------------------------------------------------------------------------

    async def _terminal(self, order: c.Foreground) -> None:
        async with self._order:
            send_packet(self._tty_sock, order)
            m = await self._tty_replies.get()
        if not isinstance(m, c.Done):
            raise _failure(m, "terminal")

    async def _reply[M: Message](self, due: type[M]) -> M:
        m = await self._replies.get()
        if not isinstance(m, due):
            raise _failure(m, self._step)
        return m

    def _listen(self) -> None:
        if not self._listening:
            self._listening = True
            loop = asyncio.get_running_loop()
            loop.add_reader(self._control, self._readable)
            loop.add_reader(self._tty_sock, self._tty_readable)
            for pidfd in self._peer_pidfds:
                loop.add_reader(pidfd, self._on_peer_exit, pidfd)

    def _on_peer_exit(self, pidfd: int) -> None:
        """Fail pending requests because a process of the cell has exited, once its remaining messages have been read."""
        if not readable(self._control, seconds=0):
            asyncio.get_running_loop().remove_reader(pidfd)
            self._replies.put_nowait(None)
            self._tty_replies.put_nowait(None)

    def _on_parent_exit(self) -> None:
        """End the events if the parent may have been killed between reaping the guest and reporting that. Otherwise init takes over."""
        self._stop_watching()
        try:
            self.signal(0)
        except ProcessLookupError:  # init may have reaped it, and be about to report
            asyncio.get_running_loop().call_later(timeouts.LOCAL(), self._events.put_nowait, None)

    def _stop_watching(self, keep: int = 0) -> None:
        while len(self._peer_pidfds) > keep:
            if self._listening:
                asyncio.get_running_loop().remove_reader(self._peer_pidfds[-1])
            os.close(self._peer_pidfds.pop())

    def _readable(self) -> None:
        match m := self._packet(self._control):
            case Exited() | Stopped() | Continued():
                self._events.put_nowait(m)
            case None:
                self._events.put_nowait(None)
                self._replies.put_nowait(None)
            case _:
                self._replies.put_nowait(m)

    def _tty_readable(self) -> None:
        self._tty_replies.put_nowait(self._packet(self._tty_sock))

    def _packet(self, sock: socket.socket) -> Message | None:
        """Return the next message on ``sock``, or None if the cell has exited."""
        try:
            return recv_packet(sock, *c.NEWS)
        except (EOFError, ConnectionError):
            asyncio.get_running_loop().remove_reader(sock)
            return None


def _failure(m: Message | None, step: str) -> CellError:
    """Convert an unexpected message (None for EOF) into a :class:`CellError`."""
    match m:
        case c.Failed():
            return CellError(m.step, m.message, reasons=m.reasons, hint=m.hint)
        case None:
            return CellError(step, "the cell exited unexpectedly")
        case _:
            return CellError(step, f"unexpected message {m.op!r}")
