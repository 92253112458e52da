"""A restarted job finds its directory trees as it left them, after an undo and after a boot has emptied /tmp."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import restart_home
from tests.support.faults.script_job import Script
from tests.support.lab.helpers import GUESTS

DATABASE = """/usr/bin/python3 -Sc '
import os, sqlite3, time
db = sqlite3.connect("/tmp/db", isolation_level=None)
db.execute("create table t as select 1")
open("at-a", "w").close()
while not os.path.exists("go-a"): time.sleep(0.1)
db.execute("insert into t values (2)")
print(db.execute("select * from t").fetchall())' > result 2>&1; : > done
"""
CLOSED = """
mkdir -p /tmp/closed/sub; echo one > /tmp/closed/sub/file; ln -s sub/file /tmp/closed/link; chmod 0 /tmp/closed/sub /tmp/closed
step a
{ stat -c %a /tmp/closed; chmod -R u+rwx /tmp/closed; cat /tmp/closed/link; } > result 2>&1; : > done
"""
NEIGHBOURS = """
cd /tmp/queue; echo own > taken; step a; rm mine || echo lost > mine; step b
echo $(cat kept mine deleted changed taken) > $D/result; : > $D/done
"""


@pytest.mark.thorough
def test_temporary_files_after_a_boot(own_lab: Callable[..., LabUnderTest]) -> None:
    """SQLite refuses to write to a file whose inode number has changed.  What others have deleted or changed does not come back."""
    lab = own_lab("--set", "auto=none", nodes=2)
    lab.run(HOME, "touch /tmp/unrelated", 1000, check=True)
    lab.run(HOME, "mkdir /tmp/queue; cd /tmp/queue; for f in kept mine deleted changed; do echo $f > $f; done", 1000, check=True)
    jobs = [Script(lab, name, text, "-h") for name, text in {"database": DATABASE, "closed": CLOSED, "neighbours": NEIGHBOURS}.items()]
    for job in jobs:
        job.at("a")
        job.save()
    jobs[-1].go("a")
    jobs[-1].at("b")
    jobs[-1].sh("cd /tmp/queue; rm deleted taken; echo new > changed")
    restart_home(lab)
    for job in jobs:
        job.go("a", "b")
    assert [job.result() for job in jobs] == ["[(1,), (2,)]\n", "0\none\n", "kept own\n"]
    (error,), (warning,) = lab.events(HOME, kind="error"), (e for e in lab.events(HOME, kind="recover") if "/tmp/queue" in e["reason"])
    assert "it looked for /tmp/queue/deleted" in error["error"] and "/tmp/queue/taken" in warning["reason"]


@pytest.mark.long
def test_a_write_through_a_hard_link_that_the_boot_has_removed_stops_it(own_lab: Callable[..., LabUnderTest]) -> None:
    """The undo cannot find the file's other name."""
    lab = own_lab("--set", "auto=none", nodes=2)
    job = Script(lab, "linked", "cat /tmp/log; step a; echo one >> /tmp/log; step b", "-h", setup="touch log; ln log /tmp/log")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    restart_home(lab)
    event = lab.wait_for(lambda: lab.events(HOME, kind="recover"), "home has decided")[0]
    assert event["outcome"] == "failed" and "/tmp/log: " in event["reason"]


@pytest.mark.long
@pytest.mark.parametrize("top", ["/tmp", "/var/tmp"])
def test_random_file_operations_give_the_undisturbed_result(own_lab: Callable[..., LabUnderTest], top: str) -> None:
    """It restarts twice from one checkpoint: its host fails, and home reboots."""
    lab, program = own_lab("--set", "auto=none", nodes=2), f"/usr/bin/python3 -S {GUESTS}/random_files.py"
    expected = lab.run(HOME, f"{program} {top}/undisturbed 20 12", 1000, check=True).stdout
    job = Script(lab, "random", f"{program} {top}/tree 20 12 > result 2>&1; : > done", "-j", "n2")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    job.kill_host()
    assert lab.wait_for(lambda: lab.events(HOME, kind="recover"), "it is restarted")[0]["outcome"] == "stored"
    job.at("b")
    restart_home(lab)
    job.go("b", "c")
    assert job.result() == expected
    assert "check its results" not in lab.events(HOME, kind="recover")[0]["reason"]


@pytest.mark.long
def test_it_is_told_if_it_misses_a_file_that_another_created_after_the_checkpoint(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", nodes=2)
    text = "mkdir /tmp/queue; step a; : > /tmp/queue/own; step b; cat /tmp/queue/late > result; : > done"
    job = Script(lab, "late", text, "-h")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    job.sh("echo late > /tmp/queue/late")
    restart_home(lab)
    job.go("b")
    assert job.result() == ""
    (error,) = lab.events(HOME, kind="error")
    assert "it looked for /tmp/queue/late" in error["error"]
