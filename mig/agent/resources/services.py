"""The guest's connections to the unix sockets of services at home.

The file server finds the sockets to which the guest may connect (:mod:`mig.homefs.special.service_sockets`), and the keeper binds a
proxy for each (:mod:`mig.cell.resources.services`). The deputy makes the real connection, so the service sees the PID, user and groups
that the guest has at home. For abstract names, which have no file, see :mod:`mig.network.home_names`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING

from mig import name_service, wire
from mig.agent.resources import system_log
from mig.agent.resources.externals import Externals, peer_name
from mig.channels import logs
from mig.kernel import libc, procfs
from mig.messages.file_server import Service, ServiceFile
from mig.messages.home import Hello, Reached
from mig.tasks import Tasks

if TYPE_CHECKING:
    from mig.agent.deputy_handle import DeputyHandle
    from mig.agent.resources.fileserver_link import FileServerLink

log = logging.getLogger(__name__)

_RETRY_S = 0.01
"""Seconds until a service with a full backlog is tried again."""


class Services:
    """Connects to services through the ``deputy``, and adds the connections to the guest's ``externals``.

    ``on_contact`` is called for each connection that may have effects, which excludes those to a name service.
    """

    def __init__(self, deputy: DeputyHandle, externals: Externals, on_contact: Callable[[], None]) -> None:
        self._deputy, self._externals, self._on_contact = deputy, externals, on_contact
        self._tasks = Tasks()
        self._reported = ""

    def serve(self, files: FileServerLink, connection: socket.socket, hello: Hello) -> None:
        """Join a ``connection`` that a keeper has opened for the guest to the service that ``hello`` names."""
        which = hello.name if hello.name and hello.name[0] == 0 else hello.number
        if which is None or hello.type is None or hello.uid is None:
            connection.close()
            return
        if hello.named:
            self._report("it sends datagrams to a unix socket at home from a socket with a name: no answer will reach it there (mosrun -h)")
        self._tasks.spawn(self._serve(files, connection, which, hello.type, hello.uid))

    async def _serve(self, files: FileServerLink, connection: socket.socket, which: int | bytes, kind: int, uid: int) -> None:
        try:
            self._check(uid)
            service, name = (await self._reach(which, kind), "") if isinstance(which, bytes) else await self._reach_file(files, which, kind)
        except (OSError, EOFError, TimeoutError) as e:
            log.warning("unix socket %r cannot be reached for the guest: %s", which, e or type(e).__name__)
            # The guest's connect(2) has already succeeded, and so may a write.
            self._report(f"it could not be connected to {_shown(which, e)}, and what it has sent there is lost: {e or type(e).__name__}")
            connection.close()
            return
        if not name_service.is_socket(name or peer_name(service)):
            self._on_contact()
        made, end = self._externals.adopt(service, name)
        try:
            await wire.asend(connection, **Reached(id=made, is_log=end.is_log or None).to_map())
        except OSError:
            pass  # the attached end will notice
        end.attach(connection)

    def _report(self, why: str) -> None:
        """Report a problem as an event, but only once for a program that keeps retrying."""
        if why != self._reported:
            self._reported = why
            self._externals.on_refused(why, False)  # only the keeper knows whether anything was sent

    def _check(self, uid: int) -> None:
        """Raise ``PermissionError`` unless the deputy belongs to user ``uid`` and has no seccomp filter."""
        deputy = procfs.status(self._deputy.pid)
        if deputy.uids[1] != uid:
            raise PermissionError(f"user {uid} asks, but the guest's deputy belongs to user {deputy.uids[1]}")
        if deputy.seccomp:
            raise PermissionError("the guest's deputy has its seccomp filter")

    async def _reach_file(self, files: FileServerLink, number: int, kind: int) -> tuple[socket.socket, str]:
        """Return the arguments for :meth:`Externals.adopt`."""
        fd = (await files.ask(Service(number=number), ServiceFile)).fd
        if fd < 0:
            raise OSError("it is gone")
        file = libc.pidfd_getfd(files.proc.pid, fd)
        try:
            return await self._reach(file, kind), ""
        except OSError as e:
            e.filename = os.readlink(f"/proc/self/fd/{file}")
            if isinstance(e, ConnectionRefusedError) and system_log.is_logger(e.filename.removesuffix(" (deleted)"), kind):
                return socket.socket(socket.AF_UNIX, kind), logs.SYSLOG  # the first datagram connects it to the next logger
            raise
        finally:
            os.close(file)

    async def _reach(self, to: int | bytes, kind: int) -> socket.socket:
        while True:
            try:
                return await self._deputy.reach(to, kind)
            except BlockingIOError:
                await asyncio.sleep(_RETRY_S)

    def close(self) -> None:
        """Cancel the connections that are being made."""
        self._tasks.cancel()


def _shown(which: int | bytes, e: Exception) -> str:
    return "@" + os.fsdecode(which[1:]) if isinstance(which, bytes) else getattr(e, "filename", None) or "a unix socket at home"
