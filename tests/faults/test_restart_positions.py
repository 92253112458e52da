"""A restart from a checkpoint keeps the device number of the job's files, and a file position that the job shares with its shell."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.lab.helpers import file_text

JOB = """
import os, time
def wait(name):
    while not os.path.exists(name): time.sleep(0.02)
os.chdir("top"); walk = os.scandir(); next(walk); below = os.scandir("sub")
device = os.stat(".").st_dev
open("../pid", "w").write(str(os.getpid()))
wait("../header"); os.write(1, b"one "); os.write(2, b"saved?"); wait("../saved")
os.write(1, b"two " if os.path.exists("../killed") else b"to be undone ")
wait("../killed")
os.write(1, b"same " if os.stat(".").st_dev == device else b"other ")
"""
SHELL = """
cd $1; mkdir -p top/sub; printf %40s | tr ' ' . > out
{ mosrun -q -A 1h -N n2 python3 -S -c "$0" 2> said & until [ -s pid ]; do sleep 0.05; done
printf 'head '; : > header; wait; printf 'end'; } 1<> out; : > done
"""


@pytest.mark.thorough
def test_a_job_that_walks_a_tree_and_shares_its_output_goes_on_right(lab: LabUnderTest) -> None:
    d = lab.run(HOME, "mktemp -d -p /var/tmp", 1000, check=True).stdout.strip()
    lab.admit_as_real(True)
    lab.spawn(HOME, ["bash", "-c", SHELL, JOB, d], 1000)
    lab.wait_for(lambda: file_text(lab, f"{d}/said") == "saved?", "it has written")
    pid = file_text(lab, f"{d}/pid")
    lab.wait_for(lambda: lab.run(HOME, ["migrate", pid, "--checkpoint"]).returncode == 0, "it is saved")
    lab.path(HOME, f"{d}/saved").touch()
    lab.wait_for(lambda: "undone" in file_text(lab, f"{d}/out"), "it has overwritten more")
    lab.kill("n2")
    lab.path(HOME, f"{d}/killed").touch()
    lab.wait_for(lab.path(HOME, f"{d}/done").exists, "it is restarted, and ends")
    lab.start("n2")
    assert file_text(lab, f"{d}/out") == "head one two same end".ljust(40, ".")
