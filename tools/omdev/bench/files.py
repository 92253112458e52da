"""What home's files cost a guest: the same work at home, on another node, and there while a program at home has the files open for writing.

``python -m omdev.bench.files MIB RUNS`` runs inside a node and prints, as JSON, seconds by kind of work and place.  It starts itself once
more as the guest, which does the work that it reads about on its standard input.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from omtools.moslab import lab as labs

from mig.errors import MigError
from mig.kernel.fullio import write_all

PLACES = ALONE, GUEST, SHARED = "at home", "on n2", "on n2, shared"
SMALL = 200
"""The number of small files, of 4 KiB each."""
Times = dict[str, dict[str, list[float]]]
"""Seconds by place and kind of work."""
WORK = {
    "cold": "read a file",
    "warm": "read it again",
    "small": f"read {SMALL} small files",
    "small again": "read them again",
    "stat": "look at them (stat)",
    "write": "write a file",
}
_BLOCK = 1 << 17


def _read(*paths: Path) -> None:
    for path in paths:
        with path.open("rb", buffering=0) as f:
            while f.read(_BLOCK):
                pass


def _write(path: Path, mib: int) -> None:
    with path.open("wb", buffering=0) as f:
        for _ in range(mib << 3):
            write_all(f.fileno(), b"x" * _BLOCK)


def _work(directory: Path, mib: int) -> dict[str, float]:
    """Run each kind of file work in ``directory`` and return its time in seconds."""
    small = [directory / str(i) for i in range(SMALL)]
    steps: list[tuple[str, Callable[[], object]]] = [
        ("cold", lambda: _read(directory / "large")),
        ("warm", lambda: _read(directory / "large")),
        ("small", lambda: _read(*small)),
        ("small again", lambda: _read(*small)),
        ("stat", lambda: [f.stat() for f in small]),
        ("write", lambda: _write(directory / "written", mib)),
    ]
    out = {}
    for name, do in steps:
        began = time.perf_counter()
        do()
        out[name] = time.perf_counter() - began
    return out


def _guest() -> None:
    for line in sys.stdin:
        directory, mib = json.loads(line)
        print(json.dumps(_work(Path(directory), mib)), flush=True)


def _fill(directory: Path, mib: int) -> list[Path]:
    _write(directory / "large", mib)
    _write(directory / "written", mib)
    for i in range(SMALL):
        (directory / str(i)).write_bytes(b"x" * 4096)
    return list(directory.iterdir())


def _measure(mib: int, runs: int) -> Times:
    found: Times = {place: {} for place in PLACES}
    with (
        tempfile.TemporaryDirectory() as top,
        subprocess.Popen([sys.executable, "-m", __spec__.name], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as guest,
    ):
        assert guest.stdin is not None and guest.stdout is not None
        for place in PLACES:
            if place == GUEST:
                subprocess.run(["migrate", str(guest.pid), "n2"], check=True, stdout=subprocess.DEVNULL)
            for _ in range(runs):
                directory = Path(tempfile.mkdtemp(dir=top))
                files = _fill(directory, mib)
                writers = [f.open("r+b") for f in files if place == SHARED]
                guest.stdin.write(json.dumps([str(directory), mib]) + "\n")
                guest.stdin.flush()
                for name, seconds in json.loads(guest.stdout.readline()).items():
                    found[place].setdefault(name, []).append(seconds)
                for f in writers:
                    f.close()
        guest.stdin.close()
    return found


def times(lab: labs.Lab, mib: int, runs: int) -> Times:
    """Time the work on a file of ``mib`` MiB and on small files, ``runs`` times in ``lab``; raises :class:`MigError`."""
    program = str(Path(sys.prefix) / "bin" / "moslab")
    argv = [program, "--lab", lab.name, "run", "n1", "--", sys.executable, "-m", __name__, str(mib), str(runs)]
    done = subprocess.run(argv, capture_output=True, text=True)
    if done.returncode:
        raise MigError("home's files could not be measured", reasons=done.stderr.splitlines()[-3:])
    found: Times = json.loads(done.stdout)
    return found


if __name__ == "__main__":
    if len(sys.argv) == 1:
        _guest()
    else:
        print(json.dumps(_measure(int(sys.argv[1]), int(sys.argv[2]))))
