"""A helper that has entered a cell imports nothing more from files."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path


def test_a_late_import_fails_instead_of_running_the_file(tmp_path: Path) -> None:
    (tmp_path / "late.py").write_text("print('ran')")
    script = "from mig import installation; from mig.criu import imports; imports.forbid_more(); installation.setup(); import late"
    done = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True)
    assert (done.stdout, done.stderr.splitlines()[-1]) == ("", "ModuleNotFoundError: No module named 'late'")
