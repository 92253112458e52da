"""What a job has done at its guard comes home whole or not at all, and nothing that others have written is lost on the way."""

from __future__ import annotations

import contextlib
import io
import os
import resource
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import msgpack
import pytest

from mig.checkpoints.disk import About, CheckpointDir, State
from mig.checkpoints.files.marks import BLANK
from mig.errors import MigError
from mig.guard.files.origins import home_keys
from mig.guard.job_output import apart_directory
from mig.homefs.undo.rollback import progress
from mig.homefs.undo.rollback.rights import User, acting_as
from mig.kernel import libc
from mig.model import ProcessFacts
from tests.support.kernel.guard_job import USER, Job, job
from tests.support.kernel.guard_trial import BrokenOff, breaking_off
from tests.support.kernel.squashed import squashed
from tests.support.kernel.undo_picture import picture
from tests.support.waiting import until

__all__ = ["job"]


def test_results_that_do_not_fit_stay_at_the_guard(job: Job) -> None:
    libc.mount("tmpfs", str(job.here), "tmpfs", 0, "size=128k,uid=1000,gid=1000")
    try:
        job.write(job.here / "state", b"old")
        job.take_over("state")
        job.write(job.there / "state", b"new")
        job.write(job.there / "result", b"x" * 200_000)
        before = picture(str(job.here))
        with pytest.raises(MigError, match=f"no room for 196 KiB of results in {job.here}"):
            job.come_home(whole=False)
        assert picture(str(job.here)) == before
        subprocess.run(["mount", "-o", "remount,size=1m", job.here], check=True)
        assert job.come_home() == []
        assert (job.here / "result").read_bytes() == b"x" * 200_000 and (job.here / "state").read_bytes() == b"new"
    finally:
        libc.umount2(str(job.here), libc.MNT_DETACH)


@pytest.mark.parametrize("edited", [False, True])
def test_a_short_write_is_an_error(job: Job, edited: bool) -> None:
    """Filling a hole takes room that the file's size does not tell of."""
    libc.mount("tmpfs", str(job.here), "tmpfs", 0, "size=128k,uid=1000,gid=1000")
    try:
        job.write(job.here / "result", b"")
        os.truncate(job.here / "result", 200_000)
        job.take_over("result")
        job.write(job.there / "result", b"x" * 200_000)
        with pytest.raises(OSError, match="No space left"):
            job.come_home(whole=False)
        subprocess.run(["mount", "-o", "remount,size=1m", job.here], check=True)
        if edited:
            (job.here / "result").write_bytes(b"by others")
            assert job.come_home() == ["/work/result"] and (job.here / "result").read_bytes() == b"by others"
        else:
            assert job.come_home() == []
        assert (job.here / ("apart/work/result" if edited else "result")).read_bytes() == b"x" * 200_000
    finally:
        libc.umount2(str(job.here), libc.MNT_DETACH)


def test_neither_the_jobs_nor_others_writes_are_dropped(job: Job) -> None:
    names = "renamed", "deleted at home", "write-only"
    for name in names:
        job.write(job.here / name, b"old")
    (job.here / "write-only").chmod(0o200)
    job.take_over(*names)
    (job.there / "renamed").rename(job.there / "new name")
    (job.here / "renamed").write_bytes(b"by others")
    for name in names[1:]:
        (job.there / name).write_bytes(b"by the job")
    (job.here / "deleted at home").unlink()
    assert job.come_home() == ["/work/deleted at home"]
    found = {str(f.relative_to(job.here)): f.read_bytes() for f in job.here.rglob("*") if f.is_file()}
    assert found == {"new name": b"by others", "write-only": b"by the job", "apart/work/deleted at home": b"by the job"}


@pytest.mark.parametrize(
    ("by_others", "by_job", "at_home", "apart"),
    [
        ("hidden", "write", b"other", b"jobs!"), ("write", "hidden", b"other", b"jobs!"), ("hidden", "hidden", b"other", b"jobs!"),
        ("hidden", "none", b"other", None), ("none", "hidden", b"jobs!", None), ("delete", "hidden", None, b"jobs!"),
    ],
)  # fmt: skip
def test_a_change_that_keeps_size_and_mtime_is_not_lost(
    job: Job, by_others: str, by_job: str, at_home: bytes | None, apart: bytes | None
) -> None:
    """Editors of tags and metadata restore the mtime.  The job also gives the file a new ctime."""
    job.write(job.here / "it", bytes(300_000) + b"first")
    job.take_over("it")
    for file, how, data in ((job.here / "it", by_others, b"other"), (job.there / "it", by_job, b"jobs!")):
        st = file.stat()
        if how in ("write", "hidden"):
            file.write_bytes(bytes(300_000) + data)
        os.utime(file, ns=(st.st_atime_ns, st.st_mtime_ns + 10**9 * (how == "write")))
        if how == "delete":
            file.unlink()
    assert job.come_home() == ["/work/it"] * bool(apart)
    assert [f.read_bytes()[-5:] if f.exists() else None for f in (job.here / "it", job.here / "apart/work/it")] == [at_home, apart]


def _edit_keeping_mtime(file: Path) -> None:
    st, began = file.stat(), time.time_ns()
    with file.open("r+b") as f:
        f.write(b"other")
    until(lambda: os.utime(file, ns=(st.st_atime_ns, st.st_mtime_ns)) or file.stat().st_ctime_ns > began)  # its clock is coarse


@pytest.mark.parametrize("is_replicated", [True, False])
@pytest.mark.parametrize("by_job", ["delete", "replace", "rewrite"])
@pytest.mark.parametrize("at_home", ["edit", "rollback", "edit after rollback"])
def test_such_a_change_survives_the_jobs_deletion(job: Job, is_replicated: bool, by_job: str, at_home: str) -> None:
    """A rollback changes the ctime too, which is no conflict."""
    job.write(it := job.here / "it", b"first")
    os.utime(it, (1, 1))
    if not is_replicated:
        it.chmod(0)
    job.take_over(*["it"] * is_replicated)
    assert (BLANK in os.listxattr(job.there / "it")) != is_replicated
    (kept := CheckpointDir(job.kept)).begin(0, 0)
    kept.finish(0, State(ProcessFacts(7, 1, "", "job", 0, 0, 1, 7, 7, 0, 0, [7], [7]), time.time(), "n2"))
    if "rollback" in at_home:
        with contextlib.closing(progress.Progress(str(kept.undo), 0)):
            until(lambda: os.utime(it, (1, 1)) or it.stat().st_ctime > kept.state(0).taken)
        progress.end(str(kept.undo))
    if is_edited := "edit" in at_home:
        _edit_keeping_mtime(it)
    if by_job != "rewrite":
        (job.there / "it").unlink()
    elif not is_replicated:
        os.removexattr(job.there / "it", BLANK)
    if by_job != "delete":
        job.write(job.there / "it", b"job")
    assert job.come_home() == ["/work/it"] * is_edited
    jobs = None if by_job == "delete" else b"job"
    found = [f.read_bytes() if f.exists() else None for f in (it, job.here / "apart/work/it")]
    assert found == ([b"other", jobs] if is_edited else [jobs, None])


@pytest.mark.parametrize("is_killed", [False, True])
def test_edits_between_two_transfers_are_kept(job: Job, is_killed: bool) -> None:
    """The first fills the disk.  It leaves one file half written, and has not yet written or only created the others."""
    libc.mount("tmpfs", str(job.here), "tmpfs", 0, "size=128k,uid=1000,gid=1000")
    try:
        for name in "ab":
            job.write(job.here / name, b"first")
            os.truncate(job.here / name, 200_000)
            (job.here / name).chmod(0o200)
            os.utime(job.here / name, (1, 1))
        job.take_over()
        for name in "ab":
            os.removexattr(job.there / name, BLANK)
            job.write(job.there / name, b"x" * 200_000)
        job.write(job.there / "new", b"")
        with pytest.raises(OSError, match="No space left"):
            job.come_home(whole=False)
        if is_killed:  # a minute ago, before it could record how it left the files
            records = list(msgpack.Unpacker(io.BytesIO((journal := job.kept / "came-back").read_bytes())))
            journal.write_bytes(b"".join(msgpack.packb(record) for record in records if record[0] != 3))
            os.utime(journal, (0, time.time() - 60))
        subprocess.run(["mount", "-o", "remount,size=2m", job.here], check=True)
        for file in (edited := sorted(job.here.iterdir())):
            _edit_keeping_mtime(file)
        assert job.come_home() == ["/work/a", "/work/b", "/work/new"]
        assert {file.read_bytes()[:5] for file in edited} == {b"other"}
        assert {(job.here / "apart/work" / name).read_bytes() for name in "ab"} == {b"x" * 200_000}
    finally:
        libc.umount2(str(job.here), libc.MNT_DETACH)


@pytest.mark.parametrize("edit", ["none", "append", "start", "end"])
@pytest.mark.parametrize("old_size", [None, 5000, 900_000])
def test_an_edit_right_after_a_killed_transfer_is_kept(job: Job, old_size: int | None, edit: str) -> None:
    """The transfer is killed in the middle of its second block, so the timestamps cannot tell."""
    it = job.here / "it"
    if old_size:
        job.write(it, b"o" * old_size)
    job.take_over(*["it"] * bool(old_size))
    job.write(job.there / "it", result := b"x" * 600_000)
    with pytest.raises(BrokenOff), breaking_off(1 if old_size else 2):
        job.come_home(whole=False)
    with it.open("r+b", buffering=0) as f:
        os.pwrite(f.fileno(), b"x" * 8192, 1 << 18)
        if edit != "none":
            os.pwrite(f.fileno(), b"other", {"start": 0, "end": it.stat().st_size - 5, "append": it.stat().st_size}[edit])
    records = list(msgpack.Unpacker(io.BytesIO((journal := job.kept / "came-back").read_bytes())))
    journal.write_bytes(b"".join(msgpack.packb(record) for record in records if record[0] != 3))
    left = it.read_bytes()
    if edit == "none":
        assert job.come_home() == [] and it.read_bytes() == result
    else:
        assert job.come_home() == ["/work/it"] and it.read_bytes() == left and (job.here / "apart/work/it").read_bytes() == result


def test_a_touch_at_home_is_no_conflict(job: Job) -> None:
    for name in (names := ("written", "deleted")):
        job.write(job.here / name, b"old")
    job.take_over(*names)
    for name in names:
        os.utime(job.here / name, (1, 1))
    job.write(job.there / "written", b"new")
    (job.there / "deleted").unlink()
    assert job.come_home() == [] and [f.read_bytes() for f in job.here.iterdir()] == [b"new"]


@contextlib.contextmanager
def _descriptor_limit(soft: int) -> Iterator[None]:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.thorough
def test_more_files_than_descriptors_come_home(job: Job) -> None:
    """They are renamed, new, symbolic links and in conflict, and the first transfer breaks off."""
    for name in (names := [str(n) for n in range(len(os.listdir("/proc/self/fd")) + 100)]):
        (job.here / name).mkdir()
        os.chown(job.here / name, USER, USER)
        job.write(job.here / name / "old", name.encode())
    job.take_over(*names, *(f"{name}/old" for name in names))
    for name in names:
        (job.there / name / "old").rename(job.there / name / "renamed")
        (job.there / name / "link").symlink_to("renamed")
        os.lchown(job.there / name / "link", USER, USER)
        job.write(job.there / name / "both", b"job")
        job.write(job.here / name / "both", b"other")
    with _descriptor_limit(len(names)):
        with pytest.raises(BrokenOff), breaking_off(2 * len(names)):
            job.come_home(whole=False)
        assert job.come_home() == sorted(f"/work/{name}/both" for name in names)
    for n in names:
        assert [(job.here / path).read_text() for path in (f"{n}/link", f"{n}/both", f"apart/work/{n}/both")] == [n, "other", "job"]


def test_a_transfer_that_fails_while_it_opens_the_files_is_repeated_whole(job: Job) -> None:
    for n in range(200):
        job.write(job.here / str(n), b"")
    job.take_over()
    for file in job.there.iterdir():
        file.unlink()
    with _descriptor_limit(4000), contextlib.ExitStack() as held:
        for _ in range(3900 - len(os.listdir("/proc/self/fd"))):
            held.callback(os.close, os.dup(0))
        with pytest.raises(OSError, match="Too many open files"):
            job.come_home(whole=False)
    assert job.come_home() == [] and os.listdir(job.here) == []


def test_a_symbolic_link_that_others_have_changed_too_is_left_alone(job: Job) -> None:
    (job.here / "latest").symlink_to("old")
    job.take_over()
    for top, target in ((job.here, "others"), (job.there, "job")):
        (top / "latest").unlink()
        (top / "latest").symlink_to(target)
        os.lchown(top / "latest", USER, USER)
    assert job.come_home() == ["/work/latest"]
    assert [os.readlink(job.here / path) for path in ("latest", "apart/work/latest")] == ["others", "job"]


def test_the_mtime_of_a_directory_does_not_go_back(job: Job) -> None:
    """make, backups and caches of listings would miss the file that others have added."""
    job.take_over()
    job.write(job.there / "result", b"job")
    os.utime(job.there, ns=(0, job.here.stat().st_mtime_ns + 1))
    time.sleep(0.02)
    job.write(job.here / "other", b"others")
    then = job.here.stat().st_mtime_ns
    assert job.come_home() == [] and job.here.stat().st_mtime_ns >= then


def test_results_come_into_a_directory_that_a_neighbour_has_made_too(job: Job) -> None:
    job.take_over()
    for top, name in ((job.here, "neighbour"), (job.there, "job")):
        (top / "out/deep").mkdir(parents=True)
        job.write(top / "out/deep" / name, name.encode())
    for directory in ("out", "out/deep"):
        os.chown(job.there / directory, USER, USER)
        os.chown(job.here / directory, USER + 1, USER)
        (job.here / directory).chmod(0o2775)
    assert job.come_home() == []
    assert {f.name: f.read_text() for f in (job.here / "out/deep").iterdir()} == {"neighbour": "neighbour", "job": "job"}


def test_a_users_fuse_mount_beside_the_jobs_files(job: Job) -> None:
    """Root may not even stat(2) it."""
    (job.root / "cloud").mkdir()
    job.write(job.here / "input", b"input")
    with open("/dev/fuse", "r+b", buffering=0) as device:
        libc.mount("mine", f"{job.root}/cloud", "fuse.sshfs", 0, f"fd={device.fileno()},rootmode=40000,user_id={USER},group_id={USER}")
        try:
            job.take_over("input")
        finally:
            libc.umount2(f"{job.root}/cloud", libc.MNT_DETACH)
    assert (job.there / "input").read_bytes() == b"input"
    assert (job.tree / "cloud").stat().st_mode == 0o40000 and BLANK in os.listxattr(job.tree / "cloud")


def test_files_on_another_machine_that_squashes_root(job: Job) -> None:
    job.write(job.here / "input", b"input")
    (job.here / "input").chmod(0o600)
    job.here.chmod(0o700)
    with squashed(job.here):
        job.take_over("input")
        assert (job.there / "input").read_bytes() == b"input"
        job.write(job.there / "result", b"result")
        assert job.come_home() == []
    assert (job.here / "result").read_bytes() == b"result"


def test_a_new_file_is_not_taken_for_the_deleted_one_whose_inode_it_has(job: Job) -> None:
    """Home would overwrite the old file, and so its hard link in a backup.  ext4 reuses inodes at once."""
    names = [str(n) for n in range(20)]
    (backup := job.root / "backup").mkdir()
    for name in names:
        job.write(job.here / name, b"old")
    job.take_over(*names)
    for name in names:
        os.link(job.here / name, backup / name)
        (job.there / name).unlink()
    for name in map(str, range(200)):
        job.write(job.there / name, b"new")
    assert job.come_home() == []
    assert {(job.here / name).read_text() + (backup / name).read_text() for name in names} == {"newold"}


def test_the_job_has_written_to_its_own_read_only_file(job: Job) -> None:
    """git and cp create such files."""
    job.write(job.here / "result", b"old")
    (job.here / "result").chmod(0o444)
    job.take_over("result")
    job.write(job.there / "result", b"new")
    assert job.come_home() == [] and (job.here / "result").read_bytes() == b"new"


def test_a_file_that_a_restart_has_recreated_keeps_its_number_on_the_guard(job: Job) -> None:
    job.write(job.here / "db", b"old")
    progress.record_recreated(str(job.kept / "undo"), {libc.identity(str(job.here / "db")): 7})
    job.take_over("db")
    assert home_keys(str(job.tree))[libc.identity(str(job.there / "db"))][1] == 7


def test_a_disk_without_birth_times_gets_no_replica(job: Job) -> None:
    """The guard could not tell a new file from the deleted one whose inode it has."""
    (store := job.tree.parent).mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-I", "128", "-O", "^has_journal", f"{store}.img", "2G"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", f"{store}.img", store], check=True)
    try:
        with pytest.raises(MigError, match="no birth times"):
            job.take_over()
    finally:
        libc.umount2(str(store), libc.MNT_DETACH)


def test_results_come_home_after_the_guards_clock_was_set_back(job: Job) -> None:
    for name in ("written", "replaced"):
        job.write(job.here / name, b"old")
    job.take_over("written", "replaced")
    os.link(job.here / "replaced", job.here / "backup")
    when, *rest = msgpack.unpackb((laid := job.tree.parent / "laid").read_bytes())
    laid.write_bytes(msgpack.packb((when + 3600 * 10**9, *rest)))
    (job.there / "replaced").unlink()
    for name in ("replaced", "written"):
        job.write(job.there / name, b"new")
    assert job.come_home() == []
    assert {f.name: f.read_text() for f in job.here.iterdir()} == {"written": "new", "replaced": "new", "backup": "old"}


def test_the_layout_of_an_older_version_is_read(job: Job) -> None:
    job.write(job.here / "result", b"old")
    job.take_over("result")
    laid = job.tree.parent / "laid"
    laid.write_bytes(msgpack.packb(msgpack.unpackb(laid.read_bytes())[:2]))
    job.write(job.there / "result", b"new")
    assert job.come_home() == [] and (job.here / "result").read_bytes() == b"new"


def test_results_for_a_read_only_mount_are_set_apart(job: Job) -> None:
    (job.here / "ro").mkdir()
    os.chown(job.here / "ro", USER, USER)
    for name in ("written", "deleted", "touched"):
        job.write(job.here / "ro" / name, b"old")
    subprocess.run(["mount", "--bind", "-o", "ro", job.here / "ro", job.here / "ro"], check=True)
    try:
        job.take_over("ro", "ro/written", "ro/touched")
        for name in ("ro/written", "ro/made", "result"):
            job.write(job.there / name, b"new")
        (job.there / "ro/deleted").unlink()
        (job.there / "ro/touched").chmod(0o600)
        assert job.come_home() == [f"/work/ro/{name}" for name in ("deleted", "made", "touched", "written")]
    finally:
        libc.umount2(str(job.here / "ro"), libc.MNT_DETACH)
    assert {(job.here / name).read_text() for name in ("apart/work/ro/written", "apart/work/ro/made", "result")} == {"new"}


@pytest.mark.parametrize("obstacle", ["taken name", "other file system"])
def test_a_renamed_directory_is_never_left_hidden(job: Job, obstacle: str) -> None:
    for name in ("from", "to"):
        (job.here / name).mkdir()
        os.chown(job.here / name, USER, USER)
    job.write(job.here / "from/file", b"only at home")
    with contextlib.ExitStack() as mounts:
        if obstacle != "taken name":
            libc.mount("tmpfs", str(job.here / "to"), "tmpfs", 0, "")
            mounts.callback(libc.umount2, str(job.here / "to"), libc.MNT_DETACH)
        job.take_over("to")
        (job.there / "from").rename(job.there / "to/new")
        if obstacle == "taken name":
            (job.here / "to/new").touch()
        assert job.come_home() == ["/work/to/new"]
    assert sorted(os.listdir(job.here)) == ["from", "to"] and (job.here / "from/file").exists()


def test_conflicts_of_a_job_that_started_in_a_foreign_directory_have_a_place(job: Job) -> None:
    with acting_as(User(USER, USER)):
        places = [apart_directory(About(7, 1, "", "job", USER, USER, directory=str(start))) for start in (job.here, job.root)]
    assert places == [f"{job.here}/mosrun-7.apart", "/var/tmp/mosrun-7.apart"]
