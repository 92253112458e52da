"""The agent's side of a conversion: start the converter process early, send it the request, and repair if it dies."""

from __future__ import annotations

import asyncio
import json
import os
import socket
from types import TracebackType
from typing import Self

from mig import spawn, timeouts
from mig.deputy.convert import Deputy, DeputyError
from mig.deputy.repair import journal_path
from mig.messages.converter import Convert, Converted, Failed, Repair

ANSWER = 65536


class Helper:
    """A pre-started ``convert_main`` process that waits for :meth:`convert`. Use it as a context manager."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC)
        with theirs:
            self._process = spawn.start("mig.deputy.convert_main", str(theirs.fileno()), fds=[theirs.fileno()])
        self._sock = ours
        self._sock.setblocking(False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._sock.close()
        if self._process.poll() is None and kind is not None:
            self._process.kill()
        self._process.wait()  # with its socket closed and its answer given it ends at once

    @property
    def pid(self) -> int:
        """The PID of the converter process."""
        return self._process.pid

    async def convert(
        self, pid: int, cgroup_path: str, drop_signals: int = 0, *, hold: bool = False,
        reverse: tuple[str, str] | None = None, title: str | None = None,
    ) -> Deputy:  # fmt: skip
        """Turn ``pid``, which is frozen in the cgroup, into its deputy. The cgroup is thawed, and frozen again on failure.

        If the converter dies or hangs, a second one repairs the process. Raises :class:`DeputyError`.
        """
        try:
            return await self._ask(Convert(pid=pid, cgroup=cgroup_path, drop=drop_signals, hold=hold, reverse=reverse, title=title))
        except (EOFError, TimeoutError, ConnectionError):
            # its tracees are parked, and stay so without it
            self._process.kill()
            self._process.wait()
        with Helper() as second:
            try:
                return await second._ask(Repair(pid=pid, cgroup=cgroup_path))
            except (EOFError, TimeoutError, ConnectionError) as e:
                raise DeputyError(f"process {pid} is parked: its conversion broke off twice", rolled_back=False) from e

    async def _ask(self, request: Convert | Repair) -> Deputy:
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        self._sock.send(json.dumps(request.to_map()).encode())  # one small packet into an empty socket: it cannot block
        loop.add_reader(self._sock, readable.set)
        try:
            await asyncio.wait_for(readable.wait(), timeouts.CONVERSION())
        finally:
            loop.remove_reader(self._sock)
        packet, fds, _, _ = socket.recv_fds(self._sock, ANSWER, 1)
        if not packet:
            raise EOFError("the helper ended without an answer")
        journal_path(request.pid).unlink(missing_ok=True)  # only now: until the reply, a repair may need it
        if not fds:
            failed = Failed.from_map(json.loads(packet))
            raise DeputyError(failed.message, rolled_back=failed.rolled_back, hint=failed.hint)
        os.set_inheritable(fds[0], False)
        done = Converted.from_map(json.loads(packet))
        return Deputy(done.pid, socket.socket(fileno=fds[0]), done.peer_fd, done.holder)
