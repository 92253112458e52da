"""cgroup v2 as this project uses it: process grouping, the freezer and cgroup.kill. No controller is needed."""

from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Callable, Iterable
from itertools import takewhile
from pathlib import Path

from mig.kernel import mounts, procfs

POLL = 0.0002
"""Seconds between polls of cgroup.events. A freeze takes 0.1-0.4 ms, and inotify would add as much again."""


def root() -> Path:
    """Return the mount point of cgroup v2 (/sys/fs/cgroup, or …/unified on a hybrid system). Raises ``FileNotFoundError``."""
    for line in procfs.read("/proc/self/mounts").split(b"\n"):
        if b" cgroup2 " in line and (m := mounts.parse(line)[0]).kind == "cgroup2":
            return Path(m.where)
    raise FileNotFoundError(errno.ENOENT, "no cgroup2 file system is mounted")


def memberships(pid: int | str = "self") -> list[tuple[list[str], str]]:
    """Return the v1 controllers (empty for v2) and the group of ``pid`` in each hierarchy. Raises ``ProcessLookupError``."""
    try:
        text = os.fsdecode(procfs.read(f"/proc/{pid}/cgroup"))
    except (FileNotFoundError, ProcessLookupError) as e:
        raise ProcessLookupError(errno.ESRCH, f"no process {pid}") from e
    lines = (line.split(":", 2) for line in text.split("\n") if line)
    return [([n for n in names.split(",") if n], group) for _, names, group in lines]


def of(pid: int) -> Path:
    """Return the directory of the v2 cgroup of ``pid``.

    Raises ``ProcessLookupError``, or ``OSError`` (``EXDEV``) if the group is outside our cgroup namespace.
    """
    for controllers, group in memberships(pid):
        if not controllers:
            name = group.removesuffix(" (deleted)")
            if name.startswith("/.."):
                raise OSError(errno.EXDEV, f"the cgroup {name} of process {pid} lies outside of our cgroup namespace")
            return root() / name.lstrip("/")
    raise FileNotFoundError(errno.ENOENT, f"process {pid} is in no v2 cgroup")


def leave_unit(pid: int = 0) -> None:
    """Under systemd, move a helper (``pid``, or this process) out of omdiscd's cgroup, so that stopping the unit spares it.

    Later children follow. A read-only cgroup tree is not an error, because the unit's KillMode= spares helpers too.
    """
    if os.environ.get("INVOCATION_ID"):
        with contextlib.suppress(OSError):
            helpers = Cgroup(root() / "mig-helpers")
            helpers.create()
            helpers.add(pid or os.getpid())


WORK = "MIG_CPU_CGROUP"
"""The environment variable that names the v1 cpu group for this node's workload, if that is not our own group.

Lab nodes use it to keep omdiscd and its helpers outside their CPU quota. On a real machine these have priority by their nice value,
whereas a quota would throttle them too.
"""


def work_group() -> Path | None:
    """Return the cpu group that :data:`WORK` names, or None if it is not set."""
    return Path(d) if (d := os.environ.get(WORK)) else None


class Cgroup:
    """A handle on one cgroup directory. It is stateless, so several objects may refer to the same group."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = Path(path)

    def __repr__(self) -> str:
        return f"Cgroup({str(self.path)!r})"

    def create(self) -> None:
        """Create the group and its parents, unless they exist."""
        self.path.mkdir(parents=True, exist_ok=True)

    def exists(self) -> bool:
        """Whether the directory is there."""
        return self.path.is_dir()

    def add(self, pid: int) -> None:
        """Move a process with all its threads into the group. Raises ``ProcessLookupError`` if it has exited.

        This takes 5-15 ms on a busy machine, because the kernel waits for an RCU grace period.
        """
        self._write("cgroup.procs", str(pid))

    def procs(self) -> list[int]:
        """Return the sorted PIDs of the members, without zombies and without processes outside our PID namespace."""
        return sorted({p for p in map(int, procfs.read(f"{self.path}/cgroup.procs").split()) if p})

    def subtree(self) -> list[Path]:
        """Return the paths of this group and its descendants. Unlike ``Path.rglob``, it tolerates groups that are removed meanwhile."""
        return [Path(directory) for directory, _, _ in os.walk(self.path)]

    def cpu_s(self) -> float:
        """Return the CPU seconds that processes have used while they were in the group, including those that have exited."""
        return int(procfs.read(f"{self.path}/cpu.stat").split()[1]) / 1e6  # the first line is usage_usec

    def capture(self, pids: Callable[[], Iterable[int]]) -> list[int]:
        """Move the processes that ``pids()`` lists into the group, repeating until none is outside, and return the members.

        This catches a forking tree completely. Only ``pids`` itself raises ``ProcessLookupError``; members that exit are skipped.
        """
        tried = set[int]()
        while True:
            inside = set(self.procs())
            outside = [p for p in pids() if p not in inside]
            for p in outside:
                with contextlib.suppress(ProcessLookupError):
                    self.add(p)
            members = self.procs()
            # a zombie of the tree cannot be moved (its write succeeds, without effect), nor one that ended: both need no freezing
            if tried.issuperset(outside) and not set(outside).intersection(members):
                return members
            tried.update(outside)

    def freeze(self, timeout: float = 5.0) -> None:
        """Freeze all members, invisibly to their parents and tracers, and wait until they are frozen.

        Raises ``TimeoutError``, and thaws the group, if a task stays in an uninterruptible wait.
        """
        self._write("cgroup.freeze", "1")
        try:
            self._wait("frozen", "1", timeout)
        except TimeoutError:
            self._write("cgroup.freeze", "0")
            raise

    def begin_to_freeze(self) -> None:
        """Start freezing the group without waiting. No member returns to user space afterwards."""
        self._write("cgroup.freeze", "1")

    def thaw(self, timeout: float = 5.0) -> None:
        """Thaw the group and wait until it reports so. Returns at once if a frozen ancestor keeps it frozen."""
        self._write("cgroup.freeze", "0")
        if self.is_frozen() and not self.is_freeze_requested():
            self._wait("frozen", "0", timeout)

    def is_freeze_requested(self) -> bool:
        """Whether the freezer is switched on in this group or an ancestor."""
        switches = takewhile(Path.exists, (p / "cgroup.freeze" for p in (self.path, *self.path.parents)))
        return any(switch.read_text().strip() == "1" for switch in switches)

    def events(self) -> dict[str, str]:
        """Return the contents of cgroup.events as a map."""
        return dict(line.split() for line in procfs.read(f"{self.path}/cgroup.events").decode().splitlines())

    def is_frozen(self) -> bool:
        """Return whether all members are frozen."""
        return self.events().get("frozen") == "1"

    def populated(self) -> bool:
        """Return whether the group or a descendant contains a live process."""
        return self.events().get("populated") == "1"

    def begin_to_kill(self) -> None:
        """Send SIGKILL to all members without waiting. No member returns to user space afterwards."""
        self._write("cgroup.kill", "1")

    def kill(self, timeout: float = 10.0) -> None:
        """Kill all members, including frozen and newly forked ones, and wait until none is left. Zombies may remain."""
        self.begin_to_kill()
        self._wait("populated", "0", timeout)

    def remove(self, timeout: float = 5.0) -> None:
        """Remove the empty group, and empty ones below; a missing one is fine.

        A dead member keeps the directory busy for a moment, so ``EBUSY`` is tried again; past ``timeout`` seconds it is raised.
        """
        end = time.monotonic() + timeout
        while True:
            try:
                for d, _, _ in os.walk(self.path, topdown=False):
                    os.rmdir(d)
                return
            except FileNotFoundError:
                return
            except OSError as e:
                if e.errno != errno.EBUSY or time.monotonic() > end:
                    raise
            time.sleep(0.002)

    def _write(self, name: str, value: str) -> None:
        fd = os.open(f"{self.path}/{name}", os.O_WRONLY | os.O_CLOEXEC)
        try:
            # in a subtree that is delegated to a user, that user could have made the group, and put any of its processes there
            if name != "cgroup.procs" and os.fstat(fd).st_uid != os.geteuid():
                raise PermissionError(errno.EPERM, "another user has made this cgroup", str(self.path))
            os.write(fd, value.encode())  # the kernel takes a whole value or none
        finally:
            os.close(fd)

    def _wait(self, key: str, value: str, timeout: float) -> None:
        end = time.monotonic() + timeout
        while self.events().get(key) != value:
            if time.monotonic() > end:
                raise TimeoutError(errno.ETIMEDOUT, f"cgroup {self.path}: {key} did not become {value} within {timeout:g} s")
            time.sleep(POLL)
