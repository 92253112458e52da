"""A job with an open SQLite database is restarted."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import restart_home
from tests.support.faults.script_job import Script

pytestmark = pytest.mark.thorough

JOB = """/usr/bin/python3 -Sc '
import os, sqlite3, time
db = sqlite3.connect("db", isolation_level=None)
db.execute("pragma journal_mode={journal}")
db.execute("create table t as select 0 as n")
db.execute("create table large as select randomblob(200000)")
for step in "ab":
    open("at-" + step, "w").close()
    while not os.path.exists("go-" + step): time.sleep(0.1)
    db.execute("update t set n = n + 1")
print(*db.execute("select n from t").fetchone())' > result 2>&1; : > done
"""


@pytest.mark.long
def test_a_checkpoint_is_no_second_connection_after_a_boot(own_lab: Callable[..., LabUnderTest]) -> None:
    """On a node that admits root's guests, the opens of a checkpoint look like the guest's."""
    lab = own_lab("--set", "auto=none", nodes=2)
    lab.run(HOME, "echo 5000 > /proc/sys/kernel/ns_last_pid", check=True)  # above the PIDs that the boot takes
    jobs = [Script(lab, journal, JOB.format(journal=journal), "-N n2") for journal in ("delete", "wal")]
    lab.admit_as_real(False)
    for job in jobs:
        job.at("a")
        job.save()
    restart_home(lab)
    for job in jobs:
        job.go("a")
        job.at("b")
        job.save()
        job.go("b")
    assert [job.result() for job in jobs] == ["2\n"] * 2
    assert [event["reason"] for event in lab.events(HOME, kind="error")] == []


def test_it_goes_on_after_a_touch_of_its_database(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", nodes=2)
    job = Script(lab, "touched", JOB.format(journal="delete"), "-N n2")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    job.sh("touch db")
    job.kill_host()
    lab.wait_for(lambda: lab.events(HOME, kind="recover"), "it is restarted")
    job.go("b")
    assert job.result() == "2\n" and lab.events(HOME, kind="error") == []
