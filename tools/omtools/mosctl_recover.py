"""``mosctl recover CHECKPOINT``: restarts a job whose process is gone, for example after a reboot.

mosctl forks a child with the job's original PID, and that child becomes the job's deputy. So the job runs in the foreground of this
terminal, and its exit status becomes mosctl's.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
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
from omtools.client import Client, Lost

TRIES = 200
"""Attempts to fork with the job's PID, which a concurrent fork elsewhere may take first."""
WAIT_S = 3600.0
"""Timeout in seconds for a recovery request, which includes rolling back the job's files at home."""


class Restarted(NamedTuple):
    """A restarted job: its deputy, a child of this process, and the threads that copy its output. ``pid`` is 0 if its old process lives."""

    pid: int
    pumps: list[threading.Thread]

    def wait(self) -> int:
        """Wait for the job to exit, and return its exit status."""
        return _wait(self.pid, self.pumps) if self.pid else 0


def start(name: str, *, force: bool = False) -> Restarted:
    """Restart the job of checkpoint ``name``. Raises :class:`MigError`.

    SIGINT cancels the recovery until the agent has frozen the placeholder. After that it has no effect on this process.
    """
    with Client() as client:
        request = partial(client.call, "recover", wait=WAIT_S, checkpoint=name, force=force)
        job = request()
        if job.get("runs"):
            print(f"{job['comm']} ({job['pid']}) resumes where it was started", file=sys.stderr)
            return Restarted(0, [])
        ends, pumps, terminal = _ends(job["needs"])
        pid, placeholder = _fork_placeholder(request, int(job["pid"]), ends, terminal)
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
    return Restarted(pid, [p for p in pumps if not p.daemon])


def _cancel(placeholder: socket.socket) -> None:
    """Release the placeholder. Only the agent's answer tells whether that was in time."""
    if placeholder.fileno() >= 0:
        placeholder.close()
        print("interrupted; waiting for the recovery to stop", file=sys.stderr)


def _fork_placeholder(again: Callable[[], object], wanted: int, ends: dict[int, int], terminal: int) -> tuple[int, socket.socket]:
    """Fork a placeholder process with PID ``wanted`` (0: any). Return its PID, and a socket at whose close it exits.

    ``again`` resets the next PID before each retry. The last attempt takes any PID: the wanted one may be in use as the ID of a process
    group or session.
    """
    tries = TRIES
    while True:
        pid, link = _fork_once(ends, terminal)
        tries -= 1
        if wanted in (pid, 0) or not tries:
            return pid, link
        link.close()
        os.waitpid(pid, 0)
        again()


def _fork_once(ends: dict[int, int], terminal: int) -> tuple[int, socket.socket]:
    """Fork a placeholder, and wait until it has set up the descriptors and the session that the deputy inherits."""
    name, (ours, theirs) = procfs.comm(os.getpid()), socket.socketpair()
    libc.set_name(process_names.PLACEHOLDER)  # inherited, so that omdiscd never takes the child for the job
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # the deputy forwards those that are pending to the job
    try:
        if not (pid := os.fork()):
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


def _ends(needs: list[dict[str, Any]]) -> tuple[dict[int, int], list[threading.Thread], int]:
    """Create a replacement descriptor for each pipe and terminal that the job had.

    Return the descriptors by id, the threads that copy data between them and mosctl's own, and the pty that was created because mosctl
    has no terminal (-1 if none).
    """
    ends: dict[int, int] = {}
    terminal = -1
    pumps: list[threading.Thread] = []
    for need in needs:
        own = next((fd for fd in need["fds"] if fd in (0, 1, 2)), None)
        if need["kind"] == "tty":
            own = next((fd for fd in (0, 1, 2) if os.isatty(fd)), terminal)
            if own < 0:
                master, own = os.openpty()
                terminal = own
                pumps.append(threading.Thread(target=_pump, args=(master, os.dup(1))))
            ends[int(need["id"])] = own
            continue
        r, w = os.pipe()
        if need["dir"] == "r":
            ends[int(need["id"])] = r
            if not need.get("ended") and (own is None or os.path.samestat(os.fstat(own), os.stat(os.devnull))):
                continue  # keep the write end open: EOF would make the job mistake partial input for all of it
            source = os.dup(own) if own is not None else os.open(os.devnull, os.O_RDONLY)
            pumps.append(threading.Thread(target=_pump, args=(source, w), daemon=True))
        else:
            ends[int(need["id"])] = w
            pumps.append(threading.Thread(target=_pump, args=(r, os.dup(own if own is not None else 1))))
    return ends, pumps, terminal


def _pump(source: int, to: int) -> None:
    with contextlib.suppress(OSError):
        while data := os.read(source, 1 << 16):
            while data:
                data = data[os.write(to, data) :]
    os.close(source)
    os.close(to)


def _wait(pid: int, pumps: list[threading.Thread]) -> int:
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
