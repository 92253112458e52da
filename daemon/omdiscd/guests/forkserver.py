"""The fork server (``python -m omdiscd.guests.forkserver FD``): a process that has imported every helper and forks one on request.

Each message on the SEQPACKET socket FD requests one helper and carries its descriptors: first the log, which becomes standard output,
then those that the helper inherits, under the requested numbers. The reply is the PID and a pidfd. The helper runs only after the reply
is sent, so no reply means no helper. The server reports each helper's exit status. It exits with omdiscd; helpers outlive both.

The first server is forked from omdiscd right after its imports (:func:`prefork`), most of which the server needs too. :class:`ForkServer`
is omdiscd's handle on the server.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ctypes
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
import threading
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from mig import heap, native, process_names, progress, spawn, timeouts
from mig.cpu import features
from mig.criu import validate
from mig.kernel import libc, portable
from mig.kernel.fullio import write_all
from mig.kernel.ready import readable
from mig.messages import message
from mig.messages.forkserver import NEWS, Ended, Fork, Forked, Ready
from mig.messages.message import Message, fields

log = logging.getLogger(__name__)

MODULES = (
    "mig.agent.main", "mig.agent.agent", "mig.agent.move.crash_recovery", "mig.agent.fileserver", "mig.cell.keeper", "mig.criu.dump_helper",
    "mig.deputy.convert_main", "mig.memory.inject", "mig.memory.pager_main", "mig.memory.source_main", "omdiscd.guests.holder",
    "mig.cell.checkpoint_keeper", "mig.guard.send_checkpoint", "omdiscd.balance.exec_watch",
)  # fmt: skip
_PACKET, _FDS = 65536, 16
_IDLE = 19
"""Nice value while the server imports the helpers in the background."""
_POLL_S = 0.05
_ROOM = "-" * 240
"""A padding argument that reserves space for the helpers' process titles."""
_PR_SET_MM, _PR_SET_MM_MAP = 35, 14
_MM_MAP = struct.Struct("@12QIi")
"""``struct prctl_mm_map``: addresses of code, data, heap, stack, arguments and environment; the rest stays as it is."""
_GO = b"go"

_preforked: tuple[socket.socket, spawn.Process] | None = None
_title: mmap.mmap | None = None


def prefork() -> None:
    """Fork the first fork server, which idles until omdiscd activates it. Call this before there are threads, sockets or secrets."""
    global _preforked
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    pid = os.fork()
    if not pid:
        os.setsid()
        os.chdir("/")
        try:
            _reserve_title_space()
        except OSError:
            os._exit(1)  # a kernel without CONFIG_CHECKPOINT_RESTORE, which CRIU needs too: omdiscd executes one
        spawn.run(__name__, [str(theirs.fileno()), _GO.decode()], [theirs.fileno()])
    theirs.close()
    _preforked = ours, spawn.Forked(pid)


def _reserve_title_space() -> None:
    """Reserve space for process titles, as if Python had been executed with :data:`_ROOM`, so that helpers can be told apart in ``ps``."""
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


class ForkServer:
    """omdiscd's handle on the fork server. While the server lives, ``ended(pid, status)`` is called for each helper that exits."""

    def __init__(self, ended: Callable[[int, int], None]) -> None:
        self._ended = ended
        self._process: spawn.Process | None = None
        self._sock: socket.socket | None = None
        self.ready = False
        """Whether the server has finished importing and can fork helpers."""
        self._failed = False  # the last server exited before it was ready

    def begin(self) -> None:
        """Start the fork server unless it is running. It becomes ready once it has imported all helpers."""
        if self._sock is not None:
            return
        ours, self._process = _activate_preforked() or _execute()
        ours.settimeout(timeouts.FORK())
        self._sock = ours
        asyncio.get_running_loop().add_reader(ours, self._on_readable)

    async def wait(self) -> None:
        """Raise the fork server to this process's priority, and wait until it is ready or has failed."""
        self.begin()
        if self._failed:
            return
        first = self.pid

        async def news() -> None:
            while not self.ready and self.pid == first:
                with contextlib.suppress(PermissionError):
                    # repeated, because the server lowers its own priority when it starts
                    os.setpriority(os.PRIO_PROCESS, first, os.getpriority(os.PRIO_PROCESS, 0))
                await asyncio.sleep(_POLL_S)

        try:
            await progress.of(news(), lambda: progress.used(first), timeouts.HELPER())
        except TimeoutError as e:
            log.warning("the fork server did not become ready (%s): helpers are executed instead", e)
            self._failed = True

    @property
    def pid(self) -> int:
        """Return the fork server's PID, or 0 if none is running."""
        return self._process.pid if self._process is not None else 0

    def fork(self, module: str, args: list[str], fds: tuple[int, ...], env: dict[str, str], out: int) -> tuple[int, int] | None:
        """Fork a helper and return its PID and a pidfd. Return None if none was started; the caller must then execute it."""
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
                asyncio.get_running_loop().call_soon(self._handle, news)
        except (OSError, EOFError) as e:
            log.warning("the fork server does not answer (%s): another is started", e or type(e).__name__)
            self.close()
            self.begin()
            return None

    def _on_readable(self) -> None:
        assert self._sock is not None
        if not readable(self._sock, seconds=0):  # :meth:`fork` has read it since the loop polled
            return
        try:
            self._handle(_recv(self._sock, *NEWS)[0])
        except (OSError, EOFError):
            log.warning("the fork server has exited; the next helper starts another")
            self._failed = not self.ready
            self.close()

    def _handle(self, news: Message) -> None:
        match news:
            case Ready():
                self.ready, self._failed = True, False
            case Ended(ended=pid, status=status):
                self._ended(pid, status)

    def close(self) -> None:
        """Kill the fork server. Its helpers keep running."""
        if self._sock is None:
            self._sock, self._process = _activate_preforked() or (None, None)
        if self._sock is not None:
            asyncio.get_running_loop().remove_reader(self._sock)
            self._sock.close()
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        self._sock = self._process = None
        self.ready = False


def _activate_preforked() -> tuple[socket.socket, spawn.Process] | None:
    """Activate and return the server that :func:`prefork` forked, or None if it was already used or has failed."""
    global _preforked
    first, _preforked = _preforked, None
    if first is not None:
        try:
            first[0].send(_GO)
        except ConnectionError:
            first[0].close()
            first[1].wait()
            return None
    return first


def _execute() -> tuple[socket.socket, spawn.Process]:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-m", "omdiscd.guests.forkserver", str(theirs.fileno()), _ROOM]
        return ours, subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()], cwd="/", start_new_session=True)


def _send(sock: socket.socket, m: Message, *fds: int) -> None:
    socket.send_fds(sock, [json.dumps(m.to_map()).encode()], fds)


def _recv[M: Message](sock: socket.socket, *known: type[M]) -> tuple[M, list[int]]:
    """Receive the next message and its descriptors. The message's type is recognized by its first field."""
    packet, fds, _, _ = socket.recv_fds(sock, _PACKET, _FDS)
    if not packet:
        raise EOFError
    m = json.loads(packet)
    for kind in known:
        if fields(kind)[0][1] in m:
            return kind.from_map(m), fds
    raise ConnectionError(f"unexpected message with the fields {', '.join(m)}")


# -- the process itself -----------------------------------------------------------------------------------------------------------


def main() -> None:
    """Import all helpers, then serve fork requests until omdiscd exits."""
    control = socket.socket(fileno=int(sys.argv[1]))
    if sys.argv[2:] == [_GO.decode()] and control.recv(len(_GO)) != _GO:
        return  # omdiscd has ended before it wanted us
    spawn.set_title([sys.executable, "-m", "omdiscd.guests.forkserver"])
    before = os.getpriority(os.PRIO_PROCESS, 0)
    os.setpriority(os.PRIO_PROCESS, 0, _IDLE)
    gc.disable()  # one collection follows the imports
    for module in MODULES:
        importlib.import_module(module)
    with contextlib.suppress(ImportError):  # no CRIU: the move will tell
        validate.warm_up()
        importlib.import_module("mig.cell.restore.connections").warm_up()  # not at the top: omdiscd imports this module too
    message.warm_up()
    _warm_up_argparse()
    features.here()
    _warm_up_tls()
    _probe_network()
    logging.root.setLevel(logging.INFO)  # see mig.logs.to_stderr
    try:
        os.setpriority(os.PRIO_PROCESS, 0, before)
    except PermissionError:
        return  # helpers would inherit the low priority; let omdiscd execute them instead
    heap.prepare_for_forks()
    gc.enable()
    _send(control, Ready())
    _serve(control)


def _warm_up_tls() -> None:
    """Initialize OpenSSL, which would take each page source and pager 10 ms."""
    try:
        importlib.import_module("mig.trust.direct").warm_up()
    except OSError:
        native.problem.cache_clear()  # each move checks again, and reports it


def _probe_network() -> None:
    """Probe the kernel's packet rules, which waits for RCU grace periods. Helpers inherit a success, and repeat a failed probe."""
    for module in ("mig.network.wiring", "mig.network.cell"):
        importlib.import_module(module).unable()
    for thread in threading.enumerate():
        if thread.name == "nft-close":  # no fork may find a thread at work
            thread.join()


def _warm_up_argparse() -> None:
    """Have argparse compile its regular expressions, which each helper would otherwise do again."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--option")
    parser.add_argument("--switch", action="store_true")
    parser.parse_args(["--option", "1", "--switch"])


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
            os._exit(1)  # omdiscd never learned this PID
        _become(request, fds)
    pidfd = portable.pidfd_open(pid)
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
        spawn.inherit(request.env, [fds[0], *fds], [1, 2, *request.fds])
    except BaseException as e:
        write_all(2, f"a helper could not be started: {e!r}\n".encode())
        os._exit(1)
    spawn.run(request.module, request.args, request.fds)


if __name__ == "__main__":
    process_names.run_main(main)
