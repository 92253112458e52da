"""Typed parsers for a process's files in /proc.

Names are arbitrary bytes (:mod:`mig.escaping`), so they are split only at the kernel's separators, never at Unicode spaces or line
breaks. A process that has exited always raises ``ProcessLookupError``, whether /proc reports ``ENOENT`` or ``ESRCH``.

A process outlives a main thread that calls pthread_exit(3), but /proc/PID then shows a zombie without descriptors and memory. The
functions for those read another thread's directory. Code that builds its own path needs :func:`live_thread`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import time
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import NamedTuple

O_CLOEXEC = 0o2000000
_READ_SIZE = 1 << 16
_PF_SIGNALED = 0x400
LONG_PATH = "/(a path of more than 4095 bytes)"
"""Stands for the target of a link that the kernel cannot show."""


@contextlib.contextmanager
def _of(pid: int) -> Iterator[None]:
    try:
        yield
    except (FileNotFoundError, ProcessLookupError) as e:
        raise ProcessLookupError(3, f"no process {pid}") from e


def read(path: str | os.PathLike[str]) -> bytes:
    """Read a whole file, four times faster than ``open`` for a small one. That matters while many processes are frozen."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        parts = []
        while part := os.read(fd, _READ_SIZE):
            parts.append(part)
        return b"".join(parts)
    finally:
        os.close(fd)


def _read(pid: int, name: str) -> bytes:
    try:
        return read(f"/proc/{pid}/{name}")
    except (FileNotFoundError, ProcessLookupError) as e:
        raise ProcessLookupError(3, f"no process {pid}") from e


class Stat(NamedTuple):
    """A line of /proc/PID/stat; times in clock ticks, rss in pages."""

    pid: int
    comm: str
    state: str
    ppid: int
    pgid: int
    sid: int
    tty_nr: int
    tpgid: int
    flags: int
    minflt: int
    majflt: int
    utime: int
    stime: int
    cutime: int
    cstime: int
    nice: int
    num_threads: int
    start: int
    vsize: int
    rss: int
    pending: int
    blocked: int
    processor: int
    cminflt: int
    exit_signal: int

    @property
    def is_fork(self) -> bool:
        """Whether the task has not called exec since its fork (PF_FORKNOEXEC)."""
        return bool(self.flags & 0x00000040)

    @property
    def is_kernel_thread(self) -> bool:
        """Whether the task is a kernel thread (PF_KTHREAD)."""
        return bool(self.flags & 0x00200000)

    @property
    def is_exiting(self) -> bool:
        """Whether the task is exiting (PF_EXITING). It no longer runs its own code, although its state may still be R."""
        return bool(self.flags & 0x00000004)


_STAT_NUMBERS = itemgetter(*(field - 3 for field in (4, 5, 6, 7, 8, 9, 10, 12, 14, 15, 16, 17, 19, 20, 22, 23, 24, 31, 32, 39, 11, 38)))
"""Selects the fields of :class:`Stat` from ``ppid`` on, by their numbers in proc_pid_stat(5)."""


def parse_stat(line: bytes) -> Stat:
    """Parse a line of /proc/PID/stat. The comm may contain spaces, parentheses and newlines, so it ends at the last ``)``."""
    head, _, tail = line.rpartition(b")")
    pid, _, comm = head.partition(b"(")
    fields = tail.split()
    return Stat(int(pid), os.fsdecode(comm), fields[0].decode(), *map(int, _STAT_NUMBERS(fields)))


def stat(pid: int, tid: int | None = None) -> Stat:
    """Read /proc/PID/stat, or the stat file of thread ``tid``."""
    return parse_stat(_read(pid, "stat" if tid is None else f"task/{tid}/stat"))


def state(pid: int) -> str | None:
    """Return the process's state letter (R S D T t Z …), or None if there is no such process."""
    try:
        return _read(pid, "stat").rpartition(b") ")[2][:1].decode()
    except ProcessLookupError:
        return None


def live_thread(pid: int) -> int:
    """Return ``pid``, or if its main thread has exited, the ID of a thread that runs on. /proc and kcmp(2) accept that as a PID."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        if _has_threads(pid) and stat(pid).is_exiting:
            for tid in threads(pid):
                with contextlib.suppress(ProcessLookupError):
                    st = stat(pid, tid)
                    if not (st.is_exiting or st.flags & _PF_SIGNALED or st.pending >> (signal.SIGKILL - 1) & 1):
                        return tid
    return pid


def has_exited(pid: int) -> bool:
    """Return whether the process is gone or a zombie, and not just its main thread."""
    return state(pid) in (None, "Z", "X") and live_thread(pid) == pid


def is_exiting(pid: int) -> bool:
    """Return whether the process is gone or exiting, and not just its main thread."""
    try:
        return stat(pid).is_exiting and live_thread(pid) == pid
    except ProcessLookupError:
        return True


def readlink(link: str, *, dir_fd: int | None = None) -> str:
    """Return the target of a link to a descriptor or directory, or :data:`LONG_PATH`. Raises ``OSError``."""
    try:
        return os.readlink(link, dir_fd=dir_fd)
    except OSError as e:
        if e.errno != errno.ENAMETOOLONG:
            raise
        return LONG_PATH


def _read_shared(pid: int, name: str) -> bytes:
    """Read a file about the address space, which is empty for a thread that has exited."""
    return _read(pid, name) or _read(live_thread(pid), name)


def is_dying(pid: int) -> bool:
    """Return whether the process is gone, is exiting, or has a pending SIGKILL."""
    try:
        signals = status(pid)
        return stat(pid).is_exiting or bool((signals.sig_pending | signals.shd_pending) >> (signal.SIGKILL - 1) & 1)
    except ProcessLookupError:
        return True


class Status(NamedTuple):
    """The fields of /proc/PID/status that we use. Sizes are bytes, signal masks have bit ``sig - 1``, and ``nspid`` ends innermost."""

    name: str
    tgid: int
    ppid: int
    tracer: int
    uids: tuple[int, int, int, int]
    gids: tuple[int, int, int, int]
    groups: tuple[int, ...]
    nspid: tuple[int, ...]
    threads: int
    rss: int
    sig_pending: int
    shd_pending: int
    sig_blocked: int
    sig_ignored: int
    sig_caught: int
    cap_effective: int
    no_new_privs: bool
    seccomp: int
    fields: dict[str, str]


def status(pid: int, tid: int | None = None) -> Status:
    """Read /proc/PID/status, or the status file of thread ``tid``. All its lines are in ``fields``."""
    text = os.fsdecode(_read(pid, "status" if tid is None else f"task/{tid}/status"))
    d = {k: v.strip() for k, _, v in (line.partition(":") for line in text.split("\n"))}

    def ints(key: str) -> tuple[int, ...]:
        return tuple(int(x) for x in d.get(key, "").split())

    def mask(key: str) -> int:
        return int(d.get(key, "0"), 16)

    def four(key: str) -> tuple[int, int, int, int]:
        a, b, c, e = ints(key)
        return a, b, c, e

    return Status(
        name=d["Name"], tgid=int(d["Tgid"]), ppid=int(d["PPid"]), tracer=int(d["TracerPid"]),
        uids=four("Uid"), gids=four("Gid"), groups=ints("Groups"), nspid=ints("NSpid"), threads=int(d["Threads"]),
        rss=int(d["VmRSS"].split()[0]) * 1024 if "VmRSS" in d else 0,  # kernel threads and zombies have none
        sig_pending=mask("SigPnd"), shd_pending=mask("ShdPnd"), sig_blocked=mask("SigBlk"), sig_ignored=mask("SigIgn"),
        sig_caught=mask("SigCgt"), cap_effective=mask("CapEff"), no_new_privs=d.get("NoNewPrivs") == "1",
        seccomp=int(d.get("Seccomp", "0")), fields=d,
    )  # fmt: skip


def status_lines(pid: int, *keys: bytes, tid: int | None = None) -> list[list[bytes]]:
    """Return the words of the status file's line for each key, none for a missing one. Ten times faster than :func:`status`."""
    text = _read(pid, "status" if tid is None else f"task/{tid}/status")
    return [text.partition(b"\n%s:" % key)[2].partition(b"\n")[0].split() for key in keys]


def inner(pid: int, tid: int | None = None) -> int:
    """Return the ID of a process or thread in its innermost PID namespace."""
    return int(status_lines(pid, b"NSpid", tid=tid)[0][-1])


def rss(pid: int) -> int:
    """Return the resident bytes of a process; 0 for a zombie."""
    (words,) = status_lines(live_thread(pid), b"VmRSS")
    return int(words[0]) * 1024 if words else 0


def outer_uid(pid: int, uid: int) -> int:
    """Return our number for the user ID ``uid`` of the process's user namespace. The ID of an unmapped user is returned as it is."""
    if (mapping := _read(pid, "uid_map")) == _read(os.getpid(), "uid_map"):  # our own namespace shows the IDs of its parent
        return uid
    ranges = ([int(word) for word in line.split()] for line in mapping.splitlines())
    return next((outer + uid - first for first, outer, count in ranges if first <= uid < first + count), uid)


def comm(pid: int) -> str:
    """Return the name of the process's main thread, at most 15 bytes."""
    return os.fsdecode(_read(pid, "comm")[:-1])


def program(pid: int) -> str | None:
    """Return the file name of the program that a process executes, or None if its main thread has exited."""
    try:
        return os.path.basename(os.readlink(f"/proc/{pid}/exe")).removesuffix(" (deleted)")
    except (FileNotFoundError, ProcessLookupError):
        return None


def has_own_filter(pid: int) -> bool:
    """Return whether a process has other seccomp filters than ours, judged by their number. Raises ``ProcessLookupError``."""
    return status(pid).fields.get("Seccomp_filters") != status(os.getpid()).fields.get("Seccomp_filters")


def cmdline(pid: int) -> list[bytes]:
    """Return the process's current argv. Empty for kernel threads, zombies, and programs that erased it."""
    b = _read_shared(pid, "cmdline")
    return b.removesuffix(b"\0").split(b"\0") if b else []


def environment(pid: int) -> list[bytes]:
    """Return the entries of the environment with which the process's program was executed."""
    return _read_shared(pid, "environ").split(b"\0")


def oom_score_adj(pid: int) -> int:
    """Return the process's oom_score_adj, from -1000 (never OOM-killed) to 1000 (killed first)."""
    return int(_read(pid, "oom_score_adj"))


def may_have_all_addresses(pid: int) -> bool:
    """Return whether the process has no RLIMIT_AS (``ulimit -v``)."""
    return soft_limit(pid, "address space") is None


def soft_limit(pid: int, name: str) -> int | None:
    """Return the process's limit "Max ``name``", or None. This reads /proc, because prlimit(2) works only for the same user."""
    value = _read(pid, "limits").partition(f"Max {name}".encode())[2].lstrip().partition(b" ")[0]
    return int(value) if value.isdigit() else None


def _has_threads(pid: int) -> bool:
    with _of(pid):
        return os.stat(f"/proc/{pid}/task").st_nlink != 3  # two, and one for each thread


def threads(pid: int) -> list[int]:
    """Return the process's current thread IDs, the main thread first."""
    if not _has_threads(pid):
        return [pid]
    with _of(pid):
        tids = sorted(map(int, os.listdir(f"/proc/{pid}/task")))
    return sorted(tids, key=lambda t: t != pid)


def children(pid: int, *, has_threads: bool = True) -> list[int]:
    """Return the children of all threads of ``pid``. The result is exact only while those threads are stopped."""
    out: list[int] = []
    for t in threads(pid) if has_threads else [pid]:
        try:
            out += map(int, _read(pid, f"task/{t}/children").split())
        except ProcessLookupError:
            continue  # that thread ended meanwhile: its children are a sibling's by now, or init's
    return out


def tree(pid: int, orphans: Iterable[int] = ()) -> list[int]:
    """Return ``pid`` and its descendants, including zombies, with every parent before its children.

    The ``orphans`` and their descendants are included as if they were children of ``pid``.
    """
    out = [pid, *orphans]
    seen = set(out)
    for p in out:  # grows while we walk it
        try:
            new = [c for c in children(p) if c not in seen]
            out += new
            seen.update(new)
        except ProcessLookupError:
            if p == pid:
                raise
    return out


_TICKS = os.sysconf("SC_CLK_TCK")


def cpu_s(pid: int, but: Iterable[int] = ()) -> float:
    """Return the CPU seconds used by ``pid`` and its live and reaped descendants, excluding the processes in ``but``."""
    return cpu_s_of(set(tree(pid)).difference(but))


def cpu_s_of(pids: Iterable[int]) -> float:
    """Return the CPU seconds used by these processes and the children that they have reaped."""
    total = 0
    for p in pids:
        with contextlib.suppress(ProcessLookupError):
            st = stat(p)
            total += st.utime + st.stime + st.cutime + st.cstime
    return total / _TICKS


class Descriptor(NamedTuple):
    """One open descriptor: its link target, and the fdinfo fields of its open file description."""

    fd: int
    target: str
    flags: int  # as open(2); O_CLOEXEC, which belongs to the descriptor, is left out
    cloexec: bool
    pos: int
    mnt_id: int
    ino: int
    extra: dict[str, list[str]]  # the further lines of fdinfo by key: lock, tfd, eventfd-count …


def descriptor(pid: int, fd: int) -> Descriptor:
    """Read descriptor ``fd`` of ``pid``. Raises ``ProcessLookupError`` if the process or the descriptor is gone."""
    return _descriptor(live_thread(pid), fd)


def _descriptor(pid: int, fd: int) -> Descriptor:
    with _of(pid):
        target, now = "", readlink(f"/proc/{pid}/fd/{fd}")
        while target != now:  # else the process has given the number to something else in the middle
            target, text, now = now, os.fsdecode(_read(pid, f"fdinfo/{fd}")), readlink(f"/proc/{pid}/fd/{fd}")
    known: dict[str, int] = {"pos": 0, "flags": 0, "mnt_id": 0, "ino": 0}
    extra: dict[str, list[str]] = {}
    for line in text.split("\n"):
        if not line:
            continue
        k, _, v = line.partition(":")
        if k in known and k not in extra:
            known[k] = int(v, 8 if k == "flags" else 10)
        else:
            extra.setdefault(k.strip(), []).append(v.strip())
    flags = known["flags"]
    return Descriptor(fd, target, flags & ~O_CLOEXEC, bool(flags & O_CLOEXEC), known["pos"], known["mnt_id"], known["ino"], extra)


def descriptors(pid: int) -> dict[int, Descriptor]:
    """Read all descriptors of ``pid``, skipping any that is closed meanwhile."""
    with _of(pid := live_thread(pid)):
        fds = sorted(map(int, os.listdir(f"/proc/{pid}/fd")))
    out: dict[int, Descriptor] = {}
    for fd in fds:
        try:
            out[fd] = _descriptor(pid, fd)
        except ProcessLookupError:
            if state(pid) is None:
                raise
    return out


Targets = dict[int, dict[int, str]]
"""The link targets of descriptors, by PID and descriptor number."""


def targets(pids: Iterable[int]) -> Targets:
    """Return the link targets of all descriptors of these processes, skipping whatever exits or is closed meanwhile."""
    found: Targets = {}
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            directory = os.open(f"/proc/{live_thread(pid)}/fd", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                its = found[pid] = {}
                for name in os.listdir(directory):
                    try:
                        its[int(name)] = readlink(name, dir_fd=directory)
                    except (FileNotFoundError, PermissionError):  # the second, too, is said of a process that ends
                        continue
            finally:
                os.close(directory)
    return found


class Mapping(NamedTuple):
    """A line of /proc/PID/maps."""

    start: int
    end: int
    perms: str
    offset: int
    dev: str
    ino: int
    path: str  # "" for anonymous memory; [heap], [stack], [vdso] …; " (deleted)" is kept

    @property
    def size(self) -> int:
        """The length of the mapping in bytes."""
        return self.end - self.start


def parse_mapping(line: str) -> Mapping:
    """Parse a line of maps, or the first line of an smaps entry."""
    f = line.rstrip("\n").split(" ", 5)
    a, _, b = f[0].partition("-")
    return Mapping(int(a, 16), int(b, 16), f[1], int(f[2], 16), f[3], int(f[4]), f[5].lstrip(" ") if len(f) > 5 else "")


def maps(pid: int) -> list[Mapping]:
    """Read and parse /proc/PID/maps."""
    # line ends inside of paths are written as \012, so lines are lines
    return [parse_mapping(line) for line in os.fsdecode(_read_shared(pid, "maps")).split("\n") if line]


def maps_name(pid: int, part: bytes) -> bool:
    """Return whether ``pid`` has mapped a file whose path contains ``part``."""
    return part in _read_shared(pid, "maps")


def shared_maps(pid: int) -> list[Mapping]:
    """Return only the shared mappings of ``pid``, without parsing the others. Empty if it has exited."""
    try:
        lines = os.fsdecode(_read_shared(pid, "maps")).split("\n")
    except ProcessLookupError:
        return []
    return [parse_mapping(line) for line in lines if line.partition(" ")[2][3:4] == "s"]


class Syscall(NamedTuple):
    """The contents of /proc/PID/task/TID/syscall for a blocked thread. ``nr`` is -1 if it is not in a system call."""

    nr: int
    args: tuple[int, ...]
    sp: int
    pc: int


def syscall(pid: int, tid: int) -> Syscall | None:
    """Return the system call in which a thread is blocked, or None if it is running."""
    f = _read(pid, f"task/{tid}/syscall").split()
    if f[0] == b"running":
        return None
    if f[0] == b"-1":
        return Syscall(-1, (), int(f[1], 16), int(f[2], 16))
    return Syscall(int(f[0]), tuple(int(x, 16) for x in f[1:7]), int(f[7], 16), int(f[8], 16))


def ns(pid: int, kind: str) -> int:
    """Return the inode number that identifies the namespace ``kind`` of ``pid``."""
    with _of(pid):
        return os.stat(f"/proc/{pid}/ns/{kind}").st_ino


def host_pid(members: Iterable[int], pid_in_ns: int) -> int:
    """Return the PID, among ``members``, of the process that is ``pid_in_ns`` in its innermost PID namespace.

    Raises ``ProcessLookupError`` if there is none.
    """
    for p in members:
        try:
            if inner(p) == pid_in_ns:
                return p
        except ProcessLookupError:
            continue  # ended meanwhile
    raise ProcessLookupError(3, f"no member is process {pid_in_ns} of its pid namespace")


def age_s(pid: int) -> float:
    """Return the number of seconds since the process started."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - stat(pid).start / _TICKS
