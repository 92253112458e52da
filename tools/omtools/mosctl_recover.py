"""``mosctl recover CHECKPOINT``: restarts a job whose process is gone, for example after a reboot.

mosctl forks a child with the job's original PID, and that child becomes the job's deputy. So the job runs in the foreground of this
terminal, and its exit status becomes mosctl's.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import sys
import termios
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple, NoReturn

from mig import process_names
from mig.checkpoints import CUT_OFF
from mig.kernel import libc, procfs
from omtools.client import Client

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
    """Restart the job of checkpoint ``name``. Raises :class:`MigError`."""
    with Client() as client:
        job = client.call("recover", wait=WAIT_S, checkpoint=name, force=force)
        if job.get("runs"):
            print(f"{job['comm']} ({job['pid']}) resumes where it was started", file=sys.stderr)
            return Restarted(0, [])
        ends, pumps, terminal = _ends(job["needs"])
        pid = _fork_placeholder(lambda: client.call("recover", wait=WAIT_S, checkpoint=name, force=force), int(job["pid"]), ends, terminal)
        try:
            client.call("recover", wait=WAIT_S, checkpoint=name, pid=pid, ends=ends, force=force)
        except BaseException:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            raise
    print(f"{job['comm']} ({pid}) goes on", file=sys.stderr)
    if any(n["kind"] == "pipe" and n["dir"] == "r" and not n.get("ended") for n in job["needs"]):
        print(f"{job['comm']} ({pid}): {CUT_OFF}", file=sys.stderr)
    for fd in set(ends.values()) - {0, 1, 2}:
        os.close(fd)  # the job's deputy has them
    for pump in pumps:
        pump.start()
    return Restarted(pid, [p for p in pumps if not p.daemon])


def _fork_placeholder(again: Callable[[], object], wanted: int, ends: dict[int, int], terminal: int) -> int:
    """Fork a placeholder process with PID ``wanted`` (0: any), and return its PID. ``again`` resets the next PID before each retry.

    The last attempt takes any PID: the wanted one may be in use as the ID of a process group or session.
    """
    tries = TRIES
    while True:
        pid = _fork_once(ends, terminal)
        tries -= 1
        if wanted in (pid, 0) or not tries:
            return pid
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        again()


def _fork_once(ends: dict[int, int], terminal: int) -> int:
    """Fork a placeholder, and wait until it has set up the descriptors and the session that the deputy inherits."""
    name, (eof, ready) = procfs.comm(os.getpid()), os.pipe()
    libc.set_name(process_names.PLACEHOLDER)  # inherited, so that omdiscd never takes the child for the job
    with open(eof, "rb") as until_ready:
        try:
            if not (pid := os.fork()):
                _run_placeholder(ends, terminal, ready)
        finally:
            libc.set_name(name)
            os.close(ready)
        until_ready.read()
    return pid


def _run_placeholder(ends: dict[int, int], terminal: int, ready: int) -> NoReturn:
    for fd in {int(name) for name in os.listdir("/proc/self/fd")} - {0, 1, 2, ready, *ends.values()}:
        with contextlib.suppress(OSError):  # that of the listing
            os.close(fd)  # with our end of a pipe open here too, the job would never find it closed
    for fd in ends.values():
        os.set_inheritable(fd, True)
    if terminal >= 0:  # a pty created for the job becomes its controlling terminal
        os.setsid()
        fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
    os.close(ready)
    with contextlib.suppress(BaseException):
        while True:
            signal.pause()
    os._exit(1)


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
