"""What a node stores about one user's process is hidden from other users, and a node trusts no directory that they can create."""

from __future__ import annotations

import pytest

from tests.support.faults.checkpointed_job import restart_home
from tests.support.lab.helpers import migrate, where
from tests.support.waiting import PATIENCE

OWNER, OTHER = 1001, 1000
SECRET = "secret-of-1001"
PLACES = "/run/mig /var/lib/mig /dev/shm/mig /var/tmp/mig"


def start(lab, prefix=""):
    """A process with the secret in its memory and in the name of an open file."""
    pid = lab.spawn("n1", f"WORD={SECRET} exec {prefix} sleep 1000 3>/tmp/{SECRET}-$$", OWNER)
    lab.wait_for(lambda: lab.path("n1", f"/proc/{pid}/comm").read_text() == "sleep\n", what="it runs")
    return pid


def files_with_secret(lab, node, uid):
    return lab.run(node, f"find {PLACES} -xdev -type f -print0 | xargs -0r grep -ls {SECRET}", uid).stdout.split()


@pytest.mark.parametrize(("source", "to"), [("n1", "n2"), ("n2", "n3")])
def test_others_cannot_read_the_images_of_a_move(lab, source, to):
    pid = start(lab)
    if source != "n1":
        migrate(lab, pid, source)
    point = lab.path(to, "/run/mig/faults/before_restore")
    point.write_text("hang")
    mover = lab.spawn("n1", ["migrate", str(pid), to, "--mode", "full"], OWNER)
    lab.wait_for(point.with_suffix(".hit").exists, what="the images have arrived")
    seen = {(node, uid): files_with_secret(lab, node, uid) for node in (source, to) for uid in (0, OTHER)}
    point.unlink()
    lab.wait_for(lambda: not lab.alive("n1", mover), what="the move ends")
    assert seen[source, 0] and seen[to, 0]
    assert seen[source, OTHER] == seen[to, OTHER] == []


def test_others_cannot_read_a_checkpoint(lab):
    pid = start(lab)
    lab.ask("n1", "save", wait=PATIENCE, pid=pid)
    assert files_with_secret(lab, "n1", 0)
    assert files_with_secret(lab, "n1", OTHER) == []


@pytest.mark.parametrize("base", ["/var/tmp/mig", "/dev/shm/mig"])
@pytest.mark.thorough
def test_a_work_directory_of_another_user_is_ignored(lab, base):
    pid = start(lab)
    migrate(lab, pid, "n2")
    (real,) = (root.parent for root in lab.path("n2", "/run/mig/work").glob("*.destination/root"))  # an idle keeper has no root
    forged = f"{base}/{real.name}"
    lab.run("n2", f"rm -rf {base}", check=True)
    try:
        lab.run("n2", f"mkdir -p {forged}; echo '99999 1 x' > {forged}/owner", OTHER, check=True)
        for name in ("first", "second"):  # once the second one is gone, a whole sweep has seen the forged directory
            stale = real.with_name(f"{name}.source")
            stale.mkdir()
            (stale / "owner").write_text("99999 1 x")
            lab.wait_for(lambda stale=stale: not stale.exists(), what="omdiscd has swept")
        assert lab.path("n2", forged).exists()
        migrate(lab, pid, "home")
    finally:
        lab.run("n2", f"rm -rf {base}", check=True)


def test_images_go_to_the_disk_when_run_is_full_and_another_user_has_the_place_in_shm(lab):
    pid = start(lab)
    lab.run("n2", "rm -rf /dev/shm/mig; mount -t tmpfs -o size=1m,mode=700 small /run/mig/work", check=True)
    try:
        lab.run("n2", "mkdir /dev/shm/mig", OTHER, check=True)
        migrate(lab, pid, "n2")
        assert where(lab, pid) == "n2"
        assert not list(lab.path("n2", "/dev/shm/mig").iterdir())
        assert list(lab.path("n2", "/var/lib/mig/work").glob("*.destination"))
    finally:
        lab.run("n2", "umount -l /run/mig/work; rm -rf /dev/shm/mig", check=True)


@pytest.mark.thorough
def test_the_output_of_a_resumed_job_goes_to_no_file_of_another_user(lab):
    """The job's directory is not writable, so it goes to /var/tmp, where another user has taken its name."""
    job = f"until [ -e /var/tmp/speak ]; do sleep 0.1; done; echo {SECRET}"
    shell = lab.spawn("n1", ["sh", "-c", 'mosrun -q -A 1h sh -c "$0" 2>&1 | cat', job], OWNER)
    pid = lab.wait_for(lambda: next((g["pid"] for g in lab.guests("n1") if g["pid"] > shell), 0), "it runs")
    lab.wait_for(lambda: lab.events("n1", kind="checkpoint", outcome="saved", pid=pid), "it is saved")
    lab.run("n1", f"umask 0; touch /var/tmp/mosrun-{pid}.out", OTHER, check=True)
    restart_home(lab)
    lab.path("n1", "/var/tmp/speak").touch()
    lab.wait_for(lambda: lab.events("n1", kind="end"), "it ends")
    assert lab.run("n1", f"grep -l {SECRET} /var/tmp/mosrun-{pid}.*", OWNER).stdout == f"/var/tmp/mosrun-{pid}.1.out\n"
    assert lab.run("n1", f"grep -ls {SECRET} /var/tmp/mosrun-{pid}.*", OTHER).stdout == ""
    lab.run("n1", f"rm /var/tmp/speak /var/tmp/mosrun-{pid}.*", check=True)
