"""Detect whether a process is sandboxed by Landlock, or by a seccomp filter that would kill its deputy.

/proc does not show Landlock, and CRIU either fails in such a process or loses its rules. But the kernel keeps a Landlocked process from
inspecting processes outside its domain. So one kcmp(2) on an unprivileged helper of the same user is injected, which stops one thread
for a millisecond. Only processes with no_new_privs or a seccomp filter are probed, and those are rare.

A seccomp filter survives the conversion into a deputy. So the filters are read and evaluated for the deputy's system calls.

``python -m mig.inspect.sandbox PID`` runs the probe and exits with 3 to 6 for a sandbox. It is a separate process because a tracer must
not die while it has changed a thread's registers.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from mig import job_stderr, process_names, spawn, timeouts
from mig.deputy import short_writes
from mig.errors import CannotMove
from mig.kernel import cgroup, libc, procfs, seccomp
from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import InjectedError, Tracee

LANDLOCK, FILTER, PROFILE, WRITES = 3, 4, 5, 6
BY = {
    LANDLOCK: "Landlock", FILTER: "seccomp", PROFILE: "Landlock, or its AppArmor or SELinux profile hides whether it is",
    WRITES: "Landlock, or is blocked in a large write, during which that cannot be checked",
}  # fmt: skip
_DEPUTY = ((0,), (3,), (7,), (13,), (14,), (38,), (39,), (44,), (61,), (62,), (127,), (128,), (157, 15), (157, 36), (160,), (231,), (289,))
"""The calls of mig/deputy/deputy.c: read, close, poll, rt_sigaction, rt_sigprocmask, setitimer, getpid, sendto, wait4, kill, rt_sigpending,
rt_sigtimedwait, prctl, setrlimit, exit_group, signalfd4."""
_STOP_TIMEOUT_S = 5
"""Timeout in seconds for the probed thread to stop."""
_WRITE_S = 0.3
"""Seconds to wait for a write that stopping the thread would cut short."""
_POLL_S = 0.5
"""Seconds between checks whether the probed process has been frozen, which would stall the probe."""
_probes: list[spawn.Process] = []
"""The probe processes that have been started and not yet reaped."""


def shut_in(pid: int, status: procfs.Status) -> str:
    """Return the name of the mechanism that sandboxes the process, or "" if none does. Blocks for some milliseconds if it has to probe."""
    if (status.fields.get("NoNewPrivs") != "1" and not status.seccomp) or status.tracer or _frozen(pid):
        return ""
    if status.seccomp == 1:  # read, write and exit
        return BY[FILTER]
    p = spawn.start("mig.inspect.sandbox", str(pid), own_group=True)
    _probes[:] = [a for a in _probes if a.poll() is None] + [p]
    until = time.monotonic() + timeouts.HELPER()
    while time.monotonic() < until and not _frozen(pid):
        with contextlib.suppress(subprocess.TimeoutExpired):
            return BY.get(p.wait(_POLL_S), "")
    return ""  # the probe must not be killed midway; if there is a sandbox, CRIU will report it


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


def _probe(pid: int) -> int:
    """Probe ``pid`` against a forked, unprivileged child, and return the exit status for the result."""
    status = procfs.status(pid)
    try:
        asyncio.run(short_writes.wait_for_large([pid], _WRITE_S))
    except CannotMove:
        return WRITES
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
        signal.alarm(_STOP_TIMEOUT_S)  # the alarm kills us, which detaches the still unchanged tracee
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
            job_stderr.warn(pid, f"process {pid}", short_writes.detach_all([t]))
        return FILTER if filtered else 0
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def main() -> None:
    """Probe the process named on the command line."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    try:
        code = _probe(int(sys.argv[1]))
    except OSError:
        code = 1  # it has ended, or is traced by somebody
    sys.exit(code)


if __name__ == "__main__":
    process_names.run_main(main)
