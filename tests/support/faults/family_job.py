"""A job with a child and an orphan (``tests/guests/family.py``), as the chaos sees it."""

from __future__ import annotations

import contextlib
import re
import subprocess

from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import Expected, Surviving

ROLES = ("child", "orphan")


class Family(Surviving):
    """The job is over when the orphan has closed its standard error too."""

    script = "family.py"
    wrapper = ("bash", "-o", "pipefail", "-c", '{ "$@" 2>&1 >&3 3>&- | cat >&2 3>&-; } 3>&1', "bash")

    @property
    def directories(self) -> list[str]:
        return [self.directory, *(f"{self.directory}/{role}" for role in ROLES)]

    @property
    def pids(self) -> list[int]:
        found = super().pids
        for role in ROLES:
            with contextlib.suppress(FileNotFoundError, ValueError):  # it is not written yet, or is being rolled back
                found.append(int(self.lab.path(HOME, f"{self.directory}.{role}").read_text()))
        return found

    def outcome(self, r: subprocess.CompletedProcess[str], one: Expected) -> tuple[list[tuple[str, str]], dict[str, bytes]]:
        output, files = one
        of_orphan = "".join(re.findall(r"^\d+ \w{32}\n", r.stderr, re.MULTILINE))
        below = {f"{role}/{name}": contents for role in ROLES for name, contents in files.items()}
        marks = {name: b"" for role in ROLES for name in (role, f"{role}.end")}
        return [(r.stdout, 2 * output), (of_orphan, output)], files | below | marks
