"""A job that shows whether it was ever disturbed, as tests see it."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from mig.errors import MigError
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, switches
from tests.support.lab.helpers import GUESTS, node_of
from tests.support.waiting import PATIENCE

LINES = "".join(f"line {n}\n" for n in range(100))
ROUNDS = 400
Expected = tuple[str, dict[str, bytes]]


class Surviving:
    """``surviving.py`` as a job of n1, in a directory of its own, with pipes for input and output, or a ``terminal``."""

    script = "surviving.py"
    wrapper: tuple[str, ...] = ()
    """A command that runs the job's."""

    def __init__(
        self, lab: LabUnderTest, name: str, *options: str, terminal: bool = False, patience: float = PATIENCE, mib: int = 0
    ) -> None:
        """``mib``: memory that it has beside Python's."""
        self.lab, self.directory, self.patience = lab, f"/var/tmp/{name}", patience
        lab.run(HOME, ["mkdir", "-p", "-m", "777", self.directory], check=True)
        program = ["python3", "-S", f"{GUESTS}/{self.script}", self.directory, str(ROUNDS), "0.05", *([str(mib)] if mib else [])]
        command = ["mosrun", *options, *program] if options else program
        command = ["sh", "-c", 'echo $$ > "$0"; exec "$@"', f"{self.directory}.pid", *command]
        command = ["python3", "-S", f"{GUESTS}/on_terminal.py", *command] if terminal else command
        self._command = ["sh", "-c", 'cd "$0"; exec "$@"', self.directory, *self.wrapper, *command]
        self.result: subprocess.CompletedProcess[str] | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with contextlib.suppress(Exception):  # its node may die under it
            self.result = self.lab.run(HOME, self._command, 1000, input=LINES, timeout=self.patience)

    @property
    def over(self) -> bool:
        """Whether whoever started it has heard of its end."""
        return not self._thread.is_alive()

    @property
    def pid(self) -> int:
        """At home."""
        found = self.lab.run(HOME, ["pgrep", "-f", f"^python3 -S [^ ]*{self.script} {self.directory} "]).stdout.split()
        return next(map(int, found), 0)

    @property
    def first_pid(self) -> int:
        """With which it was started, also when it has ended; 0 in its first moment."""
        file = self.lab.path(HOME, f"{self.directory}.pid")
        return int(file.read_text() or 0) if file.exists() else 0

    @property
    def pids(self) -> list[int]:
        """The PIDs of its processes, as far as they are known yet."""
        return [pid] if (pid := self.first_pid) else []

    @property
    def directories(self) -> list[str]:
        """The working directory of each process."""
        return [self.directory]

    def outcome(self, r: subprocess.CompletedProcess[str], one: Expected) -> tuple[list[tuple[str, str]], dict[str, bytes]]:
        """Return the actual and the expected text of each output, and the expected files. ``one`` is what a single process leaves."""
        return [(r.stdout, one[0])], one[1]

    def host(self) -> str:
        """The node on which it runs; "" while nobody knows."""
        return next((str(g["where"]) for g in self.lab.guests(HOME) if g["home"] == HOME and g["state"] == "running"), "")

    def is_away(self) -> bool:
        """It is sent away from home, where its host's death may have brought it."""
        if self.host() == HOME:
            with contextlib.suppress(MigError):  # it moves just now
                self.lab.ask(HOME, "migrate", wait=PATIENCE, pid=self.pid, to="n3")
        return self.host() not in ("", HOME)

    def running(self, seconds: float = 0.2) -> list[str]:
        """Nodes on which a copy makes progress, one entry a copy."""
        return running(self.lab, seconds).get(self.directory, [])

    def saved(self) -> int:
        """How many checkpoints there have been."""
        return len(self.lab.events(HOME, kind="checkpoint", outcome="saved", pid=self.pid))

    def end(self) -> tuple[str, dict[str, bytes]]:
        """What it has said, and its files, after it was told to end."""
        self.let_end()
        self._thread.join(PATIENCE)
        assert self.result is not None, "it has not ended"
        assert self.result.returncode == 0, self.result
        return self.result.stdout, self.files()

    def let_end(self) -> None:
        """It ends when it has done everything."""
        self.lab.path(HOME, f"{self.directory}.end").touch()

    def files(self) -> dict[str, bytes]:
        """Name and contents of each, but what it has said with nobody there."""
        found = _files(self.lab.path(HOME, self.directory))
        return {name: contents for name, contents in found.items() if not name.startswith("mosrun-")}


def running(lab: LabUnderTest, seconds: float = 0.2) -> dict[str, list[str]]:
    """The nodes on which a copy makes progress, of all jobs by their directories."""
    before = {}
    for p in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):  # it ends just now
            command = os.fsdecode(Path(f"/proc/{p}/cmdline").read_bytes()).split("\0")
            if command[4:5] == [str(ROUNDS)] and "python" in os.readlink(f"/proc/{p}/exe"):
                before[p] = command[3], switches(p)
    time.sleep(seconds)
    found: dict[str, list[str]] = {}
    for p, (directory, n) in before.items():
        if switches(p) > n >= 0 and (node := node_of(lab, p)):
            found.setdefault(directory, []).append(node)
    return found


@pytest.fixture(scope="session")
def expected(tmp_path_factory: pytest.TempPathFactory) -> Expected:
    """What an undisturbed one says, and its files."""
    return undisturbed(Surviving.script, tmp_path_factory.mktemp("undisturbed"))


def undisturbed(script: str, d: Path) -> Expected:
    """The same of another script."""
    Path(f"{d}.end").touch()
    r = subprocess.run([sys.executable, "-S", f"{GUESTS}/{script}", d, str(ROUNDS), "0"], input=LINES, capture_output=True, text=True)
    assert r.returncode == 0, r
    return r.stdout, _files(d)


def _files(root: Path) -> dict[str, bytes]:
    return {str(f.relative_to(root)): _contents(f) for f in sorted(root.rglob("*"))}


def _contents(f: Path) -> bytes:
    return str(f.readlink()).encode() if f.is_symlink() else f.read_bytes() if f.is_file() else b""


def restart_home(lab: LabUnderTest) -> None:
    """In order: as at any shutdown all processes get SIGTERM first, and some time."""
    lab.run(HOME, ["pkill", "-TERM", "-f", "mig.agent.main"])
    kept = lab.path(HOME, "/var/lib/mig/checkpoints")
    lab.wait_for(lambda: all((d / "in-order").exists() for d in kept.iterdir()), "agents have left all in order")
    lab.kill(HOME)
    lab.start(HOME)


def checkpoints(lab: LabUnderTest) -> list[str]:
    """What lies on home's disk."""
    directory = lab.path(HOME, "/var/lib/mig/checkpoints")
    return sorted(os.listdir(directory)) if directory.is_dir() else []


def safe_checkpoints(lab: LabUnderTest) -> list[str]:
    """Jobs with one to which home can go back after a power failure."""
    return [job for job in checkpoints(lab) if any(lab.path(HOME, f"/var/lib/mig/checkpoints/{job}/undo").glob("safe-*"))]
