"""Starts helper processes. Each is a module with a ``main()``, run as ``python -m MODULE ARGUMENT …`` or forked from a process that has
imported it.

Starting an interpreter takes 50 to 200 ms of CPU time, a fork 2 ms, and a first move needs ten helpers. So omdiscd keeps a fork server
that has imported everything (:mod:`omdiscd.guests.forkserver`). Agents and keepers are forked from it, and fork their own helpers in
turn (:data:`prepared`). Any other process executes the interpreter; the helper sees no difference.
"""

from __future__ import annotations

import asyncio
import asyncio.events
import contextlib
import ctypes
import fcntl
import gc
import importlib
import logging
import os
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Iterable, Mapping, Sequence
from typing import NoReturn, Protocol

from mig import process_names, wire
from mig.kernel import libc, portable, procfs
from mig.kernel.ready import readable
from mig.messages.forkserver import Fork

prepared = False
"""Whether this process descends from the fork server, and may therefore fork its helpers."""

_waiting: dict[str, tuple[int, int]] = {}
"""The children of :func:`prefork` by module: the PID, and our end of the socket on which the child awaits its arguments."""
_PACKET, _FDS = 1 << 20, 253
_ARG_START, _ARG_END = 48, 49  # fields of /proc/PID/stat; see proc_pid_stat(5)


class Process(Protocol):
    """A child process, with the subset of :class:`subprocess.Popen` that we use. ``returncode`` is None until the child is reaped."""

    pid: int
    returncode: int | None

    def poll(self) -> int | None: ...
    def wait(self, timeout: float | None = None) -> int: ...
    def terminate(self) -> None: ...
    def kill(self) -> None: ...


def start(module: str, *args: str, fds: Iterable[int] = (), own_group: bool = False) -> Process:
    """Start a helper as our child, with standard input from /dev/null, our output, and only these descriptors, under the same numbers.

    ``own_group``: in a process group of its own.
    """
    fds = tuple(fds)
    if not prepared or module not in sys.modules:  # after an upgrade an import would mix two versions
        command = [sys.executable, "-m", module, *args]
        return subprocess.Popen(command, pass_fds=fds, stdin=subprocess.DEVNULL, process_group=0 if own_group else None)
    if module in _waiting and not own_group and (pid := _activate(Fork(module=module, args=list(args), fds=list(fds), env={**os.environ}))):
        return Forked(pid)
    pid = _fork()
    if not pid:
        if own_group:
            os.setpgid(0, 0)
        run(module, args, fds)
    return Forked(pid)


def options(*switches: str) -> dict[str, str]:
    """Return this helper's command line as a map from each ``--option`` to its value, which is "" for the ``switches``.

    A guest's helpers use this instead of argparse, which would make each copy more of the fork server's pages.
    """
    words = iter(sys.argv[1:])
    return {word: "" if word in switches else next(words, "") for word in words}


def _fork() -> int:
    for stream in (sys.stdout, sys.stderr):
        stream.flush()  # or the child would write the buffered output again
    return os.fork()


def prefork(*modules: str) -> None:
    """Fork these helpers now, for the next :func:`start` of each. Until then they wait; :func:`dismiss` ends those that are not needed.

    A fork write-protects the parent's memory, which then faults again, and leaves the child with a copy of every page that the parent has
    written. So it is cheapest before the parent has done anything. Of the parent's later state the helper gets only the environment.
    """
    for module in modules:
        if not prepared or module not in sys.modules:
            continue
        with contextlib.suppress(OSError):  # start() tries again, and reports the error
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with ours, theirs:
                if not (pid := _fork()):
                    _await_start(module, theirs)
                _waiting[module] = pid, ours.detach()


def dismiss() -> None:
    """Kill and reap the preforked helpers that were not started."""
    while _waiting:
        pid, fd = _waiting.popitem()[1]
        os.close(fd)
        _kill(pid)


def _kill(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


def _activate(request: Fork) -> int:
    """Send a preforked helper its arguments and descriptors, and return its PID; 0 if it cannot take them."""
    pid, fd = _waiting.pop(request.module)
    with socket.socket(fileno=fd) as sock:
        try:
            socket.send_fds(sock, [wire.dumps(request.to_map())], request.fds)
        except OSError:  # it was killed, or the packet is too large
            _kill(pid)
            return 0
    return pid


def _await_start(module: str, sock: socket.socket) -> NoReturn:
    try:
        _close_but({sock.fileno()})
        set_title([sys.executable, "-m", module])
        process_names.apply(module)
        packet, fds, _, _ = socket.recv_fds(sock, _PACKET, _FDS)
        if not packet:
            os._exit(0)  # the parent has exited
        request = Fork.from_map(wire.unpack(packet))
        inherit(request.env, fds, request.fds)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    run(module, request.args, request.fds)


def inherit(env: Mapping[str, str], fds: Sequence[int], numbers: Sequence[int]) -> None:
    """Give a forked child the environment ``env``, and duplicate each of ``fds`` to its place in ``numbers``."""
    current = {**os.environ}
    for name in current.keys() - env.keys():
        del os.environ[name]
    os.environ.update(env.items() - current.items())
    above = max([*numbers, *fds, 2]) + 1
    for fd, number in zip([fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, above) for fd in fds], numbers, strict=True):  # out of each other's way
        os.dup2(fd, number)


class Forked:
    """A :class:`Process` that was forked without exec."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Return the child's status if it has exited, else None."""
        return self._reap(os.WNOHANG)

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the child to exit and return its status; raise ``TimeoutExpired`` after ``timeout`` seconds."""
        if timeout is not None and self.returncode is None:
            fd = portable.pidfd_open(self.pid)  # ours, not reaped: it exists
            try:
                if not readable(fd, seconds=timeout):
                    raise subprocess.TimeoutExpired(str(self.pid), timeout)
            finally:
                os.close(fd)
        status = self._reap(0)
        assert status is not None
        return status

    def terminate(self) -> None:
        """Send SIGTERM, unless the child has been reaped."""
        self._signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL, unless the child has been reaped."""
        self._signal(signal.SIGKILL)

    def _signal(self, sig: signal.Signals) -> None:
        if self.poll() is None:
            os.kill(self.pid, sig)

    def _reap(self, flags: int) -> int | None:
        if self.returncode is None:
            pid, status = os.waitpid(self.pid, flags)
            if pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode


async def ended(pid: int) -> None:
    """Wait, without a thread, until a child has exited. The child is not reaped."""
    loop = asyncio.get_running_loop()
    fd = portable.pidfd_open(pid)
    try:
        gone = asyncio.Event()
        loop.add_reader(fd, gone.set)
        try:
            await gone.wait()
        finally:
            loop.remove_reader(fd)
    finally:
        os.close(fd)


def run(module: str, args: Iterable[str], keep: Iterable[int]) -> NoReturn:
    """Turn a newly forked child into the helper ``module``. All descriptors but ``keep`` and the standard ones are closed."""
    global prepared
    code = 1
    try:
        prepared = True
        gc.freeze()  # never finalize the parent's objects: they would close descriptors that are not theirs any more
        keep = set(keep)
        _forget_parent()
        _close_but(keep)
        null = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null, 0)
        os.close(null)
        for fd in keep:
            os.set_inheritable(fd, True)  # as an exec would have it
        sys.argv = [module, *args]
        set_title([sys.executable, "-m", module, *args])
        process_names.apply(module)
        code = importlib.import_module(module).main() or 0
    except SystemExit as e:
        code = e.code if isinstance(e.code, int) else 0 if e.code is None else 1
        if isinstance(e.code, str):
            sys.stderr.write(f"{e.code}\n")
    except BaseException:
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(code & 0xFF)


def _forget_parent() -> None:
    """Reset the signal handlers, event loop and logging inherited from the parent. Ignored signals stay ignored, as across an exec."""
    signal.set_wakeup_fd(-1)
    _waiting.clear()
    caught = int(procfs.read("/proc/self/status").partition(b"SigCgt:")[2][:17], 16)  # ten times faster than asking for each signal
    for number in range(1, signal.NSIG):
        if caught >> (number - 1) & 1 and callable(signal.getsignal(number)):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    asyncio.events._set_running_loop(None)
    asyncio.set_event_loop(None)
    logging.root.handlers.clear()


def _close_but(keep: set[int]) -> None:
    low = 3
    for fd in sorted(fd for fd in keep if fd > 2):
        if fd > low:
            libc.close_range(low, fd - 1)
        low = fd + 1
    libc.close_range(low)


def set_title(argv: list[str]) -> None:
    """Set the command line that ``ps`` shows, by overwriting the original arguments; it is truncated to their length."""
    with open("/proc/self/stat", encoding="utf-8", errors="surrogateescape") as f:
        fields = f.read().rpartition(")")[2].split()  # from the third on
    begin, end = int(fields[_ARG_START - 3]), int(fields[_ARG_END - 3])
    size = end - begin
    if size > 0:
        ctypes.memmove(begin, b"\0".join(map(os.fsencode, argv))[: size - 1].ljust(size, b"\0"), size)
