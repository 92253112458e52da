"""Runs Python code in a child of a fork server, as omdiscd runs its helpers. Their imports would take longer than most tests."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path

from omdiscd.guests import forkserver

from mig.kernel import portable
from mig.kernel.ready import readable
from mig.messages.forkserver import Ended, Fork, Forked

_FIRST_MOUNTS = os.open("/proc/self/ns/mnt", os.O_RDONLY)
"""The server's namespace. In that of a test it would keep the test's mounts alive."""
_lock = threading.Lock()
_statuses: dict[int, int] = {}


@functools.cache
def _server() -> tuple[socket.socket, subprocess.Popen[bytes]]:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        fds = theirs.fileno(), _FIRST_MOUNTS
        command = [sys.executable, "-c", "from tests.support.kernel.fork_server import serve; serve()", *map(str, fds)]
        return ours, subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=fds, cwd=Path(__file__).parents[3], process_group=0)


@atexit.register
def stop_server() -> None:
    if _server.cache_info().currsize:
        sock, process = _server()
        _server.cache_clear()
        sock.close()
        process.kill()
        process.wait()


def _receive() -> tuple[int, int] | None:
    """Record an exit, or return the PID and pidfd of a new child."""
    news, fds = forkserver._recv(_server()[0], Forked, Ended)
    if isinstance(news, Ended):
        _statuses[news.ended] = news.status
        return None
    os.set_inheritable(fds[0], False)
    return news.pid, fds[0]


class Python:
    """Like a ``Popen`` of ``python -c code args``, in the caller's mount namespace. ``pipes`` gives it ``stdin`` and ``stdout``."""

    def __init__(self, code: str, *args: str, pass_fds: Sequence[int] = (), stderr: int = 2, pipes: bool = False) -> None:
        self.returncode: int | None = None
        lent = [os.open("/proc/thread-self/ns/mnt", os.O_RDONLY)]
        if pipes:
            (its_input, stdin), (stdout, its_output) = os.pipe(), os.pipe()
            self.stdin, self.stdout = os.fdopen(stdin, "w"), os.fdopen(stdout)
            lent += its_input, its_output
        arguments, fds = [" ".join(map(str, lent)), code, *args], [*lent, *pass_fds]
        request = Fork(module="tests.support.kernel.fork_server", args=arguments, fds=fds, env={**os.environ})
        with _lock:
            forkserver._send(_server()[0], request, stderr, *fds)
            while (child := _receive()) is None:
                pass
            self.pid, self._pidfd = child
            _statuses.pop(self.pid, None)
        for fd in lent:
            os.close(fd)

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.wait(0)
        return None

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not readable(self._pidfd, seconds=timeout):
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            with _lock:
                while self.pid not in _statuses:
                    _receive()
            self.returncode = _statuses.pop(self.pid)
            os.close(self._pidfd)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                portable.pidfd_send_signal(self._pidfd, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
