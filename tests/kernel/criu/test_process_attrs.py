"""What CRIU does not carry of a process is read from one and set in another."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from mig.criu.process_attrs import HIGHEST_IO, Settings
from mig.kernel import libc
from mig.kernel.cgroup import Cgroup, root

ODD = """
import ctypes, mmap, os, sys, threading
libc = ctypes.CDLL(None)
if "odd" in sys.argv:
    libc.prctl(29, 1234567)  # PR_SET_TIMERSLACK
    libc.syscall(251, 1, 0, 1 << 13 | 3)  # ioprio_set: real time
    open("/proc/self/coredump_filter", "w").write("0x7")
    libc.personality(0x0040000)
    os.sched_setaffinity(0, {0})
threading.Thread(target=sys.stdin.read, daemon=True).start()
print("ready", flush=True)
threading.Event().wait()
"""


@pytest.fixture
def process(tmp_path: Path) -> Iterator[Callable[..., int]]:
    running = []

    def start(*argv: str) -> int:
        p = subprocess.Popen([sys.executable, "-c", ODD, *argv], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        running.append(p)
        assert p.stdout is not None and p.stdout.readline() == "ready\n"
        return p.pid

    yield start
    for p in running:
        p.kill()
        p.communicate()


@pytest.fixture
def group() -> Iterator[Cgroup]:
    g = Cgroup(root() / f"mig-test-settings-{os.getpid()}")
    g.create()
    yield g
    g.kill()
    g.remove()


def test_an_ordinary_process_has_only_its_jobs_cpu_count(process: Callable[..., int]) -> None:
    assert [s.to_map() for s in Settings().read([process()], at_home=True)] == [{"tid": 0, "fewest_cpus": os.cpu_count()}]


def test_they_are_set_in_the_copy(process: Callable[..., int], group: Cgroup) -> None:
    odd, copy = process("odd"), process()
    read = Settings().read([odd], at_home=True)
    first, second, later = read
    assert (first.slack, second.slack, later.tid, later.cpus) == (1234567, 1234567, 0, [0])
    # the copy's threads have other numbers than they would in a cell
    threads = sorted(map(int, os.listdir(f"/proc/{copy}/task")))
    settings = Settings.from_wire(
        [{**s.to_map(), "tid": t, "of a newer version": 1} for s, t in zip((first, second), threads, strict=True)]
    )
    assert settings.inner
    group.add(copy)
    group.freeze()
    settings.apply([copy], at_home=False, trusted=False)
    settings.apply_inside([copy], group.thaw)
    *after, _ = Settings().read([copy], at_home=True)
    assert [(s.slack, s.core, s.personality, s.cpus) for s in after] == [(1234567, 7, 0x40000, []), (1234567, 0x33, 0, [])]
    assert libc.ioprio_get(copy) == HIGHEST_IO, "real time is for root to give"
    settings.apply([copy], at_home=True, trusted=True)
    assert libc.ioprio_get(copy) == 1 << 13 | 3
    assert os.sched_getaffinity(copy) == {0}


def test_one_that_cannot_be_had_here_does_not_keep_the_others_away(process: Callable[..., int], group: Cgroup) -> None:
    """As on a CPU whose speculation cannot be switched off."""
    copy = process()
    settings = Settings.from_wire([{"tid": copy, "speculation": [99, 4], "merges": True}])
    group.add(copy)
    group.freeze()
    settings.apply_inside([copy], group.thaw)
    assert "ksm_merge_any: yes" in Path(f"/proc/{copy}/ksm_stat").read_text()


def test_cpus_of_home_go_round_with_a_guest(process: Callable[..., int]) -> None:
    """Also to the threads that it has begun meanwhile, if all were bound alike."""
    guest = process()
    came = Settings.from_wire([{"tid": guest, "cpus": [1]}, {"tid": 0, "cpus": [1]}])
    assert [s.cpus for s in came.read([guest], at_home=False)] == [[1], [1], [1]]
    came = Settings.from_wire([{"tid": guest, "cpus": [1]}])
    assert [s.cpus for s in came.read([guest], at_home=False)] == [[1], []]
    assert [s.cpus for s in came.read([guest], at_home=True)] == [[]], "at home it is what it is"


def test_the_smallest_cpu_count_survives_an_import(process: Callable[..., int]) -> None:
    came = Settings.from_wire([{"tid": 0, "fewest_cpus": 1}])
    came.confine(os.sched_getaffinity(0), keep=False)
    assert Settings(came.read([process()], at_home=True)).fewest_cpus == 1


@pytest.mark.parametrize("wire", [[1], [{"tid": "x"}], [{"tid": 1, "cpus": ["x"]}], [{}]])
def test_what_are_no_settings_is_refused(wire: object) -> None:
    with pytest.raises((TypeError, ValueError)):
        Settings.from_wire(wire)
