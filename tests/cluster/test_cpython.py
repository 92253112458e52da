"""CPython's own tests of files: each that passes at home also passes as a guest, and while the guest is moved round the nodes."""

from __future__ import annotations

import contextlib
import itertools
import json
import sys
import time
from pathlib import Path

import pytest
from omdev.setup.unpacked import SYSTEM_PYTHON

from mig.errors import MigError
from tests.support.lab.helpers import GUESTS
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

USER = 1000
TOP = "/var/tmp/cpython"
LIB = f"usr/lib/{SYSTEM_PYTHON}/test"
MODULES = [
    "test_os", "test_posix", "test_stat", "test_fcntl", "test_file", "test_fileio", "test_io", "test_mmap", "test_tempfile", "test_shutil",
    "test_pathlib", "test_glob", "test_filecmp", "test_fileinput", "test_posixpath.PosixPathTest", "test_tarfile", "test_zipfile",
    "test_dbm_dumb", "test_mailbox",
]  # fmt: skip


def start(lab, name, *prefix):
    lab.run("n1", ["mkdir", f"{TOP}/{name}"], USER, check=True)
    environment = ["env", "-C", f"{TOP}/{name}", f"PYTHONPATH={TOP}", f"HOME={TOP}/{name}", "LC_ALL=C.UTF-8"]
    suite = ["/usr/bin/python3", str(GUESTS / "cpython_suite.py"), f"{TOP}/{name}.json", *MODULES]
    return lab.spawn("n1", [*environment, *prefix, *suite], USER)


def outcomes(lab, name, pid):
    while lab.alive("n1", pid):
        time.sleep(0.5)
    file = lab.path("n1", f"{TOP}/{name}.json")
    assert file.exists(), lab.output("n1", pid)[-2000:]
    return json.loads(file.read_text())


@pytest.fixture(scope="module")
def passed_at_home(shared_lab):
    unpacked = Path(sys.prefix) / "cpython" / LIB  # empty if the machine has the package installed
    shared_lab.run("n1", f"mkdir {TOP} && cp -rL /{LIB} {TOP} && if [ -d {unpacked} ]; then cp -r {unpacked} {TOP}; fi", USER, check=True)
    passed = outcomes(shared_lab, "home", start(shared_lab, "home"))["passed"]
    assert len(passed) > 2000
    return set(passed)


def regressions(passed_at_home, found):
    return {name: found["others"].get(name, "not run") for name in sorted(passed_at_home - set(found["passed"]))}


def test_as_a_guest(lab, passed_at_home):
    pid = start(lab, "guest", "mosrun", "-N", "n2")
    assert regressions(passed_at_home, outcomes(lab, "guest", pid)) == {}
    assert [event["to"] for event in lab.events("n1", kind="move", pid=pid, outcome="arrived")] == ["n2"]


def test_under_moves(lab, passed_at_home):
    pid, moves = start(lab, "moved", "mosrun", "-N", "n2"), 0
    for to in itertools.cycle(["n3", "home", "n2"]):
        time.sleep(1)
        if lab.path("n1", f"{TOP}/moved.json").exists() or not lab.alive("n1", pid):
            break
        with contextlib.suppress(MigError):  # a test holds something that cannot move, or the last move has failed for that
            lab.ask("n1", "migrate", wait=PATIENCE, pid=pid, to=to)
            moves += 1
    assert regressions(passed_at_home, outcomes(lab, "moved", pid)) == {}
    assert moves >= 10
