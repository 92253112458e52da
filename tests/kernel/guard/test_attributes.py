"""A job's results change only those attributes of home's files that the job has changed."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from mig import wire
from mig.guard.files import build_tree
from mig.guard.files.store import Replica
from tests.support.kernel.guard_job import USER, Job, acl, job

__all__ = ["job"]

ACL = "system.posix_acl_access"
CHANGES: dict[str, Callable[[Path, int], None]] = {
    "new xattr": lambda path, n: os.setxattr(path, "user.new", b"%d" % n),
    "changed xattr": lambda path, n: os.setxattr(path, "user.old", b"%d" % n),
    "removed xattr": lambda path, n: os.setxattr(path, "user.old", b"") if n > 1 else os.removexattr(path, "user.old"),
    "ACL": lambda path, n: os.setxattr(path, ACL, acl(2000 + n)),
    "group": lambda path, n: os.chown(path, -1, USER * (n == 1) + 2000 * (n > 1)),
    "mode": lambda path, n: path.chmod(0o700 + n),
}


def attributes(path: Path) -> tuple[object, ...]:
    return oct((st := path.stat()).st_mode), st.st_uid, st.st_gid, {name: os.getxattr(path, name) for name in os.listxattr(path)}


def take_over(job: Job) -> None:
    job.write(job.here / "file", b"old")
    (job.here / "directory").mkdir()
    for name in ("file", "directory"):
        os.chown(job.here / name, USER, USER + 1)
        os.setxattr(job.here / name, "user.old", b"old")
    job.take_over("file", "directory")


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_at_home_stays(job: Job, change: str) -> None:
    take_over(job)
    for name in ("file", "directory"):
        CHANGES[change](job.here / name, 1)
    wanted = [attributes(job.here / name) for name in ("file", "directory")]
    (job.there / "file").write_bytes(b"new")
    job.write(job.there / "directory/made", b"new")
    assert job.come_home() == [] and (job.here / "file").read_bytes() == b"new"
    assert [attributes(job.here / name) for name in ("file", "directory")] == wanted


@pytest.mark.parametrize("change", CHANGES)
def test_two_changes_of_one_attribute_are_a_conflict(job: Job, change: str) -> None:
    take_over(job)
    for name in ("file", "directory"):
        CHANGES[change](job.there / name, 1)
        CHANGES[change](job.here / name, 2)
    wanted = [attributes(job.here / name) for name in ("file", "directory")]
    assert job.come_home() == ["/work/directory", "/work/file"]
    assert [attributes(job.here / name) for name in ("file", "directory")] == wanted


def test_the_jobs_attribute_joins_what_others_have_changed(job: Job) -> None:
    take_over(job)
    os.setxattr(job.there / "file", "user.job", b"job")
    os.setxattr(job.here / "file", "user.old", b"others")
    (job.here / "file").write_bytes(b"others")
    assert job.come_home() == [] and (job.here / "file").read_bytes() == b"others"
    assert attributes(job.here / "file")[3] == {"user.job": b"job", "user.old": b"others"}


def test_a_change_that_home_denies_is_reported(job: Job) -> None:
    take_over(job)
    os.chown(job.there / "file", -1, USER + 2)
    assert job.come_home() == ["/work/file"]


def test_a_directory_that_the_user_has_also_made_at_home_keeps_its_attributes(job: Job) -> None:
    job.take_over()
    for top in (job.here, job.there):
        (top / "out").mkdir()
        os.chown(top / "out", USER, USER)
    os.setxattr(job.here / "out", "user.tag", b"others")
    (job.here / "out").chmod(0o700)
    wanted = attributes(job.here / "out")
    assert job.come_home() == [] and attributes(job.here / "out") == wanted


@pytest.mark.parametrize("is_changed", [False, True])
def test_with_an_older_guard_a_difference_is_a_conflict(job: Job, monkeypatch: pytest.MonkeyPatch, is_changed: bool) -> None:
    """The messages are those of an older version in both directions, so this is also what a guard sees of an older home."""
    take_over(job)
    send = wire.send

    def without_field(conn: Any, **message: Any) -> None:
        send(conn, **{key: value for key, value in message.items() if key not in ("before", "takes_before")})

    monkeypatch.setattr(wire, "send", without_field)
    (job.there / "file").write_bytes(b"new")
    if is_changed:
        os.setxattr(job.here / "file", "user.old", b"others")
    assert job.come_home() == ["/work/file"] * is_changed
    assert (job.here / ("apart/work/file" if is_changed else "file")).read_bytes() == b"new"


def test_an_attribute_that_only_homes_file_system_has_prevents_no_takeover(job: Job) -> None:
    """NFSv4 lists one for each file."""
    take_over(job)
    table = Replica(job.tree.parent).table
    table.entries = [e._replace(known=False, xattrs=e.xattrs | {b"system.nfs4_acl": bytes(4)}) for e in table.entries]
    build_tree.build(table, str, tree := job.tree.with_name("second"))
    assert os.getxattr(tree / "work/file", "user.old") == b"old"
