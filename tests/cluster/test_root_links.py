"""A guest that looks for a process at home through a symbolic link to / is warned."""

from __future__ import annotations

from typing import Any

import pytest

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(("target", "paths"), [("/", "proc/$$"), ("../..", "etc proc/$$"), ("/", "etc proc/self proc/cpuinfo")])
def test_only_a_lookup_of_a_pid_is_reported(lab: Any, target: str, paths: str) -> None:
    job = f"mosrun -q -N n2 sh -c 'for path; do test -e link/$path; done' sh {paths}"
    said = lab.run("n1", f'cd "$(mktemp -dp /tmp)"; ln -s {target} link; sleep 60 & {job.replace("$$", "$!")}; kill $!; rm -r "$PWD"', 1000)
    assert said.stderr.count("has searched the processes on n2") == paths.count("$$")
