"""The agent's link to the guest's file server, a child process that takes orders over a unix socket."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Awaitable, Callable

from mig import progress, spawn, timeouts, wire
from mig.errors import MigError
from mig.homefs.guest import Guest
from mig.messages import file_server as f
from mig.messages.message import Message, read
from mig.sandbox.view import View
from mig.trust import relay_control

log = logging.getLogger(__name__)

WHO_KILLED = "journalctl -k at home shows whether memory ran out"
"""Advice for the user of a guest whose file server was killed."""


class FileServerLink:
    """A running ``mig.agent.fileserver``. Hosts connect to its ``port``; its own queries arrive on the socket ``questions``."""

    def __init__(self, proc: spawn.Process, control: socket.socket, questions: socket.socket, addr: str, port: int) -> None:
        self.proc, self.control, self.questions, self.addr, self.port = proc, control, questions, addr, port
        self.again: Callable[[int], Awaitable[FileServerLink]]
        """Starts a replacement server with the same settings and the present credentials, for the deputy with this PID."""
        self.mount = ""
        """The ID of the mount that the previous guest has left on its host, if any."""
        self.has_undo_log = False
        """Whether the server has been told to log the guest's changes. A replacement cannot continue that log without a rollback."""
        self.may_hold_locks = False
        """Whether the guest has asked this server for a file lock."""
        self._groups: dict[int, list[int]] = {}
        self._lock = asyncio.Lock()
        self._exchange: asyncio.Task[wire.Map] | None = None

    @classmethod
    async def start(
        cls, addr: str, token: bytes, groups: dict[int, list[int]], guest: Guest, deputy_pid: int, root: str = "", view: View | None = None
    ) -> FileServerLink:
        """Spawn the server on ``addr``, on any port. Clients must present ``token``.

        ``groups``: supplementary groups by uid. ``guest``: the credentials with which it serves. ``deputy_pid``: the PID of the guest's
        deputy. ``root``: on a guard, the replica of another home's files to serve in place of ours. ``view``: likewise a sandbox's files.
        """
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        questions, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        barrier, tickets = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        relay_control.set_barrier(barrier)
        token_r, token_w = os.pipe()
        os.write(token_w, token)
        os.close(token_w)
        ours.setblocking(False)
        questions.setblocking(False)
        try:
            fds = {"--token-fd": token_r, "--control-fd": theirs.fileno(), "--ask-fd": its.fileno(), "--barrier-fd": tickets.fileno()}
            if (relay := relay_control.lend()) is not None:
                fds["--relay-fd"] = relay
            if view is not None:
                fds |= {"--view-namespace-fd": view.namespace, "--view-root-fd": view.root}
            args = [str(x) for option in [*fds.items(), ("--stand-in", deputy_pid)] for x in option]
            args += ["--root", root, "--partial"] if root else []
            proc = spawn.start("mig.agent.fileserver", "--listen", addr, *args, fds=fds.values())
        finally:
            os.close(token_r)
            theirs.close()
            its.close()
            tickets.close()
        try:
            hello = f.Listening.from_map(await progress.of(wire.arecv(ours), lambda: progress.used(proc.pid), timeouts.FILES()))
        except (EOFError, TimeoutError) as e:
            proc.kill()
            raise MigError("the file server of the guest did not start", hint="see the agent's log under /run/mig/log") from e
        server = cls(proc, ours, questions, addr, hello.port)
        await server.serve(guest)
        server.again = lambda deputy: cls.start(server.addr, token, groups, server._guest, deputy, root, view)
        if groups:
            await server.ask(f.Groups(groups=groups), f.GroupsKnown)
        server._groups = groups
        return server

    @property
    def is_privileged(self) -> bool:
        """Whether the guest may assume any user ID."""
        return self._guest.privileged

    @property
    def has_exited(self) -> bool:
        """Whether the server's process is gone."""
        return self.proc.poll() is not None

    async def park(self) -> bool:
        """Have the server release everything of its guest, which has exited, and return whether it can serve another."""
        try:
            done = (await self.ask(f.Park(), f.Parked)).done
        except (MigError, EOFError, OSError, TimeoutError) as e:
            log.warning("the file server cannot be parked: %r", e)
            return False
        self.questions.close()
        self.may_hold_locks = False
        self._lock, self._exchange = asyncio.Lock(), None  # the next guest has another event loop
        return done

    async def unpark(self, addr: str, token: bytes, groups: dict[int, list[int]], guest: Guest, deputy_pid: int) -> bool:
        """Have the parked server serve another guest. Return False if it cannot; it must be stopped then. See :meth:`start`."""
        if (addr, groups, guest) != (self.addr, self._groups, self._guest):
            return False
        self.questions, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        self.questions.setblocking(False)
        try:
            with its:
                self.mount = (await self.ask(f.Unpark(token=token, deputy=deputy_pid, questions=its.fileno()), f.Unparked)).mount
        except (MigError, EOFError, OSError, TimeoutError) as e:
            log.warning("the parked file server is replaced: %r", e)
            return False
        self.again = lambda deputy: self.start(self.addr, token, groups, self._guest, deputy)
        return True

    async def ask[M: Message](self, question: Message, answer: type[M], *, wait: float = 0.0) -> M:
        """Send one order, and return its answer. ``wait`` overrides the usual timeout, in seconds.

        Raises ``TimeoutError``, ``OSError``, ``EOFError``, or the server's :class:`MigError`. After a timeout the late answer is still
        read and dropped, or the next order would get it.
        """
        if isinstance(question, f.Mark | f.Undo):
            self.has_undo_log = True
        elif isinstance(question, f.ForgetMarks) and question.before < 0:
            self.has_undo_log = False
        async with self._lock:
            if self._exchange is not None and not self._exchange.done():
                await asyncio.wait({self._exchange}, timeout=timeouts.FILES_ANSWER())
                if not self._exchange.done():
                    raise TimeoutError("the guest's file server does not answer")
            self._exchange = asyncio.create_task(self._question(question))
            self._exchange.add_done_callback(lambda t: t.cancelled() or t.exception())
            m = await asyncio.wait_for(asyncio.shield(self._exchange), wait or timeouts.FILES_ANSWER())
        if failed := read(m, f.Failed):
            raise MigError.from_wire(failed.error)
        return answer.from_map(m)

    async def _question(self, question: Message) -> wire.Map:
        await wire.asend(self.control, **question.to_map())
        return await wire.arecv(self.control)

    async def serve(self, guest: Guest, leaving: list[int] | None = None) -> None:
        """Serve the host's requests with these credentials from now on. For ``leaving``, see :class:`f.Serve`."""
        self._guest = guest
        await self.ask(f.Serve(guest=f.Identity.from_map(guest.to_map()), leaving=leaving), f.GuestKnown)

    async def move(self, addr: str) -> None:
        """Make the server listen on home's new address. Raises as :meth:`ask` does."""
        await self.ask(f.Listen(addr=addr), f.Moved)
        self.addr = addr

    async def give_up_locks(self) -> None:
        """After an aborted move, return the file locks from the copy to the original."""
        await self.ask(f.GivenUp(), f.LocksBack)  # the server reports those that others have taken

    async def stop(self) -> None:
        """Terminate the server; idempotent."""
        with contextlib.suppress(OSError):  # it has ended already
            self.control.shutdown(socket.SHUT_RDWR)
        if self._exchange is not None and not self._exchange.done():
            await asyncio.wait({self._exchange}, timeout=1)  # let a pending order fail first
        self.control.close()
        self.questions.close()
        relay_control.set_barrier(None)
        self.proc.terminate()
        if self.proc.returncode is None:  # it has not yet exited on the EOF of its control socket
            try:
                await asyncio.wait_for(spawn.ended(self.proc.pid), timeouts.FILES_ENDED())
            except TimeoutError:
                self.proc.kill()
            self.proc.wait()
