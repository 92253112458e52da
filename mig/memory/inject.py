"""The injector, which starts dirty page tracking in running processes (``python -m mig.memory.inject FD``), and its client
:func:`track`.

The injector stops a process for a millisecond or two and makes it create a userfaultfd. It copies that descriptor out, closes it in the
process, and registers the process's mappings. Meanwhile one thread's registers are modified, so the injector is a dedicated process: its
client may be killed at any time. If the injector itself is killed then, so is the process, rather than run on with wrong registers
(:mod:`mig.memory.injection_notes`).
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from mig import faults, process_names, spawn, timeouts, wire
from mig.deputy import short_writes
from mig.kernel import libc, procfs
from mig.kernel.ptrace import PTRACE_O_EXITKILL, Tracee, TraceeDied
from mig.memory import injection_notes
from mig.memory.ranges import PageMap, join
from mig.memory.source.dirty_pages import FLAGS, enable, register
from mig.messages.injector import Track, Tracked

TRIES = 5
BETWEEN = 0.2
AGAIN = 75

Ranges = list[tuple[int, int]]


def track(wanted: dict[int, Ranges]) -> dict[int, tuple[int, Ranges] | str]:
    """Start dirty page tracking. Return, by PID, an enabled userfaultfd and its registered ranges, or the reason for failure.

    ``wanted`` gives the ranges to track by PID; each mapping that overlaps one is registered as a whole. Blocks for some milliseconds
    per process, or 0.1 s if the injector must be executed rather than forked.
    """
    return {pid: _track_one(Track(pid=pid, ranges=ranges)) for pid, ranges in wanted.items()}


def _track_one(request: Track) -> tuple[int, Ranges] | str:
    """Each attempt has its own injector, because only the tracer's exit releases a thread that has not stopped."""
    for attempt in range(TRIES):
        if attempt:
            time.sleep(BETWEEN)
        try:
            if (result := _run_injector(request)) is not None:
                return result
        except (OSError, TypeError, ValueError) as e:
            return f"the injector failed: {e}"
    return "one of its threads does not stop"


def _run_injector(request: Track) -> tuple[int, Ranges] | str | None:
    """Return one injector's result, or None if a thread did not stop in time."""
    ours, theirs = socket.socketpair()
    with ours:
        with theirs:
            # The injector must outlive us, so it gets its own process group and no PDEATHSIG.
            p = spawn.start("mig.memory.inject", str(theirs.fileno()), fds=[theirs.fileno()], own_group=True)
        try:
            ours.settimeout(timeouts.TRACKED())
            wire.send(ours, **request.to_map())
            answer = Tracked.from_map(wire.recv(ours))
            if answer.ranges is None:
                return answer.error or "the injector gave no reason"
            ranges = [(a, b) for a, b in answer.ranges]
            _, (fd,), _, _ = socket.recv_fds(ours, 1, 1)
            os.set_inheritable(fd, False)
            return fd, ranges
        except EOFError:
            return None if p.wait() == AGAIN else f"an injector ended with status {p.returncode}"
        finally:
            ours.close()
            p.wait()  # it exits in bounded time; killing it could kill a process that it is tracing


@contextmanager
def _timeout(seconds: float) -> Iterator[None]:
    def late(number: int, frame: FrameType | None) -> None:
        raise TimeoutError("it does not stop")

    signal.signal(signal.SIGALRM, late)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def _stop_all(pid: int, threads: dict[int, Tracee], seconds: float | None = None) -> None:
    """Stop every thread with ptrace, including those created meanwhile. Raises ``TimeoutError`` or ``OSError``."""
    over: set[int] = set()
    with _timeout(seconds or timeouts.STOPPED()):
        # Repeat until a listing shows no new thread: a thread may have created another just before it exited.
        while new := [t for t in procfs.threads(pid) if t not in threads and t not in over]:
            for tid in new:
                try:
                    if _has_exited(pid, tid):  # a leader may have ended by itself
                        over.add(tid)
                        continue
                    threads[tid] = Tracee(tid)
                    threads[tid].stop()
                except (ProcessLookupError, TraceeDied):
                    threads.pop(tid, None)  # it ended
                    over.add(tid)


def _has_exited(pid: int, tid: int) -> bool:
    try:
        return procfs.stat(pid, tid).state in ("Z", "X")
    except ProcessLookupError:
        return True


def begin(pid: int, wanted: Ranges) -> tuple[int, Ranges]:
    """Make ``pid`` create a userfaultfd, and return it enabled, with the ranges registered with it.

    Raises ``OSError``: ``InjectedError`` with the injected call's errno, ``TimeoutError``, or ``EPERM`` if the process is already
    traced.
    """
    threads: dict[int, Tracee] = {}
    try:
        _stop_all(pid, threads)
        if not threads:
            raise ProcessLookupError(errno.ESRCH, f"no process {pid}")
        fd = _make(pid, next(iter(threads.values())))
        try:
            enable(fd)
            return fd, register(fd, _areas(pid, wanted))
        except OSError:
            os.close(fd)
            raise
    finally:
        if short := short_writes.detach_all(threads.values()):
            injection_notes.leave(pid, "; ".join(short))


def _make(pid: int, t: Tracee) -> int:
    with injection_notes.modifying(pid):
        t.add_options(PTRACE_O_EXITKILL)
        t.begin()
        inner = -1
        try:
            inner = t.syscall("userfaultfd", FLAGS)
            faults.reach_blocking(faults.Fault.MID_INJECTION)
            return libc.pidfd_getfd(pid, inner)
        finally:
            if inner >= 0:
                t.syscall("close", inner)
            t.undo()
            t.remove_options(PTRACE_O_EXITKILL)


def _areas(pid: int, wanted: Ranges) -> Ranges:
    """Return the private anonymous mappings that overlap ``wanted``, each as a whole."""
    out = []
    known = PageMap(join(wanted))
    for m in procfs.maps(pid):
        if not m.ino and m.perms[3] == "p" and m.path not in ("[stack]", "[vdso]", "[vvar]") and known.within(m.start, m.end):
            out.append((m.start, m.end))
    return out


def _raise_priority() -> None:
    """Raise this process's priority. The target stays stopped while it runs, and on a busy machine most of that is waiting for a CPU."""
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(1))
    except OSError:  # a container without a share of real time
        with contextlib.suppress(OSError):
            os.setpriority(os.PRIO_PROCESS, 0, -20)


def _reply(control: socket.socket, m: Tracked) -> None:
    wire.send(control, **m.to_map())


def _try(control: socket.socket, pid: int, ranges: Ranges) -> int:
    _raise_priority()
    try:
        fd, registered = begin(pid, ranges)
    except TimeoutError:
        return AGAIN
    except OSError as e:
        _reply(control, Tracked(error=str(e)))
        return 0
    try:
        _reply(control, Tracked(ranges=registered))
        socket.send_fds(control, [b"f"], [fd])
    finally:
        os.close(fd)
    return 0


def main() -> None:
    """Serve one request. The exit status is :data:`AGAIN` if a thread did not stop in time."""
    faults.enabled = os.environ.get("MIG_FAULTS") == "1"
    control = socket.socket(fileno=int(sys.argv[1]))
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # it takes milliseconds, and must not end in the middle
    try:
        request = Track.from_map(wire.recv(control))
        os._exit(_try(control, request.pid, [(a, b) for a, b in request.ranges]))  # at once: a thread may still be traced
    except (EOFError, ConnectionError):
        pass  # whoever asked has gone


if __name__ == "__main__":
    process_names.run_main(main)
