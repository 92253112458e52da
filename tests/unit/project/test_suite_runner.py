"""``tests/all.sh`` reruns the failed tests as a diagnosis, and still fails."""

from __future__ import annotations

import subprocess
from pathlib import Path

FAILED = r"tests/test_it.py::test_it[a\nb \\ \c]"
PYTHON = f"""#!/bin/sh
[ -n "$MIG_TEST_HEAP" ] || exec printf 'argument: %s\\n' "$@"
printf '%s\\n' '{FAILED}' | tee -a "$MIG_TEST_HEAP/errors" >>"$MIG_TEST_HEAP/failed"
exit 1
"""


def test_an_id_with_backslashes_is_rerun_unchanged(tmp_path: Path) -> None:
    (python := tmp_path / "python").write_text(PYTHON)
    python.chmod(0o755)
    run = subprocess.run([Path(__file__).parents[2] / "all.sh", python], capture_output=True, text=True, check=False)
    assert run.returncode == 1 and f"argument: {FAILED}\n" in run.stdout
