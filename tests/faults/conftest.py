"""What the tests of faults share: a lab, a process that verifies itself, and eyes on every node of the lab at once."""

from __future__ import annotations

import itertools
import mmap
import os
import re
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
from omtools.moslab import power

from tests.cluster.conftest import LabUnderTest, lab, own_lab, shared_lab
from tests.guests.build import Guests, build
from tests.support.faults.helpers import describe_waits, end_standby
from tests.support.lab.helpers import node_of
from tests.support.waiting import PATIENCE, until

__all__ = ["lab", "own_lab", "shared_lab"]  # fixtures: pytest finds them here by their names

HOME = "n1"
LINE = 11
"""Bytes of a line that `verify` writes."""
_numbers = itertools.count()


class Job:
    """``verify``, started on n1: checks its memory all the time and writes numbered lines to two files at home.

    A second copy of it would write a number twice, a copy of an earlier state would too; and whatever runs is found among all
    processes of the machine by a name that no other process has.
    """

    def __init__(self, lab: LabUnderTest, verify: Path, *options: str, by: Sequence[str] = ()) -> None:
        """``by``: the command that starts it."""
        self.lab = lab
        self.name = f"verify-{os.getpid()}-{next(_numbers)}"
        self.file = f"/tmp/{self.name}"
        self.pid = lab.spawn(HOME, [*by, str(verify), "-b", "-m", "2", "-p", "2000", "-f", self.file, *options])
        lab.wait_for(lambda: self.lines() > 2, what="it writes")

    # -- what it does

    def lines(self) -> int:
        """How many it has written, as home sees it now."""
        try:
            return os.stat(self.lab.path(HOME, self.file)).st_size // LINE
        except FileNotFoundError:
            return 0

    def check_lines(self) -> None:
        """Both files hold 0, 1, 2 … and nothing else.  The kernel writes page by page: it may show a part of the line that is just being
        written, and leaves that where the writer is killed."""
        for name in (self.file, f"{self.file}.offset"):
            whole, _, begun = self.lab.path(HOME, name).read_text().rpartition("\n")
            got = whole.splitlines()
            cut = (len(got) * LINE + len(begun)) % mmap.PAGESIZE == 0 and f"{len(got):010d}".startswith(begun)
            assert not begun or cut or self.alive(), f"{name} ends with {begun!r}"
            wrong = [(i, x) for i, x in enumerate(got) if x != f"{i:010d}"]
            assert not wrong, f"{name}: {len(wrong)} wrong lines, first (index, text): {wrong[:3]}"

    def goes_on(self) -> None:
        """It writes more lines."""
        n = self.lines()
        self.until(lambda: self.lines() > n + 3, "it goes on")

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Poll until the condition is true; a failure tells all about the job."""
        try:
            until(condition, what)
        except AssertionError as e:
            pytest.fail(f"{e}; {self.describe()}")

    # -- where it is

    def copies(self) -> dict[int, str]:
        """All processes of the machine that are this program, with their nodes; a deputy is another program."""
        found = {}
        for p in map(int, filter(str.isdigit, os.listdir("/proc"))):
            try:
                ours = self.file.encode() in Path(f"/proc/{p}/cmdline").read_bytes() and os.readlink(f"/proc/{p}/exe").endswith("/verify")
                if ours:
                    found[p] = self._node(p)
            except (FileNotFoundError, ProcessLookupError):
                continue  # it ended just now, or is a zombie
        return found

    def _node(self, pid: int) -> str:
        return node_of(self.lab, pid) or "?"

    def running(self, seconds: float = 0.25) -> list[str]:
        """Nodes on which a copy makes progress, one entry a copy."""
        before = {p: switches(p) for p in self.copies()}
        time.sleep(seconds)
        return [node for p, node in self.copies().items() if p in before and switches(p) > before[p]]

    def runs_once(self, where: str) -> None:
        """One copy, on ``where``, and it runs; no other, not even a frozen one.  What it has written is whole."""
        self.goes_on()
        self.until(lambda: list(self.copies().values()) == [where], f"one copy, on {where}")
        self.until(lambda: self.running() == [where], f"it runs on {where}")
        self.check_lines()

    def describe(self) -> str:
        """For a failing test."""
        parts = [f"copies {self.copies()}, {self.lines()} lines"]
        for n in self.lab.lab.nodes:
            if not power.is_on(self.lab.lab, n):
                continue
            logs = f"tail -n 12 /run/mig/log/*-{self.pid}.log"
            r = self.lab.run(n.name, f"ls /run/mig/journal /run/mig/agents /run/mig/keepers; {logs}; mosps -a")
            parts.append(f"{n.name}:\n{r.stdout}{r.stderr}")
        return "\n".join(parts)

    # -- what is done to it

    def migrate(self, to: str, *options: str, timeout: float = PATIENCE) -> subprocess.CompletedProcess[str]:
        """The tool, on its home node."""
        return self.lab.run(HOME, ["migrate", *options, str(self.pid), to], timeout=timeout)

    def move(self, to: str) -> None:
        """A move that must succeed."""
        r = self.migrate(to)
        assert r.returncode == 0, f"{r.returncode} {r.stderr}{self.describe()}"

    def alive(self) -> bool:
        """Whether home still has its pid."""
        return self.lab.alive(HOME, self.pid)

    def gone(self) -> bool:
        """Whether it has ended, at home and everywhere."""
        return not self.alive() and not self.copies()

    def end(self, *others: Job) -> None:
        """Kill it, and others, by their pids at home; they are gone everywhere, and nothing is left of them."""
        for job in (self, *others):
            self.lab.signal(HOME, job.pid, 9)
        for job in (self, *others):
            job.until(job.gone, "it ends")
        nothing_left(self.lab)


def switches(pid: int) -> int:
    """Voluntary context switches: they grow with every round of a program that sleeps in between."""
    try:
        m = re.search(r"^voluntary_ctxt_switches:\s+(\d+)", Path(f"/proc/{pid}/status").read_text(), re.M)
    except (FileNotFoundError, ProcessLookupError):
        return -1
    return int(m[1]) if m else -1


_DIRECTORIES = ("agents", "keepers", "work", "conversions", "journal")


def left(lab: LabUnderTest) -> list[str]:
    """Everything of moves and guests that is on the lab's nodes now: sockets, journals, images, cgroups, mounts, helpers."""
    out = [str(d) for d, _, _ in os.walk(lab.lab.cgroup.path) if os.path.basename(d).startswith("mig-")]
    for n in lab.lab.nodes:
        if not power.is_on(lab.lab, n):
            continue
        root = lab.path(n.name, "/")
        for d in _DIRECTORIES:
            out += [f"{n.name}: {d}/{f}" for f in _names(root / "run/mig" / d)]
        mounts = [line.split() for line in (root.parent / "mounts").read_text().splitlines()]
        out += [f"{n.name}: {m[2]} at {m[1]}" for m in mounts if m[2].split(".")[0] == "fuse" or m[1].startswith("/run/mig/")]
    for p in filter(str.isdigit, os.listdir("/proc")):
        try:
            command = Path(f"/proc/{p}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            if (" -m mig." in command or " swrk " in command or " criu: " in command) and (node := node_of(lab, int(p))):
                out.append(f"{node}: {command}")
        except (FileNotFoundError, ProcessLookupError):
            continue  # it ended just now
    return out


def _names(directory: Path) -> list[str]:
    return sorted(os.listdir(directory)) if directory.is_dir() else []


def nothing_left(lab: LabUnderTest) -> None:
    """Wait until all of it has gone."""

    def is_clean() -> bool:
        lab.kill_late_survivors()
        end_standby(lab)
        return not left(lab)

    try:
        until(is_clean)
    except AssertionError:
        pytest.fail("left behind:\n" + "\n".join(left(lab)))


class Watch:
    """The longest time for which the job wrote nothing, seen at home, while a ``with`` block lasts."""

    def __init__(self, job: Job) -> None:
        self.job, self.longest = job, 0.0
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._look)

    def __enter__(self) -> Watch:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _look(self) -> None:
        lines, since = self.job.lines(), time.monotonic()
        while not self._over.wait(0.02):
            now, t = self.job.lines(), time.monotonic()
            self.longest = max(self.longest, t - since)
            if now != lines:
                lines, since = now, t


class Faults:
    """Named fault points of a lab's nodes."""

    def __init__(self, lab: LabUnderTest) -> None:
        self.lab = lab

    def set(self, node: str, point: str, action: str) -> None:
        """Switch a point on."""
        self.lab.path(node, f"/run/mig/faults/{point}").write_text(action)

    def clear(self, node: str, point: str) -> None:
        """Switch it off; who hangs there goes on."""
        self.lab.path(node, f"/run/mig/faults/{point}").unlink()

    def hit(self, node: str, point: str) -> bool:
        """Whether it was reached."""
        return self.lab.path(node, f"/run/mig/faults/{point}.hit").exists()

    def wait(self, node: str, point: str) -> None:
        """Until it is reached."""
        self.lab.wait_for(lambda: self.hit(node, point), f"{point} on {node} is reached")


class Background:
    """``migrate`` in a thread of its own."""

    def __init__(self, job: Job, to: str, *options: str) -> None:
        self._job = job
        self.result: subprocess.CompletedProcess[str] | None = None
        self.began = time.monotonic()
        self.took = 0.0

        def work() -> None:
            self.result = job.migrate(to, *options, timeout=3600)  # it may be held at a fault point; wait() has the deadline
            self.took = time.monotonic() - self.began

        self._thread = threading.Thread(target=work, daemon=True)
        self._thread.start()

    def wait(self, what: str = "") -> subprocess.CompletedProcess[str]:
        """Its end. A failure names ``what``."""
        self._thread.join(PATIENCE)
        if self.result is None:
            pytest.fail(f"migrate has not ended after {PATIENCE:g} s: {what}\n{describe_waits(self._job.lab)}\n{self._job.describe()}")
        return self.result


def events(lab: LabUnderTest, job: Job, kind: str, node: str = HOME) -> list[dict[str, object]]:
    """Events of this kind about the job that a node has noted."""
    return lab.events(node, kind=kind, pid=job.pid)


@pytest.fixture(scope="session")
def programs() -> Iterator[Guests]:
    """The self-verifying guests, compiled, where every user may read them: each run of pytest closes its own directory to others."""
    with tempfile.TemporaryDirectory(prefix="mig-programs-", dir="/var/tmp") as directory:
        os.chmod(directory, 0o755)
        yield build(Path(directory))


@pytest.fixture
def job(lab: LabUnderTest, programs: Guests) -> Job:
    """One process, at home."""
    return Job(lab, programs.verify)


@pytest.fixture
def start(lab: LabUnderTest, programs: Guests) -> Callable[..., Job]:
    """Start another one."""
    return lambda *options: Job(lab, programs.verify, *options)


@pytest.fixture
def faults(lab: LabUnderTest) -> Iterator[Faults]:
    """Switches of fault points; they are off after the test."""
    yield Faults(lab)
