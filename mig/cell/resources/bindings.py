"""Finds the abstract unix socket names, and the TCP ports without a listener, that a guest has bound. Programs use both as locks.

The tracepoints of bind(2) tell when to look, but not the address. So a name that is gone by then can only cause a warning.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path

from mig.cell.resources import local_calls
from mig.cell.resources.placeholders import Placeholders
from mig.kernel import libc, procfs, tracepoints
from mig.kernel.tracepoints import Counter, Recorder, Sample
from mig.network import sockets
from mig.network.home_names import MOST
from mig.os_errors import shortage

_INET_SIZES = (16, 28)
_AUTOBIND_SIZE = 2
_OTHER_SIZES = (12, 20, 88)
"""The sizes of the addresses of netlink, packet sockets and AF_ALG."""
_MOST_UNIX_SIZE = 110
_LOCAL_NS = 60_000
"""A bind that takes longer has created a socket file at home."""
_SETTLED_NS = 20_000_000
"""The age at which a socket is inspected. That keeps it open for a moment, which would disturb a program that only probes for a port."""
_SWEEP_NS, _SWEEP_NS_EACH = 200_000_000, 5_000_000
"""The pause after an inspection of all sockets: at least, and for each descriptor. That keeps it below 1% of a CPU."""
_TOO_MANY = (
    f"it has bound more than {MOST} abstract socket names, or TCP ports without listening, and the rest excluded no program at home; "
    "if they are locks, run it at home (mosrun -h)"
)
_MISSED = (
    "it has bound a unix socket name for too short a time to reserve it at home, so it excluded no program there; "
    "if it is a lock, run it at home (mosrun -h)"
)


class BindCalls:
    """The calls of bind(2) in ``cgroup``. Create it before the guest runs. The constructor raises like a :class:`Recorder`."""

    def __init__(self, cgroup: Path) -> None:
        with contextlib.ExitStack() as stack:
            self._entries = Recorder("syscalls/sys_enter_bind", local_calls.NOT_CRIU, ["fd", "addrlen"], cgroup=str(cgroup), pages=4)
            stack.callback(self._entries.close)
            self._exits = Recorder("syscalls/sys_exit_bind", local_calls.NOT_CRIU, ["ret"], cgroup=str(cgroup), pages=4, wakes=True)
            stack.callback(self._exits.close)
            not_unix = f"family != {socket.AF_UNIX:d} && {local_calls.NOT_CRIU}"
            self._other_sockets = Counter("syscalls/sys_enter_socket", not_unix, cgroup=str(cgroup))
            stack.callback(self._other_sockets.close)
            self.successes: list[Recorder] = []
            """The successful calls of bind(2) and listen(2), for :mod:`mig.cell.resources.first_port`."""
            for event in ("syscalls/sys_exit_bind", "syscalls/sys_exit_listen"):
                self.successes.append(Recorder(event, f"ret == 0 && {local_calls.NOT_CRIU}", [], cgroup=str(cgroup), pages=1, wakes=True))
                stack.callback(self.successes[-1].close)
            self._recording = stack.pop_all()
        self._unfinished: dict[int, Sample] = {}

    async def wait(self, timeout: float | None, or_until: Callable[[], bool] | None = None) -> None:
        """Wait until a call has returned that :meth:`take` has not seen; see :func:`local_calls.wait_for_hit`."""
        await local_calls.wait_for_hit(self._exits, timeout, or_until=or_until)

    def are_all_unix(self) -> bool:
        """Return whether no socket of another family has been created."""
        return not self._other_sockets.read()

    def take(self) -> tuple[list[tuple[Sample, int]], bool]:
        """Return the entry and the nanoseconds of each call that has succeeded since the last time, and whether others are lost."""
        now, calls = tracepoints.now_ns(), []
        (entries, lacks_entries), (exits, lacks_exits) = self._entries.take(until_ns=now), self._exits.take(until_ns=now)
        for sample in sorted(entries + exits):
            if len(sample.values) > 1:
                self._unfinished[sample.pid] = sample
            elif (entry := self._unfinished.pop(sample.pid, None)) is not None and not sample.values[0]:
                calls.append((entry, sample.time_ns - entry.time_ns))
        return calls, lacks_entries or lacks_exits

    def close(self) -> None:
        """Stop recording. Idempotent."""
        self._recording.close()


class Bindings:
    """The locks of the guest whose host PIDs ``pids`` returns. Without ``calls`` the names are polled, and no new ports are found."""

    def __init__(self, placeholders: Placeholders, calls: BindCalls | None, pids: Callable[[], list[int]], *, has_sockets: bool) -> None:
        self._placeholders, self._calls, self._pids = placeholders, calls, pids
        self.names: list[tuple[bytes, int]] = []
        self.warnings: list[str] = []
        self._named: set[int] = set()
        """The inodes of the sockets that had an abstract name after the last bind."""
        self._early = 0
        """How many of those may have been bound after the calls were read."""
        self._is_first, self._has_sockets = True, has_sockets
        self._warned: set[str] = set()
        self._must_sweep, self._sweep_ns = has_sockets, 0
        self._young: list[Sample] = []
        self._ports: dict[str, tuple[int, int, list[tuple[str, int]]]] = {}
        """A process and descriptor, and the endpoints, of each socket that holds a port, by its link in /proc."""

    def ports(self, leased: int) -> list[tuple[str, int]]:
        """Return the endpoints of the TCP sockets that were found bound exclusively, but neither listening nor connected.

        Those in the port set ``leased`` may be the kernel's choice for a client, so they are the first to be left out, without a warning.
        """
        found = sorted((leased >> place[1] & 1, place) for _, _, places in self._ports.values() for place in places)
        if len(found) > MOST and not found[MOST][0]:
            self._warn(_TOO_MANY)
        return [place for _, place in found[:MOST]]

    async def wait(self, timeout: float, is_needed: Callable[[], bool]) -> None:
        """Wait until there may be something new. The ``timeout`` in seconds applies only with locks to follow, or if ``is_needed``."""
        if self._calls is None:
            await asyncio.sleep(timeout)
        elif not (self._young or self._must_sweep or self.names or self._ports or is_needed()):
            await self._calls.wait(None, is_needed)
        else:
            await self._calls.wait(min(timeout, _SETTLED_NS / 1e9) if self._young else timeout)

    def look(self) -> None:
        """Update :attr:`names`, :attr:`ports` and :attr:`warnings`."""
        calls, is_overrun = self._calls.take() if self._calls is not None else ([], False)
        may_be_unix = [(size, ns) for entry, ns in calls if (size := entry.values[1]) <= _MOST_UNIX_SIZE]
        if may_be_unix or is_overrun or self.names or self._is_first or self._calls is None:
            names, named = self._placeholders.guests_names()
            self.names = names[:MOST]
            if len(names) > MOST:
                self._warn(_TOO_MANY)
            if may_be_unix:
                are_unix = self._calls is not None and not self._has_sockets and self._calls.are_all_unix()
                ignored = (_AUTOBIND_SIZE,) if are_unix else (_AUTOBIND_SIZE, *_INET_SIZES, *_OTHER_SIZES)
                self._check_missed(sum(size not in ignored and ns < _LOCAL_NS for size, ns in may_be_unix), named)
        now = time.monotonic_ns()
        self._young += [entry._replace(time_ns=now) for entry, _ in calls if entry.values[1] >= min(_INET_SIZES)]
        due = {(entry.pid, entry.values[0]) for entry in self._young if entry.time_ns <= now - _SETTLED_NS}
        self._young = [entry for entry in self._young if entry.time_ns > now - _SETTLED_NS]
        self._must_sweep |= bool(due) or is_overrun  # the socket may be in another descriptor or process by now
        if self._must_sweep and now >= self._sweep_ns:
            targets = procfs.targets(self._pids())
            due |= {(pid, fd) for pid, its in targets.items() for fd, to in its.items() if to.startswith("socket:")}
            self._must_sweep, self._sweep_ns = False, now + max(_SWEEP_NS, _SWEEP_NS_EACH * sum(map(len, targets.values())))
        due -= {(entry.pid, entry.values[0]) for entry in self._young}
        self._is_first = False
        self._forget_closed()
        for pid, fd in due:
            self._inspect(pid, fd)

    def _check_missed(self, binds: int, named: set[int]) -> None:
        """Warn if more names were bound than have appeared or gone. One that has gone was still reserved, and may have been bound again."""
        changes, self._named = len(named ^ self._named), named
        if binds > changes + self._early:
            self._warn(_MISSED)
        self._early = max(0, min(changes, changes + self._early - binds))

    def _warn(self, warning: str) -> None:
        if warning not in self._warned:
            self._warned.add(warning)
            self.warnings.append(warning)

    def _inspect(self, pid: int, fd: int) -> None:
        try:
            copy = libc.pidfd_getfd(pid, fd)
        except libc.MainThreadExited:
            what = "a socket that it has bound after its main thread's exit cannot be inspected before Linux 6.9"
            return self._warn(f"{what}; if it uses the port as a lock, run it at home (mosrun -h)")
        except OSError as e:  # it is closed
            if shortage(e):
                self._warn(f"a socket that it has bound cannot be inspected ({e}); if it uses the port as a lock, check its results")
            return
        try:
            link = os.readlink(f"/proc/self/fd/{copy}")
            if link.startswith("socket:") and (places := sockets.held_ports(copy)):
                self._ports[link] = pid, fd, places
        finally:
            os.close(copy)

    def _forget_closed(self) -> None:
        if moved := {link for link, (pid, fd, _) in self._ports.items() if _link(pid, fd) != link}:
            holders = {to: (pid, fd) for pid, its in procfs.targets(self._pids()).items() for fd, to in its.items() if to in moved}
            for link in moved:
                _, _, places = self._ports.pop(link)
                if link in holders:
                    self._ports[link] = *holders[link], places


def _link(pid: int, fd: int) -> str:
    with contextlib.suppress(OSError):
        return os.readlink(f"/proc/{procfs.live_thread(pid)}/fd/{fd}")
    return ""
