"""A job that restarts from a checkpoint has the files that it had, or stops and names them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest

from mig.checkpoints.disk import CheckpointDir
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, faults
from tests.support.faults.checkpointed_job import restart_home, safe_checkpoints
from tests.support.faults.script_job import STEP, Script

__all__ = ["faults"]  # fixtures

INNER = STEP + "step a\n" + "#" * 20000 + "\necho script=300 $(cat <&3) > result; : > done\n"


@pytest.mark.thorough
def test_it_goes_on_with_the_old_script_input_and_program(lab: LabUnderTest) -> None:
    """The program lies where its user may not write, as the system's do."""
    lab.run(HOME, "mkdir /var/tmp/replaced-bin && cp /bin/bash /var/tmp/replaced-bin", check=True)
    setup = f"echo input=old > input; cat > inner.sh <<'E'\n{INNER}E"
    job = Script(lab, "replaced", "exec 3< input\nexec /var/tmp/replaced-bin/bash inner.sh\n", "-N", "n2", setup=setup)
    job.at("a")
    job.save()
    job.sh("sed -i s/=300/=350/ inner.sh; rm input")
    job.sh("rm ../replaced-bin/bash; cp /bin/true ../replaced-bin/bash", 0)
    job.kill_host()
    (event,) = lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored", pid=job.pid), "it is restarted")
    job.save()  # with deleted files now
    job.go("a")
    assert job.result() == "script=300 input=old\n"
    assert all(name in event["reason"] for name in ("replaced/inner.sh", "replaced/input", "replaced-bin/bash"))


@pytest.mark.thorough
@pytest.mark.parametrize("way_on", ["restored", pytest.param("forced", marks=pytest.mark.long)])
def test_changed_inputs_stop_it(lab: LabUnderTest, way_on: str) -> None:
    """One is open and changed in place, with its size and time; one is read only after the checkpoint, by a link that changes too."""
    text = "exec 3< open\nstep a\necho own > own; x=$(cat own link)\nstep b\necho $x $(cat <&3) > result; : > done\n"
    job = Script(lab, f"changed-{way_on}", text, "-N", "n2", setup="echo one > open; echo two > later; echo six > other; ln -s later link")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    job.sh("touch -r open time; printf ONE | dd of=open conv=notrunc; touch -r time open; echo TWO > later; ln -sf other link")
    job.kill_host()
    why = job.stopped("lost", "lost")
    assert [name for name in ("open", "later", "link", "own", "other") if f"{job.directory}/{name} " in why] == ["open", "later", "link"]
    refused = job.recover()
    assert refused.returncode and f"{job.directory}/open" in refused.stderr and "--force" in refused.stderr
    job.go("b")
    if way_on == "restored":
        job.sh("rm open later; echo one > open; echo two > later; ln -sf later link")
    assert (r := job.recover(*(["--force"] if way_on == "forced" else []))).returncode == 0, r
    assert job.result() == {"restored": "own two one\n", "forced": "own six ONE\n"}[way_on]


CACHED = """
work() { for n in $(seq 300); do read -r word < in.h; echo $word $1 $n >&3; done; mkdir $1; for n in 1 2 3; do echo $n >> $1/$n; done; }
exec 3>> log
work a; step a; work b; rm -r a; step b
cat log */? > result; : > done
"""


@pytest.mark.thorough
def test_cached_opens_and_writes_give_the_exact_result_after_a_restart(lab: LabUnderTest) -> None:
    """The host has cached the open of the input before the checkpoint, and its replacement is noticed all the same."""
    job = Script(lab, "cached", CACHED, "-N", "n2", setup="echo old > in.h")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    job.sh("echo new > in.h")
    job.kill_host()
    assert f"{job.directory}/in.h " in job.stopped("lost", "lost")
    job.sh("echo old > in.h")
    job.go("b")
    assert (r := job.recover()).returncode == 0, r
    assert job.result() == "".join(f"old {part} {n}\n" for part in "ab" for n in range(1, 301)) + "1\n2\n3\n"


SCRATCH = """
mkdir -m 750 /tmp/work /tmp/work/sub; cd /tmp/work
echo closed > sub/closed; ln -s sub/closed link; echo top > /tmp/top; echo shm > /dev/shm/part; echo moved > moved
exec 3<> open; echo before >&3
step a
echo after >&3; echo more >> sub/closed; mkdir new; echo new > new/file; mv new newer; rm /tmp/top; mv moved $D/moved
step b
echo $(cat open link newer/file /dev/shm/part $D/moved /tmp/given/later; stat -c %a .; ls) > $D/result; : > $D/done
"""


@pytest.mark.thorough
@pytest.mark.parametrize("power_fails", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_boot_empties_tmp(own_lab: Callable[..., LabUnderTest], power_fails: bool) -> None:
    """It is a job of -j, and stays one."""
    lab = own_lab("--set", "auto=none")
    setup = "mkdir /tmp/given; echo first > /tmp/given/first; echo later > /tmp/given/later"
    job = Script(lab, "scratch", "cat /tmp/given/first\n" + SCRATCH, "-j", "n3", setup=setup)
    job.at("a")
    number = job.save()
    job.go("a")
    job.at("b")
    if power_fails:
        undo = lab.path(HOME, f"/var/lib/mig/checkpoints/{lab.wait_for(lambda: safe_checkpoints(lab), 'it is on the disk')[0]}/undo")
        lab.wait_for((undo / f"safe-{number}").exists, "the last checkpoint is on the disk")
        lab.kill(HOME)
        lab.start(HOME)
    else:
        restart_home(lab)
    assert lab.wait_for(lambda: lab.events(HOME, kind="recover"), "it is restarted")[0]["outcome"] == "stored"
    assert "mounted" not in lab.events(HOME, kind="recover")[0]["reason"]
    assert lab.wait_for(lambda: lab.events(HOME, kind="move", outcome="arrived"), "it runs")[0]["to"] == "n3"
    job.go("b")
    assert job.result() == "before after closed more new shm moved later 750 link newer open sub\n"


@pytest.mark.thorough
def test_a_boot_removes_a_directory_that_it_has_only_entered(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", nodes=2)
    text = "cd /tmp/work; step a; cat input > $D/result; : > $D/done"
    job = Script(lab, "entered", text, "-N", "n2", setup="mkdir /tmp/work; echo given > /tmp/work/input")
    job.at("a")
    job.save()
    restart_home(lab)
    assert lab.wait_for(lambda: lab.events(HOME, kind="recover"), "it is restarted")[0]["outcome"] == "stored"
    job.go("a")
    assert job.result() == "given\n"


@pytest.mark.long
def test_a_boot_keeps_what_another_has_written_through_a_mapping(own_lab: Callable[..., LabUnderTest]) -> None:
    """On a tmpfs, that changes no timestamp."""
    lab = own_lab("--set", "auto=none")
    job = Script(lab, "mapped", "echo old > /dev/shm/part; step a; cat /dev/shm/part > result; : > done", "-N", "n2")
    job.at("a")
    job.save()
    write = "import mmap; f = open('/dev/shm/part', 'r+b'); m = mmap.mmap(f.fileno(), 0); m[:] = m[:].upper()"
    lab.run(HOME, ["/usr/bin/python3", "-c", write], 1000, check=True)
    job.save()
    restart_home(lab)
    job.go("a")
    assert job.result() == "OLD\n"


@pytest.mark.thorough
def test_a_file_that_another_may_have_written_at_a_power_failure_is_copied(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none")
    text = "exec 3>>own; step a; echo job >> shared; echo job >&3; step b; cat shared own > result; : > done"
    job = Script(lab, "doubtful", text, "-N", "n2", setup="echo old > shared")
    job.at("a")
    number = job.save()
    lab.spawn(HOME, "exec 3>>shared; touch opened; exec sleep 1000", uid=1000, cwd=job.directory)
    lab.wait_for(lab.path(HOME, f"{job.directory}/opened").exists, "the other has it open")
    job.go("a")
    job.at("b")
    undo = lab.path(HOME, f"/var/lib/mig/checkpoints/{lab.wait_for(lambda: safe_checkpoints(lab), 'it is on the disk')[0]}/undo")
    lab.wait_for((undo / f"safe-{number}").exists, "the last checkpoint is on the disk")
    lab.kill(HOME)
    lab.start(HOME)
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored"), "it is restarted")
    (warning,) = (e["reason"] for e in lab.events(HOME, kind="recover", outcome="warning"))
    assert f"{job.directory}/shared" in warning and "its contents are kept in " in warning
    assert lab.run(HOME, ["cat", warning.rpartition(" kept in ")[2]], 1000).stdout == "old\njob\n"
    job.go("b")
    assert job.result() == "old\njob\njob\n"


@pytest.mark.thorough
def test_a_scratch_file_without_a_copy_stops_it(own_lab: Callable[..., LabUnderTest]) -> None:
    """It is a job of -h, and stays at home when it is recovered by hand."""
    lab = own_lab("--set", "auto=none")
    job = Script(lab, "large", "truncate -s 1G /tmp/large\nstep a\necho on > result; : > done\n", "-h")
    job.at("a")
    job.save()
    restart_home(lab)
    (event,) = lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="failed"), "it stops")
    assert "/tmp/large: the boot has removed it" in event["reason"]
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="ended"), "nothing runs")
    job.go("a")
    assert (r := job.recover("--force")).returncode == 0, r
    assert job.result() == "on\n"
    assert [e["to"] for e in lab.events(HOME, kind="move", outcome="arrived")] == [HOME]


@pytest.mark.thorough
def test_an_input_is_replaced_in_the_middle_of_the_restart(lab: LabUnderTest, faults: Faults) -> None:
    job = Script(lab, "meanwhile", "exec 3< input\nstep a\ncat <&3 > result; : > done\n", "-j", "n2", setup="echo old > input")
    job.at("a")
    job.save()
    faults.set("n2", "before_restore", "hang")
    job.kill_host()
    faults.wait("n2", "before_restore")
    job.sh("sed -i s/old/new/ input")
    faults.clear("n2", "before_restore")
    job.go("a")
    assert job.result() == "old\n"


def saved_files(job: Script) -> list[dict[str, Any]]:
    number = job.save()
    (directory,) = job.lab.path(HOME, "/var/lib/mig/checkpoints").glob(f"{job.pid}-*")
    return CheckpointDir(directory).state(number).files or []


@pytest.mark.thorough
def test_large_inputs_are_compared_by_all_their_contents(lab: LabUnderTest) -> None:
    """None has a copy. Two are changed between their samples and keep their times; the job itself has renamed the third."""
    text = "exec 3< open 4< renamed\nstep a\nhead -c 1 later; mv renamed other\nstep b\n"
    job = Script(lab, "sampled", text, "-N", "n2", setup="truncate -s 65M open later renamed")
    job.at("a")
    job.save()
    lab.wait_for(lambda: all(f["whole"] for f in saved_files(job) if f["size"] == 65 << 20), "they are hashed")
    job.go("a")
    job.at("b")
    job.sh("for f in open later; do touch -r $f time; printf x | dd of=$f bs=1M seek=9 conv=notrunc; touch -r time $f; done")
    job.kill_host()
    lab.wait_for(lambda: any(lab.events(HOME, kind=kind, pid=job.pid) for kind in ("lost", "recover")), "home has decided")
    assert not lab.events(HOME, kind="recover", outcome="stored", pid=job.pid)
    why = job.stopped("lost", "lost")
    assert [name for name in ("open", "later", "renamed") if f"{job.directory}/{name} " in why] == ["open", "later"]
    job.go("b")
    assert job.recover("--force").returncode == 0


@pytest.mark.thorough
def test_it_is_told_when_it_misses_a_file_that_the_boot_has_removed(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none")
    text = "step a\ncat /tmp/never-there\nstep b\ncat /tmp/optional > result; : > done\n"
    job = Script(lab, "untouched", text, "-h", setup="echo setting > /tmp/optional")
    job.at("a")
    job.save()
    restart_home(lab)
    lab.wait_for(lambda: lab.events(HOME, kind="move", outcome="arrived"), "it runs")
    job.go("a")
    job.at("b")
    job.go("b")
    (end,) = lab.wait_for(lambda: lab.events(HOME, kind="end"), "it ends")
    assert end["status"] == 74 << 8
    (event,) = lab.events(HOME, kind="error")
    assert "it looked for /tmp/optional" in event["error"]


@pytest.mark.thorough
def test_an_upgraded_system_library_is_reported(lab: LabUnderTest) -> None:
    library = "/usr/lib/libupgraded.so.1"
    lab.run(HOME, f"echo old > {library}", 0, check=True)
    job = Script(lab, "upgraded", f"step a; x=$(cat {library}); step b; echo $x > result; : > done", "-N", "n2")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    job.sh(f"sed -i s/old/new/ {library}", 0)
    job.kill_host()
    (event,) = lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored", pid=job.pid), "it is restarted")
    job.go("b")
    assert job.result() == "new\n" and f"with another version of {library}" in event["reason"]
    job.sh(f"rm {library}", 0)


@pytest.mark.thorough
def test_it_keeps_writing_to_its_own_read_only_file(lab: LabUnderTest) -> None:
    """git and cp create such files."""
    text = "exec 3> result; chmod 444 result; echo one >&3; step a; echo two >&3; : > done"
    job = Script(lab, "read-only", text, "-j", "n2")
    job.at("a")
    job.save()
    job.kill_host()
    assert lab.wait_for(lambda: lab.events(HOME, kind="recover", pid=job.pid), "home has decided")[0]["outcome"] == "stored"
    job.go("a")
    assert job.result() == "one\ntwo\n"


def named_in_loss(job: Script, *names: str) -> list[str]:
    """Kill the job's host, and return which of ``names`` keep the job from restarting.  It is then forced to its end."""
    lab = job.lab
    job.kill_host()
    lab.wait_for(lambda: any(lab.events(HOME, kind=kind, pid=job.pid) for kind in ("lost", "recover")), "home has decided")
    job.go("a", "b")
    assert not lab.events(HOME, kind="recover", outcome="stored", pid=job.pid)
    why = job.stopped("lost", "lost")
    assert job.recover("--force").returncode == 0
    return [name for name in names if f"{job.directory}/{name} " in why]


@pytest.mark.thorough
def test_an_input_may_have_the_name_of_a_deleted_file(lab: LabUnderTest) -> None:
    job = Script(lab, "suffix", "exec 3< 'in (deleted)'; step a; cat <&3", "-N", "n2", setup="echo old > 'in (deleted)'")
    job.at("a")
    job.save()
    job.sh("echo new > 'in (deleted)'")
    assert named_in_loss(job, "in (deleted)")


LISTS = """perl -e '
    opendir $_, $_ and scalar readdir $_ for "same", "reordered";
    open F, ">at-a"; select undef, undef, undef, 0.1 until -e "go-a";
    1 while readdir "same"; unlink "reordered/$_" while $_ = readdir "reordered"'
step b
"""


@pytest.mark.thorough
def test_it_does_not_continue_a_listing_that_the_undo_has_reordered(lab: LabUnderTest) -> None:
    """A lab's files are on a tmpfs, where a restored name gets a new offset."""
    setup = "for d in same reordered; do mkdir $d; seq -f $d/%0200g 200 | xargs touch; done"
    job = Script(lab, "listing", LISTS, "-N", "n2", setup=setup)
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    job.sh("touch same/new; rm same/*001 same/*200")
    assert named_in_loss(job, "same", "reordered") == ["reordered"]


@pytest.mark.long
def test_jobs_in_one_temporary_directory_all_survive_a_boot(own_lab: Callable[..., LabUnderTest]) -> None:
    """Each has copies of the other's files, which it must leave to that job.  Their own come back with all attributes."""
    lab = own_lab("--set", "auto=none")
    lab.run(HOME, "mkdir /tmp/both && cd /tmp/both && echo old | tee one two one.log two.log", 1000, check=True)
    text = """cd /tmp/both; N=${D##*/}; xattr() { /usr/bin/python3 -Sc "import os; print(os.$1xattr('$N.own', 'user.a', $2))"; }
        echo own > $N.own; xattr set "b'value'"; chmod 200 $N.own
        step a; echo new >> $N.log; step b; echo new >> $N; step c
        echo $(stat -c %a $N.own; chmod 600 $N.own; cat $N $N.log $N.own; xattr get) > $D/result; : > $D/done"""
    jobs = [Script(lab, name, text, "-h") for name in ("one", "two")]
    for job in jobs:
        job.at("a")
    for job in jobs:
        job.go("a")
        job.at("b")
        job.save()
    for job in jobs:
        job.go("b")
        job.at("c")
    restart_home(lab)
    lab.wait_for(lambda: len(lab.events(HOME, kind="recover")) >= 2, "home has decided")
    assert [e["reason"] for e in lab.events(HOME, kind="recover", outcome="failed")] == []
    for job in jobs:
        job.go("c")
    assert [job.result() for job in jobs] == ["200 old new old new own b'value'\n"] * 2


@pytest.mark.thorough
def test_it_is_restarted_after_its_directory_was_shared_with_a_group(lab: LabUnderTest) -> None:
    text = """exec 3> result 4< input; echo one >&3
        perl -e 'opendir D, "."; open F, ">at-a"; select undef, undef, undef, 0.1 until -e "go-a"'; cat <&4 >&3; : > done"""
    job = Script(lab, "shared-later", text, "-j", "n2", setup="echo two > input; chmod 600 input")
    job.at("a")
    job.save()
    job.sh("chmod g+rws input result .")
    job.kill_host()
    assert lab.wait_for(lambda: lab.events(HOME, kind="recover", pid=job.pid), "home has decided")[0]["outcome"] == "stored"
    job.go("a")
    assert job.result() == "one\ntwo\n"


@pytest.mark.thorough
def test_no_checkpoint_is_taken_while_it_uses_files_directly(lab: LabUnderTest) -> None:
    """A shell that opens a directory comes home.  A restart would repeat its appends, which no undo log has."""
    job = Script(lab, "direct", "exec 3< .; step a; echo one >> result; : > done", "-N", "n2")
    job.at("a")
    lab.wait_for(lambda: lab.events(HOME, kind="move", outcome="arrived", pid=job.pid, to=HOME), "it is at home")
    refused = lab.run(HOME, ["migrate", str(job.pid), "--checkpoint"])
    job.go("a")
    assert refused.returncode and "cannot be undone" in refused.stderr
    assert job.result() == "one\n"


@pytest.mark.thorough
def test_a_guest_that_must_come_home_waits_for_the_dump_of_its_checkpoint(lab: LabUnderTest, faults: Faults) -> None:
    faults.set("n2", "before_freeze", "hang")
    job = Script(lab, "recalled", "step a; : > at-open; exec 3< .; step b; echo one >> result; : > done", "-N", "n2")
    faults.wait("n2", "before_freeze")
    job.go("a")
    job.at("open")
    time.sleep(3)  # nothing shows that the move waits
    states = [g["state"] for g in lab.ask(HOME, "guests")["guests"] if g["pid"] == job.pid]
    faults.clear("n2", "before_freeze")
    (event,) = lab.wait_for(lambda: lab.events(HOME, kind="move", pid=job.pid, to=HOME), "its move has ended")
    job.go("b")
    assert (states, event["outcome"], job.result()) == (["running"], "arrived", "one\n")


@pytest.mark.long
def test_jobs_that_were_saved_on_request_do_not_claim_each_others_temporary_files(own_lab: Callable[..., LabUnderTest]) -> None:
    """Home has not seen who made them.  The first job's copy of the other's file is too old, and the second's copies are too new."""
    lab = own_lab("--set", "auto=none")
    text = "F=/tmp/${D##*/}; echo 1 > $F; step a; echo 2 >> $F; echo 3 >> $F.more; step b; echo $(cat $F $F.more) > result"
    one, two = jobs = [Script(lab, name, text, caller="D=$PWD exec bash job.sh >/dev/null 2>&1") for name in ("one", "two")]
    for job in jobs:
        job.at("a")
    one.sh("touch /tmp/one /tmp/two")  # after both have started
    one.save()
    for job in jobs:
        job.go("a")
        job.at("b")
    two.save()
    restart_home(lab)
    for job in (two, one):
        job.go("b")
        assert (r := job.recover()).returncode == 0 and "/tmp" not in r.stderr, r
        assert lab.path(HOME, f"{job.directory}/result").read_text() == "1 2 3\n"


@pytest.mark.thorough
def test_an_empty_lock_file_is_no_input(lab: LabUnderTest) -> None:
    """The undo of the neighbour that has created it removes it."""
    job = Script(lab, "flocked", "step a; flock lock echo locked > result; step b; : > done", "-N", "n2", setup="touch lock")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    job.sh("rm lock")
    job.kill_host()
    lab.wait_for(lambda: any(lab.events(HOME, kind=kind, pid=job.pid) for kind in ("lost", "recover")), "home has decided")
    assert lab.events(HOME, kind="recover", outcome="stored", pid=job.pid)
    job.go("b")
    assert job.result() == "locked\n"


@pytest.mark.thorough
def test_a_chmod_of_its_outputs_does_not_lose_it(lab: LabUnderTest) -> None:
    text = "exec > out; echo 1; step a; echo 2; echo 3 > new; step b; cat out new > result; stat -c %a out >> result; : > done\n"
    job = Script(lab, "chmod", text, "-N", "n2")
    job.at("a")
    job.save()
    job.go("a")
    job.at("b")
    lab.wait_for(lab.path(HOME, f"{job.directory}/new").read_text, "its writes have arrived")
    job.sh("chmod -R go= . && touch out new && ln out backup")
    job.kill_host()
    (event,) = lab.wait_for(lambda: [e for k in ("recover", "lost") for e in lab.events(HOME, kind=k, pid=job.pid)], "home has decided")
    assert event["outcome"] == "stored" and "chmod/new; it had mode 0600" in event["reason"] and "chmod/out" not in event["reason"]
    job.go("b")
    assert job.result() == "1\n2\n3\n600\n"
