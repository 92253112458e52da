"""The PID ranges that this node has reserved for its guests, in one file that all its agents share.

Agents outlive omdiscd, so they keep the registry themselves. The reservations of an agent end with its process.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import json
import logging
import os
import threading
import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import field
from pathlib import Path

from mig import paths
from mig.checkpoints import disk
from mig.errors import MigError
from mig.kernel import pidfd, priority, procfs, strictfs
from mig.kernel.fullio import pwrite_all
from mig.kernel.process_scan import IdleCache
from mig.model import ProcessId
from mig.pids import ranges
from mig.pids.ranges import PidRange
from mig.records import record

log = logging.getLogger(__name__)

STEERING_THREAD = "pid-cursor"
steering_fds: set[int] = set()
"""The descriptors of the thread of :func:`start_steering`, once it runs."""

CURSOR = "/proc/sys/kernel/ns_last_pid"
_FORKS_PER_S = 100_000
"""The highest rate of allocation that the checks of home's cursor allow for."""
_CHECK_S = 0.01, 0.1
"""The shortest and the longest time between two checks."""


@record()
class _Table:
    reserved: dict[str, list[PidRange]] = field(default_factory=dict)
    """By the PID and start time of the process that has reserved them."""
    recent: list[PidRange] = field(default_factory=list)
    """What guests have used, oldest first."""
    living: list[PidRange] = field(default_factory=list)
    """The processes in the checkpoints that this boot has found."""

    def all_reserved(self) -> list[PidRange]:
        return ranges.merge(r for held in self.reserved.values() for r in held)


def pid_max() -> int:
    """Return ``kernel.pid_max``."""
    return int(procfs.read("/proc/sys/kernel/pid_max"))


def reserved() -> list[PidRange]:
    """Return all reserved ranges, merged. Raises ``OSError``."""
    return _without_dead(_load()).all_reserved()


def allocate(
    limit: int, avoid: Iterable[PidRange] = (), *, busy: bool = False, used: Sequence[PidRange] = ()
) -> tuple[PidRange | None, bool]:
    """Reserve a new range below ``limit`` for this process. Blocks, and raises ``OSError``.

    Returns the range, or None if there is no room, and whether it has the PID of a process in another job's checkpoint.
    ``busy``: the guest has used up a range, and gets a larger one. What it has ``used`` is skipped while there is room.
    """
    with _locked() as (table, me):
        limit = min(limit, pid_max())
        size = ranges.range_size(limit, len(table.reserved.keys() - {me})) * (2 if busy else 1)
        taken = [*table.all_reserved(), *avoid, *ranges.singles(_pids_in_use())]
        seed = zlib.crc32(os.fsencode(pidfd.boot_id() + os.uname().nodename))
        found = ranges.choose(size, limit, int(Path(CURSOR).read_text()), taken, table.recent, seed, own=used, living=table.living)
        if found is not None:
            table.reserved.setdefault(me, []).append(found)
        return found, found is not None and found.overlaps(table.living)


def retain(held: Iterable[PidRange], used: Iterable[PidRange] = ()) -> None:
    """Make ``held`` all that this process reserves, and note ``used`` as recently used. Blocks, and raises ``OSError``."""
    with _locked() as (table, me):
        table.reserved[me] = list(held)
        if not table.reserved[me]:
            del table.reserved[me]
        table.recent = ranges.newest([*table.recent, *used], pid_max() // 2)


def open_cursor() -> int:
    """Open this PID namespace's cursor for reading and writing. Raises ``OSError``."""
    return os.open(CURSOR, os.O_RDWR | os.O_CLOEXEC)


def read_cursor(fd: int) -> int:
    """Return the PID that was allocated last."""
    return int(os.pread(fd, 16, 0))


def write_cursor(fd: int, pid: int) -> None:
    """Make the kernel allocate the next free PID after ``pid``."""
    pwrite_all(fd, b"%d" % pid, 0)


def start_steering() -> None:
    """Keep home's cursor away from all reserved ranges for as long as this process lives. Idempotent. Raises ``OSError``.

    One process of the node does this at a time. The others wait for its lock, and so take over the moment it exits.
    """
    if steering_fds:
        return
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(os.close, cursor := open_cursor())
        on_failure.callback(os.close, lock := os.open(paths.PIDS / "cursor.lock", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))
        threading.Thread(target=_steer, args=(cursor, lock), name=STEERING_THREAD, daemon=True).start()
        on_failure.pop_all()
    steering_fds.update((cursor, lock))


def _steer(cursor: int, lock: int) -> None:
    priority.high()
    fcntl.lockf(lock, fcntl.LOCK_EX)  # unlike flock, not inherited by children
    version, table, held, highest, wanted = None, _Table(), [], 0, 0
    while True:
        try:
            stat = _file().stat()
            if (now := (stat.st_ino, stat.st_mtime_ns, int(time.monotonic()))) != version:
                table = _load()
                held, highest, version = table.all_reserved(), pid_max(), now
        except OSError as e:
            log.warning("cannot read the reserved PID ranges: %s", e)
        if (at := read_cursor(cursor)) != wanted and not ranges.clearance(at, held, highest):
            _mark_overrun(table, at)
        if (wanted := ranges.steer_home(at, held, highest)) != at:
            write_cursor(cursor, min(wanted, highest))
        time.sleep(min(max(ranges.clearance(wanted, held, highest) / _FORKS_PER_S, _CHECK_S[0]), _CHECK_S[1]))


def _mark_overrun(table: _Table, cursor: int) -> None:
    """Leave a mark for the process in whose range home's ``cursor`` is."""
    for owner, held in table.reserved.items():
        if any(r.size >= ranges.MIN_SIZE and r.first <= cursor < r.last for r in held):
            try:
                (paths.PIDS / f"overrun-{owner}").touch()
            except OSError as e:
                log.error("home has allocated PIDs that %s has reserved, which cannot be recorded: %s", owner, e)


def take_overrun() -> bool:
    """Return whether home has allocated PIDs from this process's ranges since the previous call."""
    try:
        os.unlink(f"{paths.PIDS}/overrun-{_own_key()}")
    except FileNotFoundError:
        return False
    return True


def _own_key() -> str:
    return _key_of(os.getpid())


@functools.lru_cache(maxsize=1)
def _key_of(pid: int) -> str:
    return f"{pid}-{procfs.stat(pid).start}"


os.register_at_fork(after_in_child=_key_of.cache_clear)  # a descendant may get the same PID
_threads = IdleCache(procfs.threads)


def _pids_in_use() -> set[int]:
    """Return the IDs of this node's processes, threads, process groups and sessions."""
    found: set[int] = set()
    for pid, threads in _threads.scan():
        found.update(threads)
        with contextlib.suppress(ProcessLookupError, PermissionError):
            found.update((os.getpgid(pid), os.getsid(pid)))
    return found


def _checkpointed_pids() -> _Table:
    """Return the PIDs that each job has had up to its newest checkpoint. After a boot they must not go to the jobs that resume first."""
    used, living = list[PidRange](), set[int]()
    for job in disk.everything():
        with contextlib.suppress(MigError, OSError):  # the job's own restart reports that
            for state in map(job.state, job.numbers()[-1:]):
                used += ranges.parse(state.pid_ranges)
                living.update(state.facts.tree)
    return _Table(recent=ranges.newest(used, pid_max() // 2), living=ranges.singles(living))


def _file() -> Path:
    return paths.PIDS / "ranges.json"


def _load() -> _Table:
    try:
        stored = json.loads(_file().read_bytes())
    except FileNotFoundError:
        return _Table()
    held = {owner: [PidRange(*r) for r in its] for owner, its in stored["reserved"].items()}
    return _Table(held, [PidRange(*r) for r in stored["recent"]], ranges.parse(stored.get("living")))


def _without_dead(table: _Table) -> _Table:
    for owner in list(table.reserved):
        pid, start = map(int, owner.split("-"))
        if not pidfd.still(ProcessId(pid, start, pidfd.boot_id())):
            del table.reserved[owner]
    return table


@contextlib.contextmanager
def _locked() -> Iterator[tuple[_Table, str]]:
    """Yield the table and this process's key in it, and store the table afterwards."""
    paths.PIDS.mkdir(mode=0o700, exist_ok=True)
    with open(paths.PIDS / "ranges.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            table = _without_dead(_load()) if strictfs.exists(_file()) else _checkpointed_pids()
            yield table, _own_key()
            new = _file().with_suffix(".new")
            new.write_text(json.dumps({"reserved": table.reserved, "recent": table.recent, "living": table.living}))
            new.replace(_file())
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # a child that another thread has forked shares the lock
