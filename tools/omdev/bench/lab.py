"""Runs the benchmark's own lab and measures moves in it."""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from omtools.client import Client
from omtools.moslab import enter, power, ready
from omtools.moslab import lab as labs

from mig.errors import MigError
from mig.kernel import portable, procfs
from mig.kernel.cgroup import Cgroup
from omdev.bench.samples import HERE_TO_N2, HOME, ONWARD, REPEATED, Sample
from omdev.bench.target import START, Diary

_ROUTE = ((HERE_TO_N2, "n2"), (ONWARD, "n3"), (HOME, "home"))
_STANDS_STILL = "freeze"
_LOG_LINES, _USER = 8, 1000
_MOSLAB = str(Path(sys.prefix) / "bin" / "moslab")
ALL = 120.0
"""Timeout in seconds for all memory to arrive; a GiB takes 9 s at 1 Gbit/s."""


def moslab(name: str, *args: str) -> None:
    """Run moslab for the lab ``name``; raise :class:`MigError` with its output if it fails."""
    done = subprocess.run([_MOSLAB, "--lab", name, *args], capture_output=True, text=True)
    if done.returncode:
        raise MigError(f"moslab {' '.join(args)}: {done.stderr.strip()}")


def run(nodes: labs.Lab, node: labs.Node, *argv: str, uid: int = 0, given: bytes = b"") -> bytes:
    """Run a command in a node with ``given`` as its input, and return its output. Raises :class:`MigError` if it fails."""
    command = [_MOSLAB, "--lab", nodes.name, "run", node.name, "-u", str(uid), "--", *argv]
    done = subprocess.run(command, input=given, capture_output=True, cwd="/")
    if done.returncode:
        raise MigError(f"{argv[0]} failed on {node.name}", reasons=done.stderr.decode(errors="replace").splitlines()[-3:])
    return done.stdout


@contextlib.contextmanager
def up(*args: str) -> Iterator[labs.Lab]:
    """Run a lab of three nodes for the duration of the context, and remove it afterwards."""
    name = f"bench-{os.getpid()}-{secrets.token_hex(2)}"
    try:
        moslab(name, "up", "3", "--set", "auto=none", *args)
        yield labs.load(name)
    finally:
        power.down(labs.Lab(name))
        _remove_groups(name)


def _remove_groups(name: str) -> None:
    """Remove the cgroups that runc leaves behind: it creates a node's path in every v1 hierarchy but removes only the last directory."""
    for line in Path("/proc/mounts").read_text().splitlines():
        _, where, kind, *_ = line.split(" ")
        if kind == "cgroup" and (group := Cgroup(f"{where}/moslab-{name}")).exists():
            group.remove()


class Guest:
    """A target that was started in n1 and that we move; use it as a context manager."""

    def __init__(self, lab: labs.Lab, program: Path, mib: int, *more: int, with_: str = "", uid: int = 0) -> None:
        """Start the target. ``more`` is its number of children and MiB of shared memory; ``with_`` is the interpreter of ``program``, if
        any.
        """
        self.lab, self.mib = lab, mib
        node = lab.node("n1")
        tree = ready.tree(lab, node)
        path = f"/var/tmp/bench-{secrets.token_hex(4)}"
        self.pid = enter.spawn(lab, node, [*([with_] if with_ else []), str(program), str(mib), path, *map(str, more)], user=str(uid))
        here = procfs.host_pid(procfs.tree(int(lab.pid_file(node).read_text())), self.pid)
        self._pidfd = portable.pidfd_open(here)  # its deputy is the same process
        self._diary = Diary(tree / path[1:], lambda: portable.pidfd_send_signal(self._pidfd, signal.SIGUSR1))
        self._client = Client(tree / ready.CONTROL)

    def __enter__(self) -> Guest:
        self._diary.wait_ready()
        return self

    def __exit__(self, *_: object) -> None:
        """Kill the target and wait for all its helpers to exit, so that they do not disturb the next run."""
        try:
            with contextlib.suppress(ProcessLookupError):
                portable.pidfd_send_signal(self._pidfd, signal.SIGKILL)
            deadline = time.monotonic() + START
            while any(g["pid"] == self.pid for g in self._client.call("guests", all=True)["guests"]) and time.monotonic() < deadline:
                time.sleep(0.02)
        finally:
            os.close(self._pidfd)
            self._client.close()

    def move(self, what: str, to: str, number: int) -> Sample:
        """Move the target to ``to`` and return the sample for round ``number``; raise :class:`MigError` on failure."""
        self._diary.longest()
        began = time.monotonic()
        at: list[tuple[str, float]] = []
        for item in self._client.stream("migrate", pid=self.pid, to=to):
            assert item is not None  # no tick was asked for
            now = (time.monotonic() - began) * 1e3
            if item.get("more"):
                at.append((str(item.get("step")), now))
            else:
                told, steps = float(item["result"]["pause_ms"]), item["result"]["steps"]
                prepare = next(t for step, t in at if step == _STANDS_STILL)
                return Sample(what, self.mib, number, self._diary.longest(), now, told, prepare, steps)
        raise MigError(f"the move to {to} has no answer")

    def wait_for_all(self, since: float) -> float:
        """Wait until all memory of the move ordered at ``since`` has arrived; return the wall time of that event. Raises
        :class:`MigError`.
        """
        deadline = time.monotonic() + ALL
        while time.monotonic() < deadline:
            for e in self._client.call("events", since=since)["events"]:
                if e["kind"] == "memory" and e["pid"] == self.pid:
                    return float(e["t"])
            time.sleep(0.02)
        raise MigError(f"the memory of process {self.pid} has not arrived in {ALL:g} s")

    def resident(self) -> int:
        """Return the target's resident memory in bytes; it must be at home."""
        here = procfs.host_pid(procfs.tree(int(self.lab.pid_file(self.lab.node("n1")).read_text())), self.pid)
        return procfs.status(here).rss

    def work(self) -> int:
        """Return the number of work steps that the target has done so far."""
        self._diary.longest()
        return self._diary.steps()


def journey(lab: labs.Lab, program: Path, mib: int, number: int, *more: int) -> list[Sample]:
    """Move a new target from home to n2, to n3 and back home; ``more`` is as for :class:`Guest`."""
    with Guest(lab, program, mib, *more) as guest:
        try:
            return [guest.move(what, to, number) for what, to in _ROUTE]
        except MigError as e:
            e.reasons = [*e.reasons, *_last_words(lab)]
            raise


def repeated_move(lab: labs.Lab, program: Path, mib: int, number: int) -> Sample:
    """Move an ordinary user's target to n2, where a job of that user has just ended. Root's guests get no helpers on standby."""
    with Guest(lab, program, mib, uid=_USER) as guest:
        run(lab, lab.node("n1"), "sh", "-ec", "mosrun -N n2 true; sleep 0.5", uid=_USER)
        return guest.move(REPEATED, "n2", number)


def _last_words(lab: labs.Lab) -> list[str]:
    """Return the tail of the newest agent or keeper log of each node."""
    words = []
    for node in lab.nodes:
        logs = sorted((ready.tree(lab, node) / "run/mig/log").glob("*.log"), key=lambda p: p.stat().st_mtime)
        words += [f"{node.name}: {line}" for p in logs[-1:] for line in p.read_text(errors="replace").splitlines()[-_LOG_LINES:]]
    return words
