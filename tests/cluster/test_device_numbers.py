"""A guest's files have another device number than at home: programs that compare it give no wrong result."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from mig.errors import MigError
from tests.support.lab.helpers import servant, where
from tests.support.waiting import PATIENCE

TAR = """
import subprocess, tarfile
tar = subprocess.Popen("tar --one-file-system --sort=name -cf - data".split(), stdout=subprocess.PIPE)
archive = tarfile.open(fileobj=tar.stdout, mode="r|")
archive.next()
"""


@pytest.fixture
def tree(lab: Any) -> Iterator[str]:
    """A directory of user 1000 on n1: ``data`` has 200 files, ``top/disk`` is a mount point with one."""
    make = "mkdir -p data/{0..9}/a top/disk; for f in data/{0..9}/a/{0..19}; do printf %4000s > $f; done; echo x > top/plain"
    path = str(lab.run("n1", f"cd $(mktemp -d); {make}; pwd", 1000, check=True).stdout.strip())
    lab.run("n1", f"mount -t tmpfs -o uid=1000 tmpfs {path}/top/disk; echo precious > {path}/top/disk/file", check=True)
    yield path
    lab.run("n1", f"umount -l {path}/top/disk; rm -rf {path}", check=True)


@pytest.mark.thorough
def test_a_tree_walk_is_not_moved_until_it_has_ended(lab: Any, tree: str) -> None:
    with servant(lab, cwd=tree) as s:
        s.do(TAR)
        lab.admit_as_real(True)
        with pytest.raises(MigError) as refusal:
            lab.ask("n1", "migrate", wait=PATIENCE, pid=s.pid, to="n2")
        assert "compares the device numbers of files" in " ".join(refusal.value.lines())
        assert s.ask("sum(member.isfile() for member in archive), len(tar.stdout.read()) >= 0, tar.wait()") == (200, True, 0)
        s.move("n2")
        s.do(TAR)
        with pytest.raises(MigError) as refusal:
            lab.ask("n1", "migrate", wait=PATIENCE, pid=s.pid, to="home")
        assert "compares the device numbers of files" in " ".join(refusal.value.lines())
        assert where(lab, s.pid) == "n2"
        assert s.ask("sum(member.isfile() for member in archive), len(tar.stdout.read()) >= 0, tar.wait()") == (200, True, 0)


def test_a_program_that_stays_on_one_file_system_does_not_cross_a_mount_point_of_home(lab: Any, tree: str) -> None:
    script = "find top/disk -xdev -type f; find top -xdev -type f; find top -type f | wc -l; rm -rf --one-file-system top; echo $?"
    r = lab.run("n1", ["mosrun", "-N", "n2", "bash", "-c", f"cd {tree}; {script}"], 1000)
    assert r.stdout.split() == ["top/disk/file", "top/plain", "2", "1"]
    assert "Invalid cross-device link" in r.stderr
    assert lab.run("n1", f"cd {tree}; ls top; cat top/disk/file").stdout.split() == ["disk", "precious"]


@pytest.mark.parametrize("uid", [1000, 0])
@pytest.mark.parametrize("journal", ["delete", "wal"])
@pytest.mark.thorough
def test_sqlite_connections_from_before_and_after_a_move_exclude_each_other(lab: Any, tree: str, journal: str, uid: int) -> None:
    with servant(lab, uid, cwd=tree) as s:
        s.do("import sqlite3; connect = lambda: sqlite3.connect('db', timeout=0, isolation_level=None); one = connect()")
        s.do(f"one.execute('pragma journal_mode={journal}'); one.execute('create table t (n)')")
        s.move("n2")
        s.do("one.execute('begin immediate'); one.execute('insert into t values (1)'); two = connect()")
        s.do("try: two.execute('begin immediate'); said = 'got in'\nexcept sqlite3.OperationalError as e: said = str(e)")
        assert s.ask("said") == "database is locked"
        s.do("one.execute('commit'); two.execute('insert into t values (2)')")
        refused = lab.run("n1", ["migrate", str(s.pid), "n3"], uid)
        assert refused.returncode == 3 and "connections to the SQLite database" in refused.stderr
        s.do("two.close()")
        s.move("home")
        assert s.ask("one.execute('select sum(n) from t').fetchone()") == (3,)


def test_a_guest_that_has_come_home_sees_later_mounts(lab: Any, tree: str) -> None:
    lab.run("n1", f"cd {tree}/top/disk; mount --make-shared .; mkdir later", check=True)
    with servant(lab) as s:
        s.move("n2")
        s.move("home")
        lab.run("n1", f"cd {tree}/top/disk; mount -t tmpfs tmpfs later; touch later/data", check=True)
        assert s.ask(f"os.listdir('{tree}/top/disk/later')") == ["data"]
