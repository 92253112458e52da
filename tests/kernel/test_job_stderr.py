"""A late warning goes to the standard error of the job's parent, but not into a data file that has taken its number."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from mig import job_stderr
from mig.kernel import procfs

_PARENT = "import os; os.set_inheritable(2, {}); print(flush=True); os.read(0, 1)"


@pytest.mark.parametrize("is_inheritable", [True, False])
def test_only_a_file_that_children_inherit_gets_a_warning(tmp_path: Path, is_inheritable: bool) -> None:
    argv, file = ["/usr/bin/python3", "-S", "-c", _PARENT.format(is_inheritable)], tmp_path / "file"
    with file.open("w") as f, subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=f, user=1000, cwd="/") as parent:
        assert parent.stdout is not None and parent.stdout.readline()
        left = job_stderr.warn_parent(parent.pid, 1000, procfs.stat(parent.pid).start, "job", ["late"], into_files=True)
    assert (file.read_text(), left) == (("mosrun: job: late\n", []) if is_inheritable else ("", ["late"]))


def test_a_name_cannot_forge_a_line_or_control_the_terminal() -> None:
    assert job_stderr.format_line("a\nb (7)", "/tmp/\x1b[2J\udcff is gone") == b"mosrun: a\\nb (7): /tmp/\\x1b[2J\\xff is gone\n"
