"""Utilities that the setup steps share: the installation's paths, running commands, error reporting, and stamp files."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

_SHOWN_AFTER = 1.0
"""Seconds after which a running command's progress is shown on a terminal."""


class SetupError(Exception):
    """A step failed; ``hint`` says what to do."""

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint


@dataclass(frozen=True)
class Installation:
    """An installation: the interpreter that has the project, and the directory for its helpers and its CRIU."""

    python: Path
    libexec: Path


def say(text: str) -> None:
    """Print one line of progress on stderr."""
    print(f"setup: {text}\n", end="", file=sys.stderr, flush=True)  # one write, because steps run in parallel


def reported(step: Callable[[], None]) -> int:
    """Run ``step`` as a program's main function: print any :class:`SetupError` with its hint, and return the exit status."""
    try:
        step()
    except SetupError as e:
        say(f"error: {e}")
        if e.hint:
            say(f"  ({e.hint})")
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


def need_root(why: str) -> None:
    """Raise :class:`SetupError` unless this process is root. ``why`` completes the message "root is needed"."""
    if os.geteuid() != 0:
        raise SetupError(f"root is needed {why}", "run it as root, for instance with sudo")


def environment() -> dict[str, str]:
    """Return the environment for subprocesses: without the bootstrap's Python variables, and with apt's prompts disabled."""
    env = {k: v for k, v in os.environ.items() if k not in ("PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV")}
    return {**env, "DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C.UTF-8"}


def run(argv: Sequence[str | Path], *, cwd: Path | None = None, hint: str = "", timeout: float = 1800) -> str:
    """Run a command and return what it printed; raises :class:`SetupError` that quotes its last lines.

    On a terminal, its newest line and the seconds that it has taken are shown while it runs.
    """
    command = [str(a) for a in argv]
    with tempfile.TemporaryFile() as out:
        try:
            process = subprocess.Popen(command, cwd=cwd, env=environment(), stdin=subprocess.DEVNULL, stdout=out, stderr=subprocess.STDOUT)
        except (FileNotFoundError, PermissionError) as e:
            raise SetupError(f"{command[0]} is missing", hint) from e
        try:
            status = _wait(process, Path(command[0]).name, out.fileno(), timeout)
        except subprocess.TimeoutExpired as e:
            raise SetupError(f"timed out after {timeout:.0f} s: {' '.join(command)}", hint) from e
        finally:
            if process.poll() is None:
                process.kill()
                process.wait()
        out.seek(0)
        printed = out.read().decode(errors="replace")
    if status:
        last = "\n".join(f"    {line}" for line in printed.strip().splitlines()[-8:])
        raise SetupError(f"failed ({status}): {' '.join(command)}\n{last}", hint)
    return printed


def _wait(process: subprocess.Popen[bytes], name: str, out: int, timeout: float) -> int:
    """Wait for ``process``, showing its latest output line (at first ``name``) on a terminal. Return its status; raises
    ``TimeoutExpired``.
    """
    if not sys.stderr.isatty() or threading.current_thread() is not threading.main_thread():
        return process.wait(timeout)
    seconds = 0.0
    try:
        while True:
            try:
                return process.wait(_SHOWN_AFTER)
            except subprocess.TimeoutExpired:
                seconds += _SHOWN_AFTER
                if seconds >= timeout:
                    raise
            size = os.fstat(out).st_size
            lines = os.pread(out, 400, max(0, size - 400)).decode(errors="replace").split("\n")
            newest = next((line for line in reversed(lines) if line.strip()), name).rpartition("\r")[2].strip()
            width = max(20, os.get_terminal_size(sys.stderr.fileno()).columns or 80)
            print(f"\r\033[K{f'  {seconds:.0f} s  {newest}'[: width - 1]}", end="", file=sys.stderr, flush=True)
    finally:
        if seconds:
            print("\r\033[K", end="", file=sys.stderr, flush=True)


def stamped(stamp: Path, key: str) -> bool:
    """Return whether the file ``stamp`` records that its step was done for exactly this ``key``."""
    try:
        return stamp.read_text() == key
    except FileNotFoundError:
        return False


def put_stamp(stamp: Path, key: str) -> None:
    """Remember in the file ``stamp`` that a step is done for ``key``."""
    stamp.parent.mkdir(parents=True, exist_ok=True)
    stamp.write_text(key)
