"""Measures the cost of checkpoints, and the time to recover a job whose host has died.

``python -m omdev.bench.saving MIB RUNS`` runs inside a node and prints, as JSON, the seconds that two guests need to write files: one
with a checkpoint, and therefore an undo log, and one without.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from omtools.client import Client
from omtools.moslab import lab as labs
from omtools.moslab import power, ready

from mig.errors import MigError
from mig.kernel.fullio import write_all
from mig.memory.modes import WORTH_HIDING
from omdev.bench.lab import Guest

Seen = dict[str, list[float]]
"""Maps each measured quantity to its figure in each run."""
MOVE, SAVE = "pause of a move, ms", "pause of a checkpoint, ms"
MINUTE, LOST = "a minute, s", "work lost by a checkpoint, s"
FIRST, NEXT = "sent by the first checkpoint, MiB", "by the next one, MiB"
NOTICED, AGAIN = "its host's death was noticed after, s", "then it ran again after, s"
WHOLE = "and had all of its memory after, s"
PLAIN, NOTED = "files written without a checkpoint, s", "with one, s"
COMPARED = {SAVE: MOVE, NEXT: FIRST, LOST: MINUTE, AGAIN: NOTICED, WHOLE: AGAIN, NOTED: PLAIN}
"""Maps each quantity to the baseline that it is compared with."""
_WATCHED = 4.0
"""Seconds for which work is counted."""
_FILE = 64
"""The maximum size of the written file, in MiB."""
_MORE = 3
"""The factor by which file writes get more rounds, because they are quick and noisy."""
_BLOCK = 1 << 17


def times(lab: labs.Lab, program: Path, mib: int, runs: int) -> Seen:
    """Checkpoint and recover a process of ``mib`` MiB, killing its host in each of ``runs`` runs; raises :class:`MigError`."""
    found: Seen = {}
    for number in range(runs):
        for name, value in _run(lab, program, mib, number).items():
            found.setdefault(name, []).append(value)
    argv = [str(Path(sys.prefix) / "bin" / "moslab"), "--lab", lab.name, "run", "n1", "--", sys.executable, "-m", __name__]
    done = subprocess.run([*argv, str(min(mib, _FILE)), str(runs * _MORE)], capture_output=True, text=True)
    if done.returncode:
        raise MigError("what noting changes costs could not be measured", reasons=done.stderr.splitlines()[-3:])
    written: Seen = json.loads(done.stdout)
    return found | written


def _run(lab: labs.Lab, program: Path, mib: int, number: int) -> dict[str, float]:
    with Guest(lab, program, mib) as guest, Client(ready.tree(lab, lab.node("n1")) / ready.CONTROL) as client:
        found = {MINUTE: 60.0, MOVE: guest.move("", "n2", number).said}
        if mib << 20 >= WORTH_HIDING:  # else all of it was in the images
            guest.wait_for_all(time.time() - 60)
        saved = []

        def save() -> None:
            saved.append(client.call("save", wait=120, pid=guest.pid)["result"])

        save()
        undisturbed = _work(guest, lambda: None)
        disturbed = _work(guest, save)
        found |= {FIRST: saved[0]["sent"] / (1 << 20), NEXT: saved[1]["sent"] / (1 << 20)}
        found |= {SAVE: saved[1]["pause_ms"], LOST: max(0.0, (1 - disturbed / undisturbed) * _WATCHED)}
        died = time.time()
        power.kill(lab, lab.node("n2"))
        dead = _event(client, died, kind="node", outcome="dead")
        found |= {NOTICED: dead - died, AGAIN: _event(client, died, kind="move", outcome="arrived") - dead}
        found[WHOLE] = guest.wait_for_all(died) - dead if mib << 20 >= WORTH_HIDING else found[AGAIN]
    power_on = [str(Path(sys.prefix) / "bin" / "moslab"), "--lab", lab.name, "start", "n2"]
    subprocess.run(power_on, check=True, capture_output=True)
    return found


def _work(guest: Guest, do: Callable[[], object]) -> float:
    """Return the guest's work steps per second while ``do`` runs."""
    before, began = guest.work(), time.monotonic()
    do()
    time.sleep(max(0.0, _WATCHED - (time.monotonic() - began)))
    return (guest.work() - before) / (time.monotonic() - began)


def _event(client: Client, since: float, **wanted: str) -> float:
    """Wait for an event with the ``wanted`` fields and return its time; raise :class:`MigError` if none comes."""
    for _ in range(600):
        for e in client.call("events", since=since)["events"]:
            if all(e.get(k) == v for k, v in wanted.items()):
                return float(e["t"])
        time.sleep(0.1)
    raise MigError(f"there is no event {wanted} within a minute")


# -- in a node ----------------------------------------------------------------------------------------------------------------------


def _write(mib: int) -> float:
    """Create new files and rewrite one large file repeatedly; return the seconds taken."""
    began = time.perf_counter()
    with open("large", "r+b", buffering=0) as f:
        for _ in range(2):
            f.seek(0)
            for _ in range(mib << 3):
                write_all(f.fileno(), b"x" * _BLOCK)
    for i in range(200):
        Path(f"small-{i}").write_bytes(b"x" * 4096)
    return time.perf_counter() - began


def _guest(mib: int) -> None:
    for _ in sys.stdin:
        print(_write(mib), flush=True)


def _measure(mib: int, runs: int) -> Seen:
    found: Seen = {}
    with tempfile.TemporaryDirectory() as plain, tempfile.TemporaryDirectory() as noted:
        guests = {}
        for name, directory in ((PLAIN, plain), (NOTED, noted)):
            Path(directory, "large").write_bytes(bytes(mib << 20))
            argv = [sys.executable, "-m", __spec__.name, "guest", str(mib)]
            guests[name] = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=directory)
            subprocess.run(["migrate", str(guests[name].pid), "n2"], check=True, stdout=subprocess.DEVNULL)
        for number in range(runs):
            subprocess.run(["migrate", str(guests[NOTED].pid), "--checkpoint"], check=True, stdout=subprocess.DEVNULL)
            for name in list(guests)[:: 1 if number % 2 else -1]:
                g = guests[name]
                assert g.stdin is not None and g.stdout is not None
                g.stdin.write("\n")
                g.stdin.flush()
                found.setdefault(name, []).append(float(g.stdout.readline()))
        for g in guests.values():
            g.communicate()
    return found


if __name__ == "__main__":
    if sys.argv[1] == "guest":
        _guest(int(sys.argv[2]))
    else:
        print(json.dumps(_measure(int(sys.argv[1]), int(sys.argv[2]))))
