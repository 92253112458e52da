"""Detect whether a process is sandboxed by Landlock, or by a seccomp filter that would kill its deputy.

/proc does not show Landlock, and CRIU either fails in such a process or loses its rules. But the kernel keeps a Landlocked process from
inspecting processes outside its domain. So one kcmp(2) on an unprivileged helper of the same user is injected, which stops one thread
for a millisecond. Only processes with no_new_privs, a seccomp filter or a user namespace are probed, and those are rare.

A seccomp filter survives the conversion into a deputy. So the filters are read and evaluated for the deputy's system calls.

``python -m mig.inspect.sandbox PID`` runs the probe and exits with 3 to 7 for a sandbox. It is a separate process because a tracer must
not die while it has changed a thread's registers.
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

from mig import eventloop, job_stderr, process_names, spawn, timeouts
from mig.deputy import short_writes
from mig.errors import CannotMove
from mig.kernel import cgroup, libc, portable, procfs, seccomp
from mig.kernel.cgroup import Cgroup
from mig.kernel.ptrace import InjectedError, Tracee
from mig.os_errors import suppress_unless_shortage
from mig.sandbox import confinement

LANDLOCK, FILTER, PROFILE, WRITES, NO_NAMESPACES = 3, 4, 5, 6, 7
BY = {
    LANDLOCK: "Landlock", FILTER: "seccomp", PROFILE: "Landlock, or its AppArmor or SELinux profile hides whether it is",
    WRITES: "Landlock, or is blocked in a large write, during which that cannot be checked",
    NO_NAMESPACES: "a limit on user namespaces (bwrap --disable-userns)",
}  # fmt: skip
_DEPUTY = ((0,), (3,), (7,), (13,), (14,), (38,), (39,), (44,), (61,), (62,), (127,), (128,), (157, 15), (157, 36), (160,), (231,), (289,))
"""The calls that every deputy makes: read, close, poll, rt_sigaction, rt_sigprocmask, setitimer, getpid, sendto, wait4, kill,
rt_sigpending, rt_sigtimedwait, prctl, setrlimit, exit_group, signalfd4."""
_STOP_TIMEOUT_S = 5
"""Timeout in seconds for the probed thread to stop."""
_WRITE_S = 0.3
"""Seconds to wait for a write that stopping the thread would cut short."""
_TRIES = 3
"""Number of probes of a process that must not go unchecked. Another inspection may be tracing it."""
_POLL_S = 0.5
"""Seconds between checks whether the probed process has been frozen, which would stall the probe."""
_probes: list[spawn.Process] = []
"""The probe processes that have been started and not yet reaped."""


def shut_in(pid: int, status: procfs.Status, *, strict: bool = False) -> str:
    """Return the name of the mechanism that sandboxes the process, or "" if none does. Blocks for some milliseconds if it has to probe.

    ``strict``: a failed probe counts as Landlock, because CRIU would not notice that in this process (:mod:`mig.sandbox`).
    """
    may_be = status.fields.get("NoNewPrivs") == "1" or status.seccomp or confinement.has_own_users(pid)
    if not may_be or status.tracer or _frozen(pid):
        return ""
    if status.seccomp == 1:  # read, write and exit
        return BY[FILTER]
    for _ in range(_TRIES if strict else 1):
        if (code := _run_probe(pid)) in (0, *BY) or not strict or _frozen(pid) or procfs.state(pid) in (None, "Z", "X"):
            return BY.get(code, "")
    return "Landlock, or could not be stopped to check that"


def _run_probe(pid: int) -> int:
    """Return the probe's exit status, or 1 if it takes too long."""
    p = spawn.start("mig.inspect.sandbox", str(pid), own_group=True)
    _probes[:] = [a for a in _probes if a.poll() is None] + [p]
    until = time.monotonic() + timeouts.HELPER()
    while time.monotonic() < until and not _frozen(pid):
        with contextlib.suppress(subprocess.TimeoutExpired):
            return p.wait(_POLL_S)
    return 1  # the probe must not be killed midway


def is_enforced(label: str) -> bool:
    """Whether AppArmor or SELinux may deny something to a process with this label."""
    return label not in ("", "unconfined") and not label.endswith((" (unconfined)", " (complain)")) and ":unconfined_t:" not in label


def security_label(pid: int) -> str:
    """Return the AppArmor or SELinux label of a process, or "" if there is none."""
    with suppress_unless_shortage():  # there is no such module
        return Path(f"/proc/{pid}/attr/current").read_text(errors="replace").strip("\0\n")
    return ""


def _frozen(pid: int) -> bool:
    try:
        return Cgroup(cgroup.of(pid)).is_frozen()
    except (OSError, KeyError):
        return False  # the root's group cannot be


def _join(pid: int, status: procfs.Status, keep: int) -> bool:
    """Become a process that ``pid`` may inspect unless Landlock forbids it, and that has nothing which ``pid`` has not.

    ``keep`` is the one descriptor that stays open. Return whether its user namespace allows further ones.
    """
    users = os.open(f"/proc/{pid}/ns/user", os.O_RDONLY) if confinement.has_own_users(pid) else -1
    os.chdir(f"/proc/{pid}/root")
    os.chroot(".")
    libc.prctl(libc.PR_SET_SECUREBITS, libc.SECBIT_NO_SETUID_FIXUP)
    os.setgroups([])
    os.setresgid(*[status.gids[0]] * 3)
    os.setresuid(*[status.uids[0]] * 3)
    if users >= 0:
        libc.setns(users, libc.CLONE_NEWUSER)
    libc.close_range(0, keep - 1)
    libc.close_range(keep + 1)
    libc.drop_capabilities()
    may_nest = users < 0 or _may_create_user_namespace()
    libc.prctl(libc.PR_SET_DUMPABLE, 1)
    return may_nest


def _may_create_user_namespace() -> bool:
    if not (child := os.fork()):
        try:
            libc.unshare(libc.CLONE_NEWUSER)
        except OSError as e:
            os._exit(e.errno == errno.ENOSPC)  # the kernel checks the limit before anything else
        finally:
            os._exit(0)
    return not os.waitpid(child, 0)[1]


def _probe(pid: int) -> int:
    """Probe ``pid`` against a forked, unprivileged child, and return the exit status for the result."""
    status = procfs.status(pid)
    try:
        eventloop.run(short_writes.wait_for_large([pid], _WRITE_S))
    except CannotMove:
        return WRITES
    ready, tell = os.pipe()
    if len(status.nspid) > len(procfs.status(os.getpid()).nspid):
        libc.setns(portable.pidfd_open(pid), libc.CLONE_NEWPID)  # a guest can name only the processes of its cell
    child = os.fork()
    if not child:
        try:
            may_nest = _join(pid, status, tell)
            os.write(tell, b"1" if may_nest else b"0")  # atomic: one byte into a pipe
            while True:
                signal.pause()
        finally:
            os._exit(1)
    os.close(tell)
    try:
        if not (may_nest_byte := os.read(ready, 1)):
            return 1
        if may_nest_byte == b"0":
            return NO_NAMESPACES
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
            t.syscall("kcmp", status.nspid[-1], procfs.inner(child), libc.KCMP_VM)
        except InjectedError as e:
            return 1 if e.errno != errno.EPERM else PROFILE if is_enforced(security_label(pid)) else LANDLOCK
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
