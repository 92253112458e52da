"""Measures what the undo log costs a guest, including writing each record to disk before the change.

``python -m omdev.bench.noted [ROUNDS [LOG]]``, as root, alternates the same work through home's file server with and without a
checkpoint mark. It works in ``$TMPDIR``, which should be on a disk, and keeps the undo log there or below LOG. It uses no lab, because a
lab's files are in memory.
"""

from __future__ import annotations

import os
import random
import shutil
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from mig import wire
from mig.homefs.client.mount import FuseMount, connect
from mig.homefs.guest import Guest
from mig.kernel import libc
from mig.kernel.fullio import write_all

MIB, FILES, ROWS, UPDATES, LINES = 64, 200, 20_000, 60, 300_000
_BLOCK = b"x" * (1 << 17)


def _write(mode: str) -> None:
    with open("large" if mode == "r+b" else "new", mode, buffering=0) as raw:
        for _ in range(MIB << 3):
            write_all(raw.fileno(), _BLOCK)


def _small(directory: str, mode: str) -> None:
    os.makedirs(directory, exist_ok=True)
    for n in range(FILES):
        with open(f"{directory}/{n}", mode) as f:
            f.write(_BLOCK[:4096])


def _update() -> None:
    db, chance = sqlite3.connect("db"), random.Random(1)
    for _ in range(UPDATES):
        db.execute("update t set b = ? where a = ?", (chance.random(), chance.randrange(ROWS)))
        db.commit()
    db.close()


def _programs() -> None:
    """Run a typical job, which computes and writes its result."""
    for command in (["sort", "-S", "4M", "-T", ".", "-o", "lines", "lines"], ["gzip", "-kf", "lines"]):
        subprocess.run(command, check=True, env={"LC_ALL": "C", "PATH": os.environ["PATH"]})


WORK: dict[str, Callable[[], None]] = {
    f"write a new file of {MIB} MiB": lambda: _write("wb"),
    f"write over an old one of {MIB} MiB": lambda: _write("r+b"),
    f"make {FILES} small files": lambda: _small("fresh", "wb"),
    f"write {FILES} old small files anew": lambda: _small("old", "wb"),
    f"append to {FILES} old small files": lambda: _small("longer", "ab"),
    f"remove {FILES} old small files": lambda: shutil.rmtree("going"),
    f"{UPDATES} transactions of SQLite": _update,
    f"sort {LINES} lines in place with temporary files, and pack them": _programs,
}


def _prepare(directory: Path) -> None:
    directory.mkdir()
    os.chdir(directory)
    for name in ("old", "longer", "going"):
        _small(name, "wb")
    Path("large").write_bytes(bytes(MIB << 20))
    chance = random.Random(1)
    Path("lines").write_text("".join(f"{chance.random()} {n}\n" for n in range(LINES)))
    db = sqlite3.connect("db")
    db.execute("create table t(a integer primary key, b, c)")
    db.executemany("insert into t values(?, 0, ?)", ((n, "x" * 100) for n in range(ROWS)))
    db.commit()
    db.close()
    os.chdir("/")
    os.sync()


class Home:
    """A running file server, with or without an undo log."""

    def __init__(self) -> None:
        self._control, its = socket.socketpair()
        token, (r, w) = os.urandom(32), os.pipe()
        write_all(w, token)
        os.close(w)
        argv = [sys.executable, "-m", "mig.agent.fileserver", "--bare", "--listen", "127.0.0.1"]
        self._process = subprocess.Popen([*argv, "--token-fd", str(r), "--control-fd", str(its.fileno())], pass_fds=[r, its.fileno()])
        os.close(r)
        its.close()
        port = wire.recv(self._control)["port"]
        self.ask("guest", guest=Guest(privileged=True).to_map())
        self.mounted = tempfile.mkdtemp(prefix="mig-noted-")
        self._mount = FuseMount(self.mounted, *connect("127.0.0.1", port, token))

    def ask(self, op: str, **args: object) -> None:
        wire.send(self._control, op=op, **args)
        wire.recv(self._control)

    def close(self) -> None:
        self._mount.close()
        self.ask("quit")
        self._process.wait()
        os.rmdir(self.mounted)


def measure(directory: str, logs: str, *, noted: bool) -> dict[str, float]:
    """Return the seconds that each kind of work takes, with an undo log if ``noted``."""
    here = Path(directory, "noted" if noted else "plain")
    _prepare(here)
    log = tempfile.mkdtemp(dir=logs)
    home, found = Home(), dict[str, float]()
    try:
        if noted:
            home.ask("mark", number=1, directory=log)
        os.chdir(f"{home.mounted}{here}")
        for name, do in WORK.items():
            began = time.perf_counter()
            do()
            found[name] = time.perf_counter() - began
        os.chdir("/")
        home.ask("forget marks", before=-1)
    finally:
        os.chdir("/")
        home.close()
        shutil.rmtree(here)
        shutil.rmtree(log)
    return found


def main() -> None:
    rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 5
    libc.unshare(libc.CLONE_NEWNS)
    libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
    seen: dict[str, list[tuple[float, float]]] = {name: [] for name in WORK}
    with tempfile.TemporaryDirectory(prefix="mig-noted-") as directory:
        for n in range(rounds):
            both = {
                noted: measure(directory, sys.argv[2] if len(sys.argv) > 2 else directory, noted=noted)
                for noted in (bool(n % 2), not n % 2)
            }
            for name, pairs in seen.items():
                pairs.append((both[False][name], both[True][name]))
    for name, pairs in seen.items():
        plain, noted = (min(times) for times in zip(*pairs, strict=True))  # what else the disk does makes the others longer
        print(f"{name:66} {plain * 1e3:6.0f} ms, noted {noted / plain:.2f} times that")


if __name__ == "__main__":
    main()
