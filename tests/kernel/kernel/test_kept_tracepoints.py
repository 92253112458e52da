"""Kept tracepoint events serve the next counter or recorder of their cgroup, without their earlier hits."""

import contextlib
import subprocess

import pytest

from mig.kernel import tracepoints
from mig.kernel.ready import readable
from tests.support.traced_cgroup import group

__all__ = ["group"]  # fixtures

KILL = "syscalls/sys_enter_kill", "sig == 0"


@pytest.mark.parametrize("change", ["", "cgroup", "cpus"])
def test_each_user_sees_only_its_own_hits(group, monkeypatch, change):
    try:
        for pid in (4_190_000, 4_190_001):
            kept = tracepoints.descriptors()
            with tracepoints.reusing():
                counter = tracepoints.Counter(*KILL, cgroup=str(group))
                recorder = tracepoints.Recorder(*KILL, ["pid"], cgroup=str(group), wakes=True)
                assert bool(tracepoints.descriptors()) == bool(kept and change == "cgroup")
            with tracepoints.keeping(), contextlib.closing(counter), contextlib.closing(recorder):
                assert not (counter.read() or recorder.has_news or readable(*recorder.fds, seconds=0))
                assert bool(counter._earlier) == bool(kept and not change)
                subprocess.run(probe := f"echo $$ > {group}/cgroup.procs; kill -0 {pid} 2>&-", shell=True, check=False)
                assert readable(*recorder.fds, seconds=30)
                assert (counter.read(), [hit.values for hit in recorder.take()[0]]) == (1, [(pid,)])
                subprocess.run(probe, shell=True, check=False)
            if change == "cgroup":
                group.rmdir()
                group.mkdir()
            elif change == "cpus":
                monkeypatch.setattr(tracepoints, "_kept_cpus", set())
    finally:
        tracepoints._close_kept()
