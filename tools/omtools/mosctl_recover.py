"""``mosctl recover CHECKPOINT``: a job goes on here whose process is gone, because this machine was restarted.

A child of ours gets the number that the job's process had, and stands for the job: it becomes the job's deputy.  So the job is in the
foreground of this terminal, and its exit status is ours.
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
from typing import Any, NoReturn

from mig.checkpoints import CUT_OFF
from mig.errors import MigError
from omtools.client import Client

TRIES = 200
"""Somebody else may start a process in the same moment, and get the number."""
STARTED = 3600.0
"""Seconds until home's files are put back."""


def recover(name: str, *, force: bool = False) -> int:
    """Have the job go on, and wait for its end; returns its exit status.  Raises :class:`MigError`."""
    with Client() as client:
        job = client.call("recover", wait=STARTED, checkpoint=name, force=force)
        if job.get("runs"):
            print(f"{job['comm']} ({job['pid']}) goes on where it was started", file=sys.stderr)
            return 0
        ends, pumps, terminal = _ends(job["needs"])
        pid = _child(lambda: client.call("recover", wait=STARTED, checkpoint=name, force=force), int(job["pid"]), ends, terminal)
        try:
            client.call("recover", wait=STARTED, checkpoint=name, pid=pid, ends=ends, force=force)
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
    return _wait(pid, [p for p in pumps if not p.daemon])


def _child(again: Callable[[], object], wanted: int, ends: dict[int, int], terminal: int) -> int:
    """A process of that number (0: any); it waits for ever.  ``again`` has the next one get it."""
    for _ in range(TRIES):
        pid = os.fork()
        if not pid:
            _stand(ends, terminal)
        if wanted in (pid, 0):
            return pid
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        again()
    raise MigError(f"no process could get the number {wanted}, because others are started all the time", hint="try again")


def _stand(ends: dict[int, int], terminal: int) -> NoReturn:
    for fd in {int(name) for name in os.listdir("/proc/self/fd")} - {0, 1, 2, *ends.values()}:
        with contextlib.suppress(OSError):  # that of the listing
            os.close(fd)  # with our end of a pipe open here too, the job would never find it closed
    for fd in ends.values():
        os.set_inheritable(fd, True)
    if terminal >= 0:  # one of our own making: the job has it for itself
        os.setsid()
        fcntl.ioctl(terminal, termios.TIOCSCTTY, 0)
    with contextlib.suppress(BaseException):
        while True:
            signal.pause()
    os._exit(1)


def _ends(needs: list[dict[str, Any]]) -> tuple[dict[int, int], list[threading.Thread], int]:
    """A descriptor of ours for each pipe and terminal that the job had, who carries data where ours are of another kind, and the terminal
    that was made because we have none (-1: none was)."""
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
                continue  # our end stays open: the job would take a part of its input for all of it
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
    """Until the job has ended.  Ctrl-C and Ctrl-Z are the job's; who stops it has us stop, too."""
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
