"""Whether a program has shut itself in: by Landlock, or by a seccomp filter under which nothing could stand for it at home.

Of Landlock /proc says nothing; CRIU cannot work in such a program, or forgets its rules.

The kernel lets who is shut in look at nobody outside.  So the program is made to ask about a helper that it could see otherwise, of its own
user and without any privilege: one kcmp(2), for which a thread of it stands still for a millisecond.  Asked are only those that can get no
new privileges any more, which goes with a sandbox and is rare.

``python -m mig.inspect.sandbox PID`` asks, and ends with 3 to 5 for a sandbox: a process of its own, because whoever has a thread's
registers in his hands must not die.

A filter stays with the process when it becomes a deputy, which would be killed at its first call: so the filters are read, and asked.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from mig import process_names, spawn, timeouts
from mig.kernel import cgroup, libc, procfs, seccomp
from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import InjectedError, Tracee

LANDLOCK, FILTER, PROFILE = 3, 4, 5
BY = {LANDLOCK: "Landlock", FILTER: "seccomp", PROFILE: "Landlock, or its AppArmor or SELinux profile hides whether it has"}
_DEPUTY = ((0,), (3,), (7,), (13,), (14,), (38,), (39,), (44,), (61,), (62,), (127,), (128,), (157, 15), (157, 36), (160,), (231,), (289,))
"""The calls of mig/deputy/deputy.c: read, close, poll, rt_sigaction, rt_sigprocmask, setitimer, getpid, sendto, wait4, kill, rt_sigpending,
rt_sigtimedwait, prctl, setrlimit, exit_group, signalfd4."""
_STOP = 5
"""Seconds for its thread to come to a stop."""
_LOOK = 0.5
"""Seconds between two looks whether the program has been frozen, and cannot answer."""
_asking: list[spawn.Process] = []
"""Those that we have started, until they have ended and were waited for."""


def shut_in(pid: int, status: procfs.Status) -> str:
    """By what, "" for not at all.  Blocking: some milliseconds for a program with a filter or without new privileges."""
    if (status.fields.get("NoNewPrivs") != "1" and not status.seccomp) or status.tracer or _frozen(pid):
        return ""
    if status.seccomp == 1:  # read, write and exit
        return BY[FILTER]
    p = spawn.start("mig.inspect.sandbox", str(pid), own_group=True)
    _asking[:] = [a for a in _asking if a.poll() is None] + [p]
    until = time.monotonic() + timeouts.HELPER()
    while time.monotonic() < until and not _frozen(pid):
        with contextlib.suppress(subprocess.TimeoutExpired):
            return BY.get(p.wait(_LOOK), "")
    return ""  # it must not be ended in the middle, and goes on with the program; if that is shut in CRIU will say


def is_enforced(label: str) -> bool:
    """Whether AppArmor or SELinux may deny something to a process with this label."""
    return label not in ("", "unconfined") and not label.endswith((" (unconfined)", " (complain)")) and ":unconfined_t:" not in label


def _label(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/attr/current").read_text(errors="replace").strip("\0\n")
    except OSError:
        return ""  # there is no such module


def _frozen(pid: int) -> bool:
    try:
        return Cgroup(cgroup.of(pid)).is_frozen()
    except (OSError, KeyError):
        return False  # the root's group cannot be


def _ask(pid: int) -> int:
    """The helper to be seen is our child; the exit status."""
    status = procfs.status(pid)
    ready, tell = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.close(ready)
            os.setgroups([])
            os.setresgid(*[status.gids[0]] * 3)
            os.setresuid(*[status.uids[0]] * 3)
            libc.drop_capabilities()
            libc.prctl(libc.PR_SET_DUMPABLE, 1)
            os.write(tell, b"1")
            while True:
                signal.pause()
        finally:
            os._exit(1)
    os.close(tell)
    try:
        if not os.read(ready, 1):
            return 1
        signal.alarm(_STOP)  # it ends us, and the kernel lets go: nothing has been changed yet
        t = Tracee(pid)
        t.stop()
        signal.alarm(0)
        filtered = False
        try:
            filtered = bool(status.seccomp) and not all(seccomp.allows(seccomp.filters(pid), *call) for call in _DEPUTY)
        except OSError:
            pass  # somebody has put a filter on us
        t.begin()
        try:
            t.syscall("kcmp", pid, child, libc.KCMP_VM)
        except InjectedError as e:
            return 1 if e.errno != errno.EPERM else PROFILE if is_enforced(_label(pid)) else LANDLOCK
        finally:
            t.undo()
            t.detach()
        return FILTER if filtered else 0
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def main() -> None:
    """Ask one program."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    try:
        code = _ask(int(sys.argv[1]))
    except OSError:
        code = 1  # it has ended, or is traced by somebody
    sys.exit(code)


if __name__ == "__main__":
    process_names.run_main(main)
