"""A deputy that nobody serves is known by its program."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from mig.deputy import orphan
from mig.kernel import pidfd


def test_a_deputy_from_before_an_upgrade_is_one_still(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("MIG_LIBEXEC", str(tmp_path))
    program, new = tmp_path / "deputy", tmp_path / "deputy.new"
    for f in (program, new):
        shutil.copy("/bin/sleep", f)
    with subprocess.Popen([program, "600"]) as deputy, subprocess.Popen(["/bin/sleep", "600"]) as other:
        try:
            assert orphan.is_deputy(deputy.pid)
            os.replace(new, program)
            assert orphan.is_deputy(deputy.pid)
            start = pidfd.identity(other.pid).start
            assert not orphan.end(other.pid, start), "another program is left alone"
            assert orphan.end(deputy.pid, pidfd.identity(deputy.pid).start)
            assert deputy.wait() == -9
        finally:
            deputy.kill()
            other.kill()
