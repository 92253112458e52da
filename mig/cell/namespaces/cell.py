"""The keeper's side of a cell: make it, restore the guest in it, hear of the guest, end it.

Two cgroups lie under the cell's own: ``own`` for pid 1, the foster parent and the stand-ins, ``guest`` for CRIU's worker and the guest.
The worker is put into ``guest`` while the cell is prepared, so the restored tree is born there, and so is all that it forks: nothing has
to be moved in the pause or after it.  That gives

* the barrier: at the end of :meth:`Cell.restore` the keeper freezes ``guest_cgroup`` (0.1-0.4 ms).  CRIU's death would otherwise let the
  guest run, as a tracer's does; frozen it stays.
* the next move: ``guest_cgroup`` is frozen alone, pid 1 and foster parent run on.
* the end: killing ``cgroup`` leaves nothing.

At home the guest's group lies in the unit of its deputy instead (:mod:`mig.cell.cgroups`).

The cell dies with the thread that called :meth:`Cell.start` (PDEATHSIG), before and after the release: the keeper owns the guest's
pipes and terminal, so the guest could not go on without it.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Collection, Iterable, Mapping
from typing import Any, Self

from mig import paths, timeouts, wire
from mig.cell.namespaces import init
from mig.cell.namespaces.mounts import TOOLBOX
from mig.cell.namespaces.parent import MAX_PACKET, hear, say
from mig.cell.namespaces.spec import CellError, CellSpec
from mig.cell.restore import connections, mapped_files, pipe_owners
from mig.criu import layout, ttys, warmup
from mig.kernel import procfs
from mig.kernel.cell_group import CellGroup
from mig.kernel.cgroup import Cgroup
from mig.kernel.ready import readable
from mig.messages import cell as c
from mig.messages.cell import Continued, Exited, Stopped
from mig.messages.message import M, Message, read

__all__ = ["Cell", "CellError", "CellSpec", "Continued", "Event", "Exited", "Stopped"]

Event = Exited | Stopped | Continued
_FDS = 200
"""Descriptors in one message; the kernel takes 253."""
_AROUND = 24
"""Bytes that a message, or a name in it, takes beyond its text, at most."""


class Cell:
    """One cell.  ``init_pid``: its pid 1, as seen here.  ``tty_masters``: the masters of the guest's terminals by the ids of the
    externals, the caller's to close.

    ``cgroup``: everything in the cell.  ``guest_cgroup``: CRIU until the release, and the guest with all its processes and threads;
    ``freezer``: that directory as a dump from inside sees it.  ``guest_pid``: the guest's pid here, known after :meth:`restore`.
    """

    def __init__(self, spec: CellSpec, control: socket.socket, desk: socket.socket, middle: int, own: Cgroup, guest: Cgroup) -> None:
        self.spec = spec
        self.cgroup = CellGroup(spec.cgroup)
        self.own_cgroup = own
        self.guest_cgroup = guest
        self.freezer = f"{TOOLBOX}/cg" if spec.mode == "remote" else str(guest.path)
        self.init_pid = 0
        self.guest_pid = 0
        self.connections = 0
        """How many :meth:`connect` has made."""
        self.tty_masters: dict[int, int] = {}
        self._control = control
        self._desk = desk
        self._middle = middle
        self._pidfd = -1
        self._answering: list[int] = []
        """Pidfds of those whose words we wait for, up to the release.  Others hold their sockets too, so these do not tell of their end."""
        self._step = "restore"
        self._replies: asyncio.Queue[Message | None] = asyncio.Queue()  # None: it has ended
        self._desk_replies: asyncio.Queue[Message | None] = asyncio.Queue()
        self._events: asyncio.Queue[Event | None] = asyncio.Queue()
        self._listening = self._doomed = False
        self._order = asyncio.Lock()
        self._pipes_of_home: set[int] = set()

    # -- before the move -------------------------------------------------------------------------------------------------------

    @classmethod
    def start(cls, spec: CellSpec) -> Self:
        """Make the cell and wait until CRIU stands ready in it; blocking, 60-100 ms.

        Call it from the main thread, before other threads exist (it forks, and the cell dies with the calling thread).  The
        descriptors of the guest in ``spec.externals`` are taken over: closed here on return and on error.  Raises :class:`CellError`
        naming the step that failed; nothing is left then.
        """
        layout.rpc()  # imported once here, not in each process of the cell
        ttys.warm_up()
        warmup.made()
        mapped_files.warm_up()
        connections.warm_up()
        top = CellGroup(spec.cgroup)
        own, guest = Cgroup(top.path / "own"), Cgroup(top.path / "guest")
        of_home = {os.fstat(g.fd).st_ino for g in spec.ends} if spec.mode == "home" else set()
        try:
            own.create()
            if spec.unit is not None:
                guest = top.attach(spec.unit / f"{paths.HOME_GROUP}{top.path.name.removeprefix(paths.CELL_GROUP)}")
            guest.create()
            control, control_far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            desk, desk_far = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            keeper = os.getpid()
            middle = os.fork()
            if middle == 0:
                init.run(spec, keeper, own, guest, control_far, desk_far)
        except OSError as e:
            top.remove()
            raise CellError("fork", str(e)) from e
        finally:
            for fd in set(spec.given_fds):
                os.close(fd)
        control_far.close()
        desk_far.close()
        cell = cls(spec, control, desk, middle, own, guest)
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
        waiting = {c.Init.op, c.Worker.op, c.Pivoted.op}
        while waiting:
            try:
                packet, fds, _, _ = socket.recv_fds(self._control, MAX_PACKET, 4)
            except TimeoutError as e:
                raise CellError("prepare", f"no {' and no '.join(sorted(waiting))} within {limit:g} s") from e
            match m := read(wire.unpack(packet) if packet else None, *c.NEWS):
                case c.Init(pid=pid):
                    self.init_pid = pid
                case c.Terminal(id=number):
                    (self.tty_masters[number],) = fds
                case c.Worker(pid=pid):
                    # its parent waits for nothing from it by now, and in this group the guest will be born
                    self.guest_cgroup.add(worker := procfs.host_pid(self.own_cgroup.procs(), pid))
                case c.Pivoted():
                    pass
                case _:
                    raise _failure(m, "prepare")
            waiting.discard(m.op)
        self._control.setblocking(False)
        self._desk.setblocking(False)
        stat = procfs.stat(worker)
        self._answering = [os.pidfd_open(pid) for pid in {stat.ppid, stat.sid if self.spec.led_terminal is not None else stat.ppid}]

    def processes(self) -> list[int]:
        """Pids, here, of all that runs in the cell."""
        return [*self.own_cgroup.procs(), *self.guest_cgroup.procs()]

    # -- the move --------------------------------------------------------------------------------------------------------------

    async def open(self, mapped: Iterable[str]) -> None:
        """The guest will be frozen next: see :mod:`mig.cell.restore.mapped_files`.  Raises :class:`CellError`."""
        self._listen()
        names, room = [], MAX_PACKET - _AROUND
        for name in mapped:
            if (room := room - len(os.fsencode(name)) - _AROUND) >= 0:
                names.append(name)
        say(self._control, c.Open(names=names))
        await self._reply(c.Opened)

    async def connect(self, each: list[Any]) -> None:
        """See :mod:`mig.cell.restore.connections`.  Raises :class:`CellError`."""
        self._listen()
        say(self._control, c.Connect(each=each))
        await self._reply(c.Connected)
        self.connections += len(each)

    def share(self, descriptions: Mapping[int, int]) -> None:
        """The guest is to get these descriptors, which stay the caller's: see :func:`mig.criu.file_offsets.lead`."""
        self._listen()
        indexes = list(descriptions)
        for at in range(0, len(indexes), _FDS):
            some = indexes[at : at + _FDS]
            say(self._control, c.Share(files=some), *(descriptions[i] for i in some))

    async def restore(
        self, alternatives: Collection[int] = (), *, lazy: bool = False, shared: Mapping[str, int] | None = None, same_mapped: bool = False
    ) -> None:
        """Restore the guest from the images; returns when it stands still, complete, at CRIU's ``pre-resume``.

        ``lazy``: memory that the images do not hold is served by a pager at ``lazy-pages.socket`` in the image directory.
        ``shared``: files with the shared memory that they lack, by the images that would have it.
        ``same_mapped``: what :meth:`open` has opened may be used.
        ``alternatives``: ids of the externals for which the guest gets ``alt_fd``.  The guest's group has the terminal again, if it had
        it at home.  Raises :class:`CellError` with CRIU's words; the cell is of no use then but to be killed.
        """
        self._listen()
        files = shared or {}
        order = c.Restore(alternatives=sorted(alternatives), lazy=lazy, shared=list(files) or None, same_mapped=same_mapped)
        say(self._control, order, *files.values())
        await self._reply(c.Barrier)
        facts = self.spec.facts
        self.guest_pid = procfs.host_pid(self.guest_cgroup.procs(), facts.pid)
        self._pidfd = os.pidfd_open(self.guest_pid)
        pipe_owners.give_pipes(procfs.tree(self.guest_pid), self._pipes_of_home)
        if self.spec.led_terminal is not None and facts.tpgid > 0:
            await self._terminal(c.Foreground(group=facts.tpgid))

    def check(self) -> None:
        """At the barrier: raises :class:`CellError` where somebody has ended without whom the guest cannot be let run."""
        if readable(*self._answering, seconds=0):
            raise _failure(None, self._step)

    def dismiss(self) -> None:
        """Tell CRIU to leave, and so to let the guest run: it does when it is thawed, without waiting for anybody then."""
        self._step = "release"
        say(self._control, c.Go())

    async def released(self) -> int:
        """After :meth:`dismiss` and the thaw: wait until CRIU has left; returns the guest's pid in the cell.

        Raises :class:`CellError` when CRIU fails in its last steps, or its parent dies; whether the guest ran is unknown then.
        """
        restored = await self._reply(c.Restored)
        self._stop_watching()
        return restored.pid

    def thaw_criu(self) -> None:
        """After the barrier: CRIU goes on, and the guest will still stand frozen when it has left.  Some 10 ms."""
        guest = procfs.tree(self.guest_pid)
        for pid in self.guest_cgroup.procs():
            if pid not in guest:
                self.own_cgroup.add(pid)

    # -- while the guest runs --------------------------------------------------------------------------------------------------

    async def events(self) -> AsyncIterator[Event]:
        """What the guest's parent hears of it, to its end: after :class:`Exited` nothing comes, and without it the cell was killed."""
        self._listen()
        while (e := await self._events.get()) is not None:
            yield e
            if isinstance(e, Exited):
                return

    async def set_foreground(self, on: bool) -> None:
        """The guest's side has the terminal, or has it not (then reading from it stops the guest by SIGTTIN, as at home).

        No effect without a controlling terminal, and for a guest that leads its session: there nobody else can have it.
        """
        if self.spec.led_terminal is not None:
            await self._terminal(c.Foreground(on=on))

    def signal(self, sig: int) -> None:
        """Send a signal to the guest; raises ``ProcessLookupError`` when it has ended."""
        signal.pidfd_send_signal(self._pidfd, sig)

    # -- the end ---------------------------------------------------------------------------------------------------------------

    def doom(self) -> None:
        """None of its processes gets back to its program, though some may not end yet: see :meth:`kill`."""
        self._doomed = True
        if self._middle:
            self.cgroup.begin_to_kill()

    def is_dying(self) -> bool:
        """Whether it is being killed, by whomever: its pid 1 begins to end before the kernel kills the others."""
        try:
            init = procfs.stat(self.init_pid)
        except ProcessLookupError:
            return True
        return self._doomed or init.is_exiting or bool(init.pending >> (signal.SIGKILL - 1) & 1)

    def kill(self) -> None:
        """End every process of the cell, frozen or not, and remove its cgroups; idempotent.  ``tty_masters`` stay open.

        Raises ``TimeoutError`` when a process does not end: one that closes a file of home's waits for home's answer, so the mount must
        be aborted first where home no longer answers.
        """
        if self._middle:
            self.cgroup.kill()
            pidfd = os.pidfd_open(self._middle)
            if not readable(pidfd, seconds=timeouts.CELL_REAPED()):  # pid 1 was not in the cgroup yet: it dies with its parent
                os.kill(self._middle, signal.SIGKILL)
            os.close(pidfd)
            os.waitpid(self._middle, 0)
            self._middle = 0
        self.cgroup.remove()
        self._stop_watching()
        if self._listening:
            loop = asyncio.get_running_loop()
            for sock in (self._control, self._desk):
                if sock.fileno() >= 0:
                    loop.remove_reader(sock)
            self._replies.put_nowait(None)
            self._desk_replies.put_nowait(None)
            self._events.put_nowait(None)
        self._control.close()
        self._desk.close()
        if self._pidfd >= 0:
            os.close(self._pidfd)
            self._pidfd = -1

    # -- messages --------------------------------------------------------------------------------------------------------------

    async def _terminal(self, order: c.Foreground) -> None:
        async with self._order:
            say(self._desk, order)
            m = await self._desk_replies.get()
        if not isinstance(m, c.Done):
            raise _failure(m, "terminal")

    async def _reply(self, due: type[M]) -> M:
        m = await self._replies.get()
        if not isinstance(m, due):
            raise _failure(m, self._step)
        return m

    def _listen(self) -> None:
        if not self._listening:
            self._listening = True
            loop = asyncio.get_running_loop()
            loop.add_reader(self._control, self._readable)
            loop.add_reader(self._desk, self._desk_readable)
            for pidfd in self._answering:
                loop.add_reader(pidfd, self._fell_silent, pidfd)

    def _fell_silent(self, pidfd: int) -> None:
        """No more answers will come, after what it has still said."""
        if not readable(self._control, seconds=0):
            asyncio.get_running_loop().remove_reader(pidfd)
            self._replies.put_nowait(None)
            self._desk_replies.put_nowait(None)

    def _stop_watching(self) -> None:
        while self._answering:
            if self._listening:
                asyncio.get_running_loop().remove_reader(self._answering[-1])
            os.close(self._answering.pop())

    def _readable(self) -> None:
        match m := self._packet(self._control):
            case Exited() | Stopped() | Continued():
                self._events.put_nowait(m)
            case None:
                self._events.put_nowait(None)
                self._replies.put_nowait(None)
            case _:
                self._replies.put_nowait(m)

    def _desk_readable(self) -> None:
        self._desk_replies.put_nowait(self._packet(self._desk))

    def _packet(self, sock: socket.socket) -> Message | None:
        """The next message; None when the cell has ended."""
        try:
            return hear(sock, *c.NEWS)
        except (EOFError, ConnectionError):
            asyncio.get_running_loop().remove_reader(sock)
            return None


def _failure(m: Message | None, step: str) -> CellError:
    """The error that a message other than the expected one stands for."""
    match m:
        case c.Failed():
            return CellError(m.step, m.message, reasons=m.reasons, hint=m.hint)
        case None:
            return CellError(step, "the cell ended without a word")
        case _:
            return CellError(step, f"unexpected message {m.op!r}")
