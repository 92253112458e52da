"""Users' commands work whatever Python the user's environment is set up for."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from omtools.setup import isolation

from mig import paths

BIN = paths.prefix() / "bin"


@pytest.fixture
def foreign(tmp_path: Path) -> dict[str, str]:
    (tmp_path / "msgpack.py").write_text("raise ImportError('built for another Python')")
    return {"PATH": os.environ["PATH"], "MIG_RUN": str(tmp_path), "PYTHONHOME": str(tmp_path), "PYTHONPATH": str(tmp_path)}


@pytest.mark.parametrize("command", isolation.COMMANDS)
def test_a_command_runs(command: str, foreign: dict[str, str]) -> None:
    done = subprocess.run([BIN / command, "--help"], env=foreign, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "") and command in done.stdout


def test_a_job_still_gets_the_variables(foreign: dict[str, str]) -> None:
    done = subprocess.run([BIN / "mosrun", "-qh", "env"], env=foreign, capture_output=True, text=True, check=True)
    assert dict(line.split("=", 1) for line in done.stdout.splitlines()) == foreign


@pytest.mark.parametrize(
    ("script", "wanted"),
    [
        ("#!/opt/mig/bin/python3.11\nimport sys\n", "#!/opt/mig/bin/python3.11 -E\nimport sys\n"),
        ("#!/bin/sh\n'''exec' \"/a b/python\" \"$0\" \"$@\"\n' '''\n", "#!/bin/sh\n'''exec' \"/a b/python\" -E \"$0\" \"$@\"\n' '''\n"),
        ("#!/usr/bin/python3 -I\n", "#!/usr/bin/python3 -I\n"),
        ("#!/usr/bin/env python3\n", "#!/usr/bin/env python3\n"),
    ],
)
def test_the_interpreter_gets_the_option_once(script: str, wanted: str) -> None:
    once = isolation.with_options(script.encode(), b"-E")
    assert once == isolation.with_options(once, b"-E") == wanted.encode()
