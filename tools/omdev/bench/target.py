"""Builds the process that the benchmark moves, and reads the measurements that it reports."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from mig import installation
from mig.errors import MigError

_POLL = 0.01
START = 60.0
"""Timeout in seconds for a target to fill its memory, and for any step of a peer; generous even on a busy machine."""


def build(directory: Path, name: str = "target") -> Path:
    """Compile ``name``.c statically, so that it runs in an empty root directory; raise :class:`MigError` with the compiler's output."""
    program, source = directory / name, Path(__file__).with_name(f"{name}.c")
    try:
        done = subprocess.run(["gcc", "-O2", "-static", "-o", program, source], capture_output=True, text=True)
    except FileNotFoundError:
        hint = "run `make env`" if installation.kind() == "clone" else "install gcc and libc6-dev"
        raise MigError("there is no C compiler", hint=hint) from None
    if done.returncode:
        raise MigError(f"the benchmark's {source.name} does not compile", reasons=done.stderr.splitlines())
    return program


def answers(text: str) -> list[float]:
    """Parse the clock gaps, in ms, from a target's output, ignoring an incomplete last line."""
    return [float(line.split()[1]) for line in text[: text.rfind("\n") + 1].splitlines() if line.startswith("longest ")]


def steps(text: str) -> int:
    """Parse the number of work steps in a target's last report."""
    done = [int(line.split()[1]) for line in text[: text.rfind("\n") + 1].splitlines() if line.startswith("steps ")]
    return done[-1] if done else 0


class Diary:
    """Reads one target's reports. ``signal`` sends it SIGUSR1, which makes it report its longest clock gap."""

    def __init__(self, path: Path, signal: Callable[[], None]) -> None:
        self.path, self.signal = path, signal
        self._asked = 0

    def wait_ready(self) -> None:
        """Wait until the target has filled its memory and is working; raises :class:`MigError`."""
        self._wait(lambda: "ready\n" in self._text())

    def longest(self) -> float:
        """Return the target's longest clock gap since the last call, in ms; raise :class:`MigError` if it does not answer."""
        self._asked += 1
        try:
            self.signal()
        except ProcessLookupError as e:
            raise MigError("the benchmark's target has ended") from e
        self._wait(lambda: len(answers(self._text())) >= self._asked)
        return answers(self._text())[-1]

    def steps(self) -> int:
        """Return the number of work steps up to the last call of :meth:`longest`."""
        return steps(self._text())

    def _wait(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START
        while not condition():
            if time.monotonic() > deadline:
                raise MigError(f"the benchmark's target has not written to {self.path} for {START:g} s")
            time.sleep(_POLL)

    def _text(self) -> str:
        try:
            return self.path.read_text()
        except FileNotFoundError:
            return ""
