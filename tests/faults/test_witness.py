"""A process compares what it sees before and after each transition.  Only what docs/limits.md lists, with a reason, may differ."""

from __future__ import annotations

import fnmatch
import json
import re
import signal
import time
from pathlib import Path

import pytest

from tests.faults.conftest import HOME, nothing_left
from tests.support.faults.checkpointed_job import checkpoints, restart_home
from tests.support.lab.helpers import GUESTS, migrate
from tests.support.waiting import PATIENCE

LIMITS = Path(__file__).parents[2] / "docs" / "limits.md"
TRANSITIONS = ("move", "restart", "reboot", "takeover")
"""From the least to the most disruptive: what may differ after one may differ after the later ones."""
GUARD = "n3"
SLACK_S = 5.0


def documented(transition):
    """Patterns of the facts that may differ, from the table in the manual."""
    section = LIMITS.read_text().partition("\n## What a process can notice\n")[2].partition("\n## ")[0]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in section.splitlines() if line.startswith("| `")]
    assert rows and all(reason for _, _, reason in rows)
    allowed = [facts for facts, first, _ in rows if TRANSITIONS.index(first) <= TRANSITIONS.index(transition)]
    return re.findall(r"`([^`]+)`", " ".join(allowed))


def differs(name, old, new, elapsed):
    if name.startswith(("clock.", "cpu_time.")):
        return not old <= new <= old + elapsed + SLACK_S
    if name == "boot_time":  # the difference of two clocks, in whole seconds
        return abs(new - old) > 1
    return old != new


class Witness:
    """``witness.py`` as an ordinary user's job on n1."""

    def __init__(self, lab, name, *mosrun):
        self.lab, self.directory = lab, f"/var/tmp/witness-{name}"
        self.node, self.reports = HOME, f"{self.directory}/reports"
        self._read = set()
        lab.run(HOME, ["mkdir", self.directory], 1000, check=True)
        command = [*mosrun, "/usr/bin/python3", "-S", str(GUESTS / "witness.py"), self.directory]
        self.pid = lab.spawn(HOME, ["sh", "-c", 'exec "$@" >log 2>&1', "sh", *command], 1000, cwd=self.directory)
        lab.wait_for(lab.path(HOME, self.reports).exists, "it is ready")
        self._asked = time.monotonic()
        self.facts = self._ask()

    def _ask(self):
        self.lab.signal(self.node, self.pid, signal.SIGUSR1)
        (new,) = self.lab.wait_for(lambda: {f.name for f in self.lab.path(self.node, self.reports).glob("*.json")} - self._read, "a report")
        self._read.add(new)
        return json.loads(self.lab.path(self.node, f"{self.reports}/{new}").read_text())

    def check(self, transition):
        """Nothing undocumented has changed since the last report."""
        since, self._asked = self._asked, time.monotonic()
        old, new = self.facts, self._ask()
        self.facts, elapsed, allowed = new, time.monotonic() - since, documented(transition)
        assert old.keys() == new.keys()
        changed = [k for k in old if differs(k, old[k], new[k], elapsed) and not any(fnmatch.fnmatch(k, p) for p in allowed)]
        assert not changed, "".join(f"\n{k}: {old[k]!r:.200} -> {new[k]!r:.200}" for k in changed)

    def save(self):
        self.lab.wait_for(lambda: self.lab.run(HOME, ["migrate", str(self.pid), "--checkpoint"]).returncode == 0, "it is saved")

    def resumed_by(self, node, since):
        """Wait until it runs again with ``node`` as its home."""
        self.lab.wait_for(lambda: any(e["t"] > since for e in self.lab.events(node, kind="recover", outcome="stored")), "it is restarted")
        row = self.lab.wait_for(lambda: next((g for g in self.lab.guests(node) if g["home"] == node and g["state"] == "running"), None))
        self.node, self.pid = node, row["pid"]

    def end(self):
        self.lab.signal(self.node, self.pid, signal.SIGKILL)
        self.lab.wait_for(lambda: not self.lab.alive(self.node, self.pid), "it ends")


def test_out_on_and_home(lab):
    witness = Witness(lab, "moves")
    for to in ("n2", "n3", "home"):
        migrate(lab, witness.pid, to)
        witness.check("move")
    witness.end()
    nothing_left(lab)


@pytest.mark.thorough
def test_a_restart_after_the_death_of_its_host(lab):
    witness = Witness(lab, "restart", "mosrun", "-q", "-A", "1h", "-N", "n2")
    witness.save()
    since = time.time()
    lab.kill("n2")
    witness.resumed_by(HOME, since)
    witness.check("restart")
    witness.end()


@pytest.mark.thorough
def test_a_reboot_of_its_home(lab):
    witness = Witness(lab, "reboot", "mosrun", "-q", "-A", "1h")
    witness.save()
    since = time.time()
    restart_home(lab)
    witness.resumed_by(HOME, since)
    witness.check("reboot")
    witness.end()
    lab.wait_for(lambda: not checkpoints(lab), "its checkpoints go")


@pytest.mark.thorough
def test_a_takeover_by_its_guard(lab):
    witness = Witness(lab, "takeover", "mosrun", "-q", "-A", "1h", "--guard", GUARD, "-N", "n2")
    saved = lab.wait_for(lambda: lab.ask(HOME, "save", wait=PATIENCE, pid=witness.pid))["result"]["checkpoint"]
    job, number = saved.split("/")

    def guard_has_it():
        held = [c["checkpoint"].split("/") for c in lab.ask(GUARD, "checkpoints")["checkpoints"]]
        return any(name == job and int(n) >= int(number) for name, n in held)

    lab.wait_for(guard_has_it, "its guard has the checkpoint")
    since = time.time()
    lab.kill(HOME)
    witness.resumed_by(GUARD, since)
    witness.reports = f"/var/lib/mig/guards/{job}/files/tree{witness.reports}"
    witness.check("takeover")
    witness.end()
    lab.start(HOME)
    lab.wait_for(lambda: not checkpoints(lab) and not lab.ask(GUARD, "checkpoints")["checkpoints"], "its checkpoints go")
