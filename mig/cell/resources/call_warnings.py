"""Warn of the guest's calls that succeed in a cell, but see or affect only the cell."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import signal
import socket
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from mig.cell.namespaces.processes import FOSTER
from mig.cell.namespaces.spec import CellSpec
from mig.cell.resources.local_calls import NOT_CRIU, OnFailure
from mig.cell.resources.mount_table import MountTableReads
from mig.cell.resources.proc_opens import ProcOpens, Search
from mig.kernel.tracepoints import Counter, cpu_count, online_cpus
from mig.messages.migration import HomesNetwork
from mig.pids.proc_filter import foreign_path
from mig.pids.ranges import PidRange, merge, without

_AT_HOME, _UNMOVED = "run it at home (mosrun -h)", "if it looks for other programs, run it without moves or checkpoints"
_UNCHECKED = "cannot check whether its locks, seeks, watches and searches for processes work as at home"
_LOOKUPS = {
    "newfstatat": "filename", "statx": "filename", "openat": "filename", "access": "filename", "faccessat": "filename",
    "faccessat2": "filename", "readlink": "path", "readlinkat": "pathname", "open": "filename", "newstat": "filename",
    "newlstat": "filename", "chdir": "filename",
}  # fmt: skip
"""The system calls by which programs look up a process in /proc, with the name of their path argument."""
_OPENS = ("openat", "open")
_ENTRIES = {**dict.fromkeys(_OPENS, ("/proc", "/proc/")), "chdir": ("/proc", "/proc/*", "proc")}
"""The paths by which these calls make /proc the start of relative paths."""
_NOT_PARASITE = {"open": ' && (flags != 0 || filename.ustring != "/proc")'}
"""Omits the open of /proc by CRIU's parasite, which runs in the guest during each dump."""
_SOCKET_TABLES = [f"/proc*/net/{name}" for name in ("tcp", "tcp6", "udp", "udp6", "unix")]
_SOCK_DIAG = f"family == {socket.AF_NETLINK:d} && protocol == 4"
_OWN_TABLES = (
    '(filename.ustring ~ "/proc/*" && (filename.ustring ~ "*/net/arp" || (filename.ustring ~ "*/net/ipv6_route" && comm != "java")))'
    ' || (comm == "ip" && filename.ustring ~ "*/rt_tables")'
)
"""The opens for tables that are never home's. ip(8) reads the names of routing tables only for a rule or a route outside the main one.

Older JVMs read the IPv6 routes by themselves, to find the scope of link-local addresses.
"""
_COPIED_TABLES = 'filename.ustring ~ "/proc*/net/route" || comm == "ip" || comm == "ifconfig" || comm == "route"'
_INTERFACE_OPTIONS = {socket.SOL_SOCKET: (25, 62), socket.IPPROTO_IP: (35, 42, 46), socket.IPPROTO_IPV6: (20, 42, 46)}
"""``SO_BINDTODEVICE``, ``SO_BINDTOIFINDEX``, and the options that can join a multicast group by an interface's index."""
_WANTS_BIRTH = "mask & 0x800"
"""``STATX_BTIME``. Node, Rust and Java ask for it in every call, and nothing shows whether they use it."""
_FORKS_PER_CPU = 4
"""The number of forks that cost as much to inherit an event as one CPU costs to open it."""


class _Lookups:
    """Detects lookups of /proc/PID with a PID outside ``own``. The constructor raises like a :class:`Counter`.

    Entering /proc counts as one. Checking the relative paths instead would double the events, each of which slows every context switch.

    The filter differs for each guest, so its events cannot be reused. A guest that is a single new ``thread`` therefore begins with
    inherited events, whose cost grows with its forks and not with the CPUs.
    """

    def __init__(self, cgroup: Path, own: list[PidRange], on_failure: OnFailure, *, has_entered: bool, thread: int) -> None:
        self._cgroup, self._own, self._is_seen = str(cgroup), own, has_entered
        self._on_failure, self._has_root_link = on_failure, False
        self._threads = [thread] if thread else None
        self._counters = self._open()

    def _open(self) -> list[Counter]:
        kinds = {call: (argument, _ENTRIES.get(call, ())) for call, argument in _LOOKUPS.items()}
        paths = {kind: foreign_path(self._own, *kind, anywhere=self._has_root_link) for kind in set(kinds.values())}
        conditions = {call: f"{paths[kind]} && {NOT_CRIU}{_NOT_PARASITE.get(call, '')}" for call, kind in kinds.items()}
        count = partial(Counter, threads=self._threads, cgroup="" if self._threads else self._cgroup, reusable=False)
        with contextlib.ExitStack() as stack:
            made = (count(f"syscalls/sys_enter_{call}", condition) for call, condition in conditions.items())
            counters = [stack.enter_context(contextlib.closing(counter)) for counter in made]
            stack.pop_all()
        return counters

    def add_own(self, pids: Iterable[PidRange]) -> None:
        before, self._own = merge(self._own), merge([*self._own, *pids])
        if self._own != before:
            self._reopen()

    def remove_own(self, pids: Iterable[int]) -> None:
        before, self._own = merge(self._own), without(self._own, pids)
        if self._own != before:
            self._reopen()

    def add_root_link(self) -> None:
        if not self._has_root_link:
            self._has_root_link = True
            self._reopen()

    def note_forks(self, count: int) -> None:
        if self._threads and count > _FORKS_PER_CPU * cpu_count():
            self._reopen()

    def _reopen(self) -> None:
        self._threads = None
        if self._counters:
            try:
                counters, is_seen = self._open(), self.read()
            except OSError as e:  # the old filter stays, and may miss a lookup
                self._on_failure(e)
            else:
                self.close()
                self._counters, self._is_seen = counters, is_seen

    def note(self) -> None:
        self._is_seen = bool(self._counters)  # else the warning has been given

    def read(self) -> bool:
        return self._is_seen or any(counter.read() for counter in self._counters)

    def close(self) -> None:
        self._is_seen = False
        while self._counters:
            self._counters.pop().close()


_Detector = Counter | Search | MountTableReads | _Lookups


class CallWarnings:
    """The detectors for one guest on ``node``. Add them before it runs; that blocks while another process closes a tracepoint."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._detectors: list[tuple[_Detector, str]] = []
        self._proc = ProcOpens(self.note_failure)
        self._failure: OSError | None = None
        self._has_reported_failure = False
        self._traced_cpus: set[int] | None = online_cpus()  # None: another one has been reported

    def watch_processes(self, cgroup: Path, proc: str, own: list[PidRange], *, is_in_proc: bool = False, thread: int = 0) -> None:
        """Detect searches of ``proc``, the cell's /proc: a listing, or a lookup of a PID outside ``own``.

        Without ``own``, which an older home does not give, only a ps that has looked one up in vain is detected. ``thread`` is the host
        ID of the only thread of a guest that has not run yet.
        """
        warning = f"it has searched the processes on {self._node}, where it sees only its own; {_UNMOVED}"
        if own:
            self._add(partial(_Lookups, cgroup, own, self.note_failure, has_entered=is_in_proc, thread=thread), warning)
        else:
            self._add(partial(Counter, "syscalls/sys_enter_exit_group", 'error_code == 1 && comm == "ps"', cgroup=str(cgroup)), warning)
        self._add(partial(self._proc.start, proc), warning)

    def watch_proc_opens(self, on: bool) -> None:
        """Start or stop detecting the opens in the cell's /proc that no tracepoint sees. CRIU's would count as the guest's."""
        self._proc.record_opens(on)

    def search_opens(self, path: str) -> Search:
        """Return a search for the opens of a file in the cell's /proc. Each :meth:`take` updates it."""
        return self._proc.search([path])

    def add_own(self, pids: Iterable[PidRange]) -> None:
        """Take these PIDs for the guest's own from now on."""
        for detector, _ in self._detectors:
            if isinstance(detector, _Lookups):
                detector.add_own(pids)

    def remove_own(self, pids: Iterable[int]) -> None:
        """Take these PIDs for those of other processes from now on."""
        for detector, _ in self._detectors:
            if isinstance(detector, _Lookups):
                detector.remove_own(pids)

    def add_root_link(self) -> None:
        """Take ``proc/PID`` below any directory for a lookup from now on, because the guest knows a symbolic link to /."""
        for detector, _ in self._detectors:
            if isinstance(detector, _Lookups):
                detector.add_root_link()

    def note_forks(self, count: int) -> None:
        """Note how many processes and threads the guest has started."""
        for detector, _ in self._detectors:
            if isinstance(detector, _Lookups):
                detector.note_forks(count)

    def note_search(self) -> None:
        """Note a search of /proc that no tracepoint has seen."""
        for detector, _ in self._detectors:
            if isinstance(detector, _Lookups):
                detector.note()

    def watch_tables(self, cgroup: Path, *, sockets: bool) -> None:
        """Detect reads of the kernel's list of file locks, and with ``sockets`` of those of sockets. Most need Linux 5.17."""
        tables = ["/proc/locks", *_SOCKET_TABLES * sockets]
        paths = " || ".join(f'filename.ustring ~ "{glob}"' for glob in tables)
        conditions = dict.fromkeys(_OPENS, f'filename.ustring ~ "/proc*" && ({paths})') | ({"socket": _SOCK_DIAG} if sockets else {})
        what = "file locks or sockets" if sockets else "file locks"
        warning = f"it has listed the {what} on {self._node}, where it does not see those of other programs; {_UNMOVED}"
        for call, condition in conditions.items():
            self._add(partial(Counter, f"syscalls/sys_enter_{call}", condition, cgroup=str(cgroup)), warning)
        self._add(partial(self._proc.search, tables), warning)

    def watch_signals(self, cgroup: Path, spec: CellSpec, relatives: Iterable[int]) -> None:
        """Detect signals to the guest's parent, session leader and process group, unless they are its own or a part's ``relatives``.

        Signal 0 counts only where a placeholder refuses it, and the process at home would not.
        """
        facts = spec.facts
        at_home = {pid for pid in (facts.ppid, facts.pgid, facts.sid) if pid > 1}.difference(facts.tree, relatives)
        targets = [f"pid == {pid}" for pid in (*sorted(at_home), (1 << 32) - 1, (1 << 64) - 1)]  # -1: all of its user's processes
        if facts.pgid in at_home:
            group = f"pid == {-facts.pgid % (1 << 32)} || pid == {-facts.pgid % (1 << 64)}"
            targets += [group, '(pid == 0 && comm != "timeout")']  # timeout(1) has its own group
        remedy = "if it was meant for them, run it without moves or checkpoints"
        warning = f"a signal that it has sent on {self._node} has not reached its parent or process group at home; {remedy}"
        for call in ("kill", "rt_sigqueueinfo"):
            self._add(partial(Counter, f"syscalls/sys_enter_{call}", f"sig != 0 && ({' || '.join(targets)})", cgroup=str(cgroup)), warning)
        if spec.users_parent:  # tgkill(2) and pidfds succeed too; comm is the receiver's, and the kernel's own codes are positive
            accepted = f'comm == "{FOSTER}" && code <= 0 && sig != {signal.SIGCHLD:d}'
            self._add(partial(Counter, "signal/signal_generate", accepted, cgroup=str(cgroup)), warning)
        refused = at_home.intersection(at_home if facts.may_signal is None else facts.may_signal) - {spec.users_parent}
        roles = {facts.pgid: "the leader of its process group", facts.sid: "the leader of its session", facts.ppid: "its parent"}
        for pid in sorted(refused) if facts.uid else ():
            what = f"its kill -0 for process {pid}, {roles[pid]}, has failed with EPERM on {self._node}"
            warning = f"{what}, which a shell takes for its exit; if it watches that process, run it without moves or checkpoints"
            self._add(partial(Counter, "syscalls/sys_enter_kill", f"sig == 0 && pid == {pid}", cgroup=str(cgroup)), warning)

    def watch_instructions(self, cgroup: Path, lacking: str) -> None:
        """Detect illegal instructions on a CPU that is ``lacking`` features of home's. A script may go on after such a crash."""
        what = f"it has executed an illegal instruction on {self._node}, whose CPU lacks {lacking}"
        warning = f"{what}; if it was built for its home's CPU, run it there (mosrun -h) or on such nodes (mosrun -j)"
        self._add(partial(Counter, "signal/signal_generate", f"sig == {signal.SIGILL:d} && code > 0", cgroup=str(cgroup)), warning)

    def watch_leases(self, cgroup: Path) -> None:
        """Detect requests for leases and directory notifications, which this kernel grants itself."""
        what = f"it has used F_SETLEASE or F_NOTIFY on {self._node}, where they do not notice processes on other nodes"
        leases = f"cmd == {fcntl.F_SETLEASE} || cmd == {fcntl.F_NOTIFY}"
        self._add(partial(Counter, "syscalls/sys_enter_fcntl", leases, cgroup=str(cgroup)), f"{what}; {_AT_HOME}")

    def watch_mounts(self, cgroup: Path) -> None:
        """Detect reads of the mount table."""
        what = f"it has read the mount table on {self._node}, which does not list home's file systems"
        self._add(partial(MountTableReads, cgroup, self._proc), f"{what}; if it needs their mount points, types or devices, {_AT_HOME}")

    async def note_arrived(self, pids: list[int]) -> None:
        """Note the processes that have been restored in this cell."""
        for detector in [detector for detector, _ in self._detectors if isinstance(detector, MountTableReads)]:
            await detector.add_arrived(pids)

    def watch_birth_times(self, cgroup: Path, *, has_older_home: bool) -> None:
        """Detect requests for a birth time if there are none, because FUSE lacks them before Linux 6.6, or home does not send them."""
        if has_older_home or [int(n) for n in re.findall(r"\d+", os.uname().release)[:2]] < [6, 6]:
            remedy = "upgrade its home" if has_older_home else "use a node with Linux 6.6"
            warning = f"it got no birth times of files on {self._node}; if it needs them, {remedy}, or run it without moves or checkpoints"
            self._add(partial(Counter, "syscalls/sys_enter_statx", _WANTS_BIRTH, cgroup=str(cgroup)), warning)

    def watch_interfaces(self, cgroup: Path, home: HomesNetwork | None) -> None:
        """Detect uses of what the cell does not reproduce of home's interfaces and routes."""
        is_complete = home is not None and home.is_complete
        conditions = {"openat": _OWN_TABLES if is_complete else f"{_OWN_TABLES} || {_COPIED_TABLES}"}
        if home is not None and not is_complete and len(home.interfaces) > 1:
            options = (f"(level == {level:d} && optname == {name})" for level, names in _INTERFACE_OPTIONS.items() for name in names)
            conditions["setsockopt"] = " || ".join(options)
        what = f"it has listed or selected network interfaces or routes on {self._node}, where they are not all as at home"
        warning = f"{what}; if it depends on them, {_AT_HOME}"
        for call, condition in conditions.items():
            self._add(partial(Counter, f"syscalls/sys_enter_{call}", f"({condition}) && {NOT_CRIU}", cgroup=str(cgroup)), warning)
        self._add(partial(self._proc.search, ["/proc*/net/arp", *["/proc*/net/route"] * (not is_complete)]), warning)

    def _add(self, make: Callable[[], _Detector], warning: str) -> None:
        try:
            self._detectors.append((make(), warning))
        except OSError as e:
            self.note_failure(e)

    def note_failure(self, error: OSError) -> None:
        """Note that a detector could not be started, also one of another module. May be called in any thread."""
        self._failure = error

    def take(self) -> list[str]:
        """Return the warnings that have become due. Each is returned once."""
        self._proc.update()
        due = list(dict.fromkeys(warning for detector, warning in self._detectors if detector.read()))
        for detector, warning in self._detectors:
            if warning in due:
                detector.close()
        if self._failure is not None and not self._has_reported_failure:
            self._has_reported_failure = True
            due.append(f"{self._node} {_UNCHECKED} ({self._failure}); run mosctl doctor there, or {_AT_HOME}")
        if self._traced_cpus is not None and online_cpus() - self._traced_cpus:
            self._traced_cpus = None
            due.append(f"after a suspend or CPU hotplug, {self._node} {_UNCHECKED}; if it uses them, check its results")
        return due

    def close(self) -> None:
        """Stop detecting. Idempotent."""
        while self._detectors:
            self._detectors.pop()[0].close()
        self._proc.close()
