"""The keeper's way to write to its guest's standard error, also after the guest's exit."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import stat
import threading
from collections.abc import Callable

from mig import job_stderr
from mig.cell.resources.proxies import Proxies
from mig.channels.cell_pipe import CellOutput
from mig.channels.cell_terminal import CellTerminal
from mig.kernel import libc, procfs

log = logging.getLogger(__name__)

_STDERR = 2


class GuestStderr:
    """The standard error of a guest's root: the channel of a pipe or terminal, or else a duplicate of its descriptor."""

    def __init__(self) -> None:
        self._channel: CellOutput | CellTerminal | None = None
        self._queue: tuple[socket.socket, socket.socket] | None = None  # see mig.cell.restore.file_offsets.SharedOffsets.park
        self._lock = threading.Lock()

    async def open(self, proxies: Proxies, root: int, host_pid: int, on_close: Callable[[], None]) -> None:
        """Find it while the restored guest is frozen. If the guest closes a pipe, ``on_close`` must lead to :meth:`end_pipe`."""
        external = next((e.id for e in proxies.externals if [root, _STDERR] in e.holders), None)
        self._channel = proxies.output(external) if external is not None else None
        if isinstance(self._channel, CellOutput):
            self._channel.delay_close(on_close)
        elif self._channel is None:
            await asyncio.to_thread(self._duplicate, host_pid, [key for key, number in proxies.keys().items() if number == external])

    def _duplicate(self, pid: int, real_pipes: list[str]) -> None:
        try:
            its, target = procfs.descriptor(pid, _STDERR), os.readlink(f"/proc/{pid}/fd/{_STDERR}")
            # A program that has closed its standard error may have a data file under that number.
            is_output = its.flags & os.O_ACCMODE == os.O_WRONLY and not its.cloexec
            if is_output and (target in real_pipes or stat.S_ISREG(os.stat(f"/proc/{pid}/fd/{_STDERR}").st_mode)):
                self._park(libc.pidfd_getfd(pid, _STDERR))
        except OSError as e:
            log.info("nothing can be printed on the guest's standard error: %s", e)

    def _park(self, fd: int) -> None:
        try:
            self._queue = self._queue or socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            socket.send_fds(self._queue[0], [b"."], [fd])
        finally:
            os.close(fd)

    @property
    def is_channel(self) -> bool:
        """Whether home takes what is written for the guest's output, which a restarted guest has to repeat."""
        return self._channel is not None

    @property
    def is_closing(self) -> bool:
        """Whether the guest has closed it, and its reader has not been told yet."""
        return isinstance(self._channel, CellOutput) and self._channel.is_close_delayed

    async def write(self, what: str, lines: list[str]) -> None:
        """Write ``lines`` after the guest's output so far, each prefixed with the job's name ``what``. Never waits for a reader."""
        if lines and self._channel is not None:
            await self._channel.insert([job_stderr.format_line(what, line) for line in lines])
        elif lines and self._queue is not None:
            await asyncio.to_thread(self._write_duplicate, self._queue[1], what, lines)

    def _write_duplicate(self, queue: socket.socket, what: str, lines: list[str]) -> None:
        with self._lock:
            try:
                for fd in socket.recv_fds(queue, 1, 1, socket.MSG_CMSG_CLOEXEC)[1]:
                    job_stderr.warn(os.getpid(), what, lines, fd=fd, appends=False)
                    self._park(fd)
            except OSError as e:  # the events carry the same text
                log.info("nothing can be printed on the guest's standard error: %s", e)

    def end_pipe(self) -> None:
        """Let the reader see the end of file of a pipe that the guest has closed."""
        if isinstance(self._channel, CellOutput):
            self._channel.end_delay()

    def close(self) -> None:
        """Drop the duplicate. Idempotent."""
        for s in self._queue or ():
            s.close()
