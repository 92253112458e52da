"""``mosctl recover CHECKPOINT``: restarts a job whose process is gone, for example after a reboot.

mosctl forks a child with the job's original PID, and that child becomes the job's deputy. So the job runs in the foreground of this
terminal, and its exit status becomes mosctl's.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import select
import signal
import socket
import sys
import termios
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, NoReturn

from mig import process_names
from mig.checkpoints import CUT_OFF
from mig.errors import MigError
from mig.kernel import libc, procfs
from mig.kernel.fullio import write_all
from omtools.client import Client, Lost

Placeholder = tuple[int, socket.socket]
"""The PID of the child that becomes the job's deputy, and a socket at whose close it exits."""
Fork = Callable[[Callable[[], int]], Placeholder]
TRIES = 200
"""Attempts to fork with the job's PID, which a concurrent fork elsewhere may take first."""
WAIT_S = 3600.0
"""Timeout in seconds for a recovery request, which includes rolling back the job's files at home."""


class Pump(threading.Thread):
    """A thread that copies the job's ``what`` (input or output) from ``source`` to ``to``, and then closes both."""

    def __init__(self, source: int, to: int, what: str) -> None:
        super().__init__(daemon=what == "input")
        self._source, self._to, self._what = source, to, what
        self.has_failed = False

    def run(self) -> None:
        is_terminal = os.isatty(self._source)
        try:
            while data := _when_ready(self._source, select.POLLIN, partial(os.read, self._source, 1 << 16)):
                while data:
                    data = data[_when_ready(self._to, select.POLLOUT, partial(os.write, self._to, data)) :]
        except OSError as e:
            if e.errno != errno.EPIPE and not (e.errno == errno.EIO and is_terminal):  # the reader has left, or the pty is closed
                self.has_failed = True
                with contextlib.suppress(OSError):  # it may be the same file
                    write_all(2, f"mosctl: the job's {self._what} is incomplete: {e.strerror}\n".encode())
        os.close(self._source)
        os.close(self._to)


def _when_ready[T](fd: int, events: int, call: Callable[[], T]) -> T:
    """Repeat ``call`` until it does not block: whoever shares ``fd`` may have set O_NONBLOCK."""
    (poll := select.poll()).register(fd, events)
    while True:
        with contextlib.suppress(BlockingIOError):
            return call()
        poll.poll()


class Restarted(NamedTuple):
    """A restarted job: its deputy, a child of this process, and the threads that copy its pipes. ``pid`` is 0 if its old process lives."""

    pid: int
    pumps: list[Pump]

    def wait(self) -> int:
        """Wait for the job to exit, and return its exit status; 74 in place of 0 if its input or output could not be copied."""
        status = _wait(self.pid, [p for p in self.pumps if not p.daemon]) if self.pid else 0
        return status or os.EX_IOERR * any(p.has_failed for p in self.pumps)


def start(name: str, *, force: bool = False) -> Restarted:
    """Restart the job of checkpoint ``name``. Raises :class:`MigError`.

    SIGINT cancels the recovery until the agent has frozen the placeholder. After that it has no effect on this process.
    """
    with Client() as client:
        request = partial(client.call, "recover", wait=WAIT_S, checkpoint=name, force=force)
        sets_pid = libc.is_capable(libc.CAP_CHECKPOINT_RESTORE)
        job = request(sets_pid=sets_pid)
        if job.get("runs"):
            print(f"{job['comm']} ({job['pid']}) resumes where it was started", file=sys.stderr)
            return Restarted(0, [])
        ends, pumps, terminal = _ends(job["needs"])
        fork = partial(_fork_placeholder, ends, terminal)
        pid, placeholder = (_fork_with_pid if sets_pid else _fork_until_pid)(fork, request, int(job["pid"]))
        if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
            signal.signal(signal.SIGINT, lambda *_: _cancel(placeholder))
        try:
            with placeholder:
                request(pid=pid, ends=ends)
        except (MigError, Lost):  # the agent outlives omdiscd, and SIGKILL for a deputy would delete the job's checkpoints
            if not _becomes_deputy(pid):
                raise
    print(f"{job['comm']} ({pid}) goes on", file=sys.stderr)
    if any(n["kind"] == "pipe" and n["dir"] == "r" and not n.get("ended") for n in job["needs"]):
        print(f"{job['comm']} ({pid}): {CUT_OFF}", file=sys.stderr)
    for fd in set(ends.values()) - {0, 1, 2}:
        os.close(fd)  # the job's deputy has them
    for pump in pumps:
        pump.start()
    return Restarted(pid, pumps)


def _cancel(placeholder: socket.socket) -> None:
    """Release the placeholder. Only the agent's answer tells whether that was in time."""
    if placeholder.fileno() >= 0:
        placeholder.close()
        print("interrupted; waiting for the recovery to stop", file=sys.stderr)


def _fork_with_pid(fork: Fork, again: Callable[[], dict[str, Any]], wanted: int) -> Placeholder:
    """Fork a placeholder with PID ``wanted`` if that is free (0: any), in one atomic step. That needs ``CAP_CHECKPOINT_RESTORE``."""
    try:
        return fork(partial(libc.clone3, pid=wanted) if wanted else os.fork)
    except FileExistsError:
        return fork(os.fork)
    except OSError:  # a seccomp filter may forbid clone3, and pid_max may be lower than it was
        return _fork_until_pid(fork, again, int(again()["pid"]))


def _fork_until_pid(fork: Fork, again: Callable[[], dict[str, Any]], wanted: int) -> Placeholder:
    """Fork placeholders until one has PID ``wanted`` (0: any), which omdiscd has made the next to be allocated.

    ``again`` resets the next PID before each retry. The last attempt takes any PID: the wanted one may be in use as the ID of a process
    group or session.
    """
    tries = TRIES
    while True:
        pid, link = fork(os.fork)
        tries -= 1
        if wanted in (pid, 0) or not tries:
            return pid, link
        link.close()
        os.waitpid(pid, 0)
        wanted = int(again()["pid"])  # 0 once another process has it


def _fork_placeholder(ends: dict[int, int], terminal: int, fork: Callable[[], int]) -> Placeholder:
    """Fork a placeholder, and wait until it has set up the descriptors and the session that the deputy inherits."""
    name, (ours, theirs) = procfs.comm(os.getpid()), socket.socketpair()
    libc.set_name(process_names.PLACEHOLDER)  # inherited, so that omdiscd never takes the child for the job
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the deputy forwards those that are pending to the job
    try:
        pid = fork()
        if os.geteuid():
            libc.drop_capabilities()  # the one that omdiscd has lent us for this fork
        if not pid:
            _run_placeholder(ends, terminal, theirs)
    finally:
        libc.set_name(name)
        theirs.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    ours.recv(1)
    return pid, ours


def _run_placeholder(ends: dict[int, int], terminal: int, parent: socket.socket) -> NoReturn:
    for sig in (signal.SIGINT, signal.SIGQUIT):  # these keys are meant for the recovery, and would end the job
        signal.signal(sig, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [sig])  # a blocked signal is queued even if it is ignored
    for fd in {int(name) for name in os.listdir("/proc/self/fd")} - {0, 1, 2, parent.fileno(), *ends.values()}:
        with contextlib.suppress(OSError):  # that of the listing
            os.close(fd)  # with our end of a pipe open here too, the job would never find it closed
    for fd in ends.values():
        os.set_inheritable(fd, True)
    if terminal >= 0:  # a pty created for the job becomes its controlling terminal
        os.setsid()
        fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
    with contextlib.suppress(BaseException):
        parent.shutdown(socket.SHUT_WR)
        parent.recv(1)
    os._exit(1)


def _becomes_deputy(pid: int) -> bool:
    """Wait until a released placeholder has exited, or is the job's deputy because the agent had frozen it already."""
    while not os.waitpid(pid, os.WNOHANG)[0]:
        if procfs.comm(pid) != process_names.PLACEHOLDER:
            return True
        time.sleep(0.01)
    return False


def _ends(needs: list[dict[str, Any]]) -> tuple[dict[int, int], list[Pump], int]:
    """Create a replacement descriptor for each pipe, terminal and connection to the system log that the job had.

    Return the descriptors by id, the threads that copy data between them and mosctl's own, and the pty that was created because mosctl
    has no terminal (-1 if none).
    """
    ends: dict[int, int] = {}
    terminal = -1
    pumps: list[Pump] = []
    for need in needs:
        own = next((fd for fd in need["fds"] if fd in (0, 1, 2)), None)
        if need["kind"] == "tty":
            own = next((fd for fd in (0, 1, 2) if os.isatty(fd)), terminal)
            if own < 0:
                master, own = os.openpty()
                terminal = own
                pumps.append(Pump(master, os.dup(1), "output"))
            ends[int(need["id"])] = own
            continue
        if need.get("type") == socket.SOCK_DGRAM:
            ends[int(need["id"])] = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).detach()  # its agent connects it to /dev/log
            continue
        r, w = _journal_stream() if need["kind"] == "socket" else os.pipe()
        if need["dir"] == "r":
            ends[int(need["id"])] = r
            if need.get("ended"):  # the checkpoint has all of it
                os.close(w)
            elif own is not None and not os.path.samestat(os.fstat(own), os.stat(os.devnull)):
                pumps.append(Pump(os.dup(own), w, "input"))
            # else the write end stays open: EOF would make the job mistake partial input for all of it
        else:
            ends[int(need["id"])] = w
            pumps.append(Pump(r, os.dup(own if own is not None else 1), "output"))
    return ends, pumps, terminal


def _journal_stream() -> tuple[int, int]:
    """Return the reader's and the writer's end of a connection that carries data in one direction, as one to the journal does."""
    reader, writer = socket.socketpair()
    reader.shutdown(socket.SHUT_WR)
    return reader.detach(), writer.detach()


def _wait(pid: int, pumps: list[Pump]) -> int:
    """Wait for the job to exit, and return its status as a shell would. Ctrl-C and Ctrl-Z go to the job; mosctl stops when the job
    stops.
    """
    for sig in (signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP):
        signal.signal(sig, signal.SIG_IGN)
    while True:
        _, status = os.waitpid(pid, os.WUNTRACED)
        if os.WIFSTOPPED(status):
            os.kill(os.getpid(), signal.SIGSTOP)
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
            time.sleep(0.01)
            continue
        for p in pumps:
            p.join()
        code = os.waitstatus_to_exitcode(status)
        return code if code >= 0 else 128 - code
