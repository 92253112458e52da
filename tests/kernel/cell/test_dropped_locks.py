"""A process retakes the record locks that its restore has dropped."""

from __future__ import annotations

import fcntl
import os
import subprocess
from pathlib import Path

from mig.cell.restore import dropped_locks
from mig.kernel import cgroup
from mig.kernel.filelocks import F_WRLCK, LAST


def test_a_failure_names_process_and_file(tmp_path: Path) -> None:
    group = cgroup.Cgroup(cgroup.root() / f"mig-test-retake-{os.getpid()}")
    with (tmp_path / "file").open("w") as f, subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=f) as process:
        fcntl.lockf(f, fcntl.LOCK_EX)
        group.create()
        try:
            group.add(process.pid)
            group.freeze()
            (lost,) = dropped_locks.retake({(process.pid, 1): [(F_WRLCK, 0, LAST)]})
        finally:
            group.kill()
            group.remove()
    assert lost.startswith(f"process {process.pid} lost its record locks on {f.name} in a move")
