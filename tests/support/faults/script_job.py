"""A bash script as a job with checkpoints, which a test leads from step to step."""

from __future__ import annotations

import signal
import subprocess

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.waiting import PATIENCE

STEP = "step() { : > $D/at-$1; until [ -e $D/go-$1 ]; do sleep 0.1; done; }\n"


class Script:
    """A bash script as a job with checkpoints.  At ``step NAME`` it waits for the test."""

    def __init__(self, lab: LabUnderTest, name: str, text: str, *options: str, setup: str = "true", caller: str = "{} >/dev/null") -> None:
        """``caller``: the command line around the job's."""
        self.lab, self.directory = lab, f"/var/tmp/{name}"
        lab.admit_as_real(True)
        lab.run(HOME, ["sh", "-c", 'mkdir "$0" && cat > "$0/job.sh"', self.directory], 1000, input=STEP + text, check=True)
        self.sh(setup)
        command = f"D={self.directory} exec mosrun -q -A 1h {' '.join(options)} bash job.sh"
        self.pid = lab.spawn(HOME, caller.format(f"{command} 2>/dev/null"), uid=1000, cwd=self.directory)

    def sh(self, command: str, uid: int = 1000) -> None:
        self.lab.run(HOME, f"cd {self.directory} && {command}", uid, check=True)

    def at(self, step: str) -> None:
        self.lab.wait_for(self.lab.path(HOME, f"{self.directory}/at-{step}").exists, f"it is at step {step}")

    def go(self, *steps: str) -> None:
        self.sh("touch " + " ".join(f"go-{step}" for step in steps))

    def save(self) -> int:
        """Take a checkpoint, the last for an hour; returns its number."""
        number = 0
        while number < 2:  # the second one would come by itself, after a minute
            self.lab.wait_for(lambda: self.lab.run(HOME, ["migrate", str(self.pid), "--checkpoint"]).returncode == 0, "it is saved")
            number = int(self.lab.events(HOME, kind="checkpoint", outcome="saved", pid=self.pid)[-1]["checkpoint"].partition("/")[2])
        return number

    def kill_host(self) -> None:
        """Its keeper, which is noticed at once."""
        (row,) = [g for g in self.lab.ask("n2", "guests", all=True)["guests"] if g["pid"] == self.pid]
        self.lab.signal("n2", row["helper"], signal.SIGKILL)

    def stopped(self, kind: str, outcome: str, node: str = HOME) -> str:
        (event,) = self.lab.wait_for(lambda: self.lab.events(node, kind=kind, outcome=outcome, pid=self.pid), "it stops")
        self.lab.wait_for(lambda: not self.lab.alive(node, self.pid), "its process ends")
        return str(event["reason"])

    def recover(self, *options: str) -> subprocess.CompletedProcess[str]:
        names = {c["checkpoint"].partition("/")[0] for c in self.lab.ask(HOME, "checkpoints")["checkpoints"] if c["pid"] == self.pid}
        return self.lab.run(HOME, ["mosctl", "recover", *options, *names], 1000, timeout=PATIENCE)

    def result(self) -> str:
        self.lab.wait_for(self.lab.path(HOME, f"{self.directory}/done").exists, "it comes to its end")
        self.lab.wait_for(lambda: not self.lab.ask(HOME, "checkpoints")["checkpoints"], "its checkpoints go")
        return self.lab.path(HOME, f"{self.directory}/result").read_text()
