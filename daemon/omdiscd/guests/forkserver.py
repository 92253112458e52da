"""``python -m omdiscd.guests.forkserver FD``: a process that has imported every helper, and forks one at a word of omdiscd's.

A message on the SEQPACKET socket FD asks for one helper; its descriptors come along: the log, which becomes standard output, then those
that it is to have, with the numbers that they are to have.  The answer is the pid with a pidfd; the helper runs only once that is sent, so
that no answer means no helper.  When one ends we say its status.  Helpers outlive us, and we end with omdiscd.

The first one is forked from omdiscd itself as soon as that has imported its own modules (:func:`conceive`), most of which it needs too.

:class:`Nursery` is omdiscd's side.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import fcntl
import gc
import importlib
import json
import logging
import mmap
import os
import select
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from mig import process_names, progress, spawn, timeouts
from mig.cpu import features
from mig.criu import validate
from mig.kernel import libc
from mig.kernel.fullio import write_all
from mig.messages import message
from mig.messages.forkserver import NEWS, Ended, Fork, Forked, Ready
from mig.messages.message import M, Message, fields

log = logging.getLogger(__name__)

MODULES = (
    "mig.agent.main", "mig.agent.agent", "mig.agent.move.crash_recovery", "mig.agent.fileserver", "mig.cell.keeper", "mig.criu.dump_helper",
    "mig.deputy.convert_main", "mig.memory.inject", "mig.memory.pager_main", "mig.memory.source_main", "omdiscd.guests.holder",
    "mig.cell.checkpoint_keeper", "mig.guard.send_checkpoint",
)  # fmt: skip
_PACKET, _FDS = 65536, 16
_IDLE = 19
"""Nice value for the importing, which nobody waits for."""
_LOOK = 0.05
_ROOM = "-" * 240
"""An argument whose place the helpers' titles take."""
_PR_SET_MM, _PR_SET_MM_MAP = 35, 14
_MM_MAP = struct.Struct("@12QIi")
"""``struct prctl_mm_map``: addresses of code, data, heap, stack, arguments and environment; the rest stays as it is."""
_GO = b"go"

_unborn: tuple[socket.socket, spawn.Process] | None = None
_title: mmap.mmap | None = None


def conceive() -> None:
    """Fork the first nursery, which does nothing until omdiscd wants it.  Call it before there are threads, sockets or secrets."""
    global _unborn
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    pid = os.fork()
    if not pid:
        os.setsid()
        os.chdir("/")
        try:
            _make_room()
        except OSError:
            os._exit(1)  # a kernel without CONFIG_CHECKPOINT_RESTORE, which CRIU needs too: omdiscd executes one
        spawn.run(__name__, [str(theirs.fileno()), _GO.decode()], [theirs.fileno()])
    theirs.close()
    _unborn = ours, spawn.Forked(pid)


def _make_room() -> None:
    """Place for titles, and a name, as if Python had been executed with :data:`_ROOM`: helpers must be told from each other."""
    global _title
    _title = mmap.mmap(-1, mmap.PAGESIZE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    begin = ctypes.addressof(ctypes.c_char.from_buffer(_title))
    f = [0, 0, 0, 0, *map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[1:])]  # by their numbers in proc_pid_stat(5)
    sbrk = ctypes.CDLL(None).sbrk
    sbrk.restype = ctypes.c_void_p
    of = ctypes.create_string_buffer(_MM_MAP.size)
    addresses = [f[26], f[27], f[45], f[46], f[47], 0, f[28], begin, begin + 2 * len(_ROOM), f[50], f[51], 0]
    addresses[5] = sbrk(0)  # where the heap ends now: nothing that allocates may come before the call
    _MM_MAP.pack_into(of, 0, *addresses, 0, -1)
    libc.prctl(_PR_SET_MM, _PR_SET_MM_MAP, ctypes.addressof(of), _MM_MAP.size)


class Nursery:
    """omdiscd's side.  ``ended(pid, status)`` is called when a helper has ended, as long as the nursery lives."""

    def __init__(self, ended: Callable[[int, int], None]) -> None:
        self._ended = ended
        self._process: spawn.Process | None = None
        self._sock: socket.socket | None = None
        self.ready = False
        """Whether it can fork."""
        self._failed = False  # the last one ended before it could

    def begin(self) -> None:
        """Start it, unless it runs; it is of use as soon as it has imported everything."""
        if self._sock is not None:
            return
        ours, self._process = _born() or _executed()
        ours.settimeout(timeouts.FORK())
        self._sock = ours
        asyncio.get_running_loop().add_reader(ours, self._hear)

    async def wait(self) -> None:
        """Wait until it can fork, as somebody needs it now: it gets our priority.  Returns as well when it never will."""
        self.begin()
        if self._failed:
            return
        first = self.pid

        async def news() -> None:
            while not self.ready and self.pid == first:
                with contextlib.suppress(PermissionError):
                    os.setpriority(os.PRIO_PROCESS, first, os.getpriority(os.PRIO_PROCESS, 0))  # it puts itself last when it begins
                await asyncio.sleep(_LOOK)

        try:
            await progress.of(news(), lambda: progress.used(first), timeouts.HELPER())
        except TimeoutError as e:
            log.warning("the nursery does not get ready (%s): helpers are started one by one", e)
            self._failed = True

    @property
    def pid(self) -> int:
        """Of the nursery, 0 when there is none."""
        return self._process.pid if self._process is not None else 0

    def fork(self, module: str, args: list[str], fds: tuple[int, ...], env: dict[str, str], out: int) -> tuple[int, int] | None:
        """A helper's pid and a pidfd of it; None when it must be started otherwise (then it does not run)."""
        if self._sock is None or not self.ready:
            self.begin()
            return None
        try:
            _send(self._sock, Fork(module=module, args=args, fds=list(fds), env=env), out, *fds)
            while True:
                news, got = _recv(self._sock, *NEWS)
                if isinstance(news, Forked):
                    os.set_inheritable(got[0], False)
                    return news.pid, got[0]
                asyncio.get_running_loop().call_soon(self._take, news)
        except (OSError, EOFError) as e:
            log.warning("the nursery does not answer (%s): another is started", e or type(e).__name__)
            self.close()
            self.begin()
            return None

    def _hear(self) -> None:
        assert self._sock is not None
        try:
            self._take(_recv(self._sock, *NEWS)[0])
        except (OSError, EOFError):
            log.warning("the nursery has ended; the next helper starts another")
            self._failed = not self.ready
            self.close()

    def _take(self, news: Message) -> None:
        match news:
            case Ready():
                self.ready, self._failed = True, False
            case Ended(ended=pid, status=status):
                self._ended(pid, status)

    def close(self) -> None:
        """End it; its helpers go on."""
        if self._sock is None:
            self._sock, self._process = _born() or (None, None)
        if self._sock is not None:
            asyncio.get_running_loop().remove_reader(self._sock)
            self._sock.close()
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._sock = self._process = None
        self.ready = False


def _born() -> tuple[socket.socket, spawn.Process] | None:
    """The one that waits since :func:`conceive`; None when it was taken, or could not be as it must."""
    global _unborn
    first, _unborn = _unborn, None
    if first is not None:
        try:
            first[0].send(_GO)
        except ConnectionError:
            first[0].close()
            first[1].wait()
            return None
    return first


def _executed() -> tuple[socket.socket, spawn.Process]:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-m", "omdiscd.guests.forkserver", str(theirs.fileno()), _ROOM]
        return ours, subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()], cwd="/", start_new_session=True)


def _send(sock: socket.socket, m: Message, *fds: int) -> None:
    socket.send_fds(sock, [json.dumps(m.to_map()).encode()], fds)


def _recv(sock: socket.socket, *known: type[M]) -> tuple[M, list[int]]:
    """The next message, which its first field tells, and its descriptors."""
    packet, fds, _, _ = socket.recv_fds(sock, _PACKET, _FDS)
    if not packet:
        raise EOFError
    m = json.loads(packet)
    for kind in known:
        if fields(kind)[0][1] in m:
            return kind.from_map(m), fds
    raise ConnectionError(f"it says {', '.join(m)}")


# -- the process itself -----------------------------------------------------------------------------------------------------------


def main() -> None:
    """Serve until omdiscd is gone."""
    control = socket.socket(fileno=int(sys.argv[1]))
    if sys.argv[2:] == [_GO.decode()] and control.recv(len(_GO)) != _GO:
        return  # omdiscd has ended before it wanted us
    spawn.set_title([sys.executable, "-m", "omdiscd.guests.forkserver"])
    before = os.getpriority(os.PRIO_PROCESS, 0)
    os.setpriority(os.PRIO_PROCESS, 0, _IDLE)
    for module in MODULES:
        importlib.import_module(module)
    with contextlib.suppress(ImportError):  # no CRIU: the move will tell
        validate.warm_up()
    message.warm_up()
    features.here()
    try:
        os.setpriority(os.PRIO_PROCESS, 0, before)
    except PermissionError:
        return  # without us helpers have their priority
    gc.collect()
    gc.freeze()  # pages that no collection writes to stay shared
    _send(control, Ready())
    _serve(control)


def _serve(control: socket.socket) -> None:
    poll = select.poll()
    poll.register(control, select.POLLIN)
    children: dict[int, int] = {}  # pid by pidfd
    while True:
        for fd, _ in poll.poll():
            if fd in children:
                poll.unregister(fd)
                os.close(fd)
                pid, status = os.waitpid(children.pop(fd), 0)
                with contextlib.suppress(ConnectionError):
                    _send(control, Ended(ended=pid, status=os.waitstatus_to_exitcode(status)))
                continue
            try:
                request, fds = _recv(control, Fork)
            except (OSError, EOFError):
                return
            pidfd, pid = _fork(control, request, fds)
            children[pidfd] = pid
            poll.register(pidfd, select.POLLIN)


def _fork(control: socket.socket, request: Fork, fds: list[int]) -> tuple[int, int]:
    ready, go = os.pipe2(os.O_CLOEXEC)
    pid = os.fork()
    if not pid:
        os.close(go)
        if os.read(ready, 1) != b"g":
            os._exit(1)  # nobody knows of us
        _become(request, fds)
    pidfd = os.pidfd_open(pid)
    os.close(ready)
    with contextlib.suppress(ConnectionError):
        _send(control, Forked(pid=pid), pidfd)
        os.write(go, b"g")
    for fd in (go, *fds):
        os.close(fd)
    return pidfd, pid


def _become(request: Fork, fds: list[int]) -> NoReturn:
    try:
        os.setsid()
        os.chdir("/")
        os.environ.clear()
        os.environ.update(request.env)
        above = max([*request.fds, *fds, 2]) + 1
        log_fd, *given = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, above) for fd in fds]  # out of each other's way
        for number in (1, 2):
            os.dup2(log_fd, number)
        for fd, number in zip(given, request.fds, strict=True):
            os.dup2(fd, number)
    except BaseException as e:
        write_all(2, f"a helper could not be started: {e!r}\n".encode())
        os._exit(1)
    spawn.run(request.module, request.args, request.fds)


if __name__ == "__main__":
    process_names.run_main(main)
