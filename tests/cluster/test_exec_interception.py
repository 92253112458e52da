"""A tool that preloads a library to record each exec sees the command that mosrun starts."""

from __future__ import annotations

import json

import pytest

from tests.cluster.conftest import LabUnderTest

pytestmark = pytest.mark.thorough


def test_bear_records_a_compiler_on_another_node(lab: LabUnderTest) -> None:
    script = "echo 'int i;' > a.c; bear -- mosrun -N n2 gcc -c a.c && test -s a.o && cat compile_commands.json; rm -r $PWD"
    done = lab.run("n1", f"cd $(mktemp -d -p /var/tmp); {script}", 1000, check=True)
    assert [entry["arguments"][1:] for entry in json.loads(done.stdout)] == [["-c", "a.c"]]
    assert not done.stderr
    assert lab.events("n1", kind="move")[-1]["outcome"] == "arrived"
