"""After a takeover, a job renames and removes files and directories of which its guard has only the names."""

from __future__ import annotations

import contextlib
import io
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgpack
import pytest

from mig import wire
from mig.checkpoints.disk import About, CheckpointDir
from mig.checkpoints.files.marks import LACKING, LISTED, MORE
from mig.guard.files.store import Replica
from mig.homefs.undo.rollback import progress
from mig.kernel.ready import readable
from tests.support.kernel.guard_job import Job, acl, job
from tests.support.kernel.guard_trial import brought_home, copied, fetched
from tests.support.kernel.homefs_host import Home, Host, home, host
from tests.support.waiting import some, until

__all__ = ["home", "host", "job"]

FILES = """
    os.makedirs("tree/far/away/full"); os.chmod("tree", 0o700); os.chdir("tree/far/away")
    for name in ("a", "b", "full/c"): open(name, "w").write(name)
    os.link("a", "full/link")
"""
CASES = {
    "renamed file": ('os.rename("b", "a"); say(open("a").read())', "b"),
    "renamed directory": ('os.rename("full", "other"); say(open("other/c").read())', "full/c"),
    "rmdir": ('say(fails(os.rmdir, "full"))', "ENOTEMPTY"),
    "replaced directory": ('os.mkdir("new"); say(fails(os.rename, "new", "full"))', "ENOTEMPTY"),
    "hard link": ('open("a", "w").write("new"); say(open("full/link").read())', "new"),
}


@contextlib.contextmanager
def run_on_guard(home: Home, host: Host, code: str, expected: str) -> Iterator[tuple[Replica, Callable[[], list[str]]]]:
    """Run ``code`` after a takeover, and provide the guard's store and a function that brings its results home."""
    with tempfile.TemporaryDirectory(prefix="mig-guard-") as kept:
        CheckpointDir(Path(kept)).open(About(1, 1, "", "job", 0, 0))
        home.ask("note use", file=f"{kept}/used")
        host.run('os.stat("tree")')
        home.ask("mark", number=0, directory=f"{kept}/undo")
        copied(store := Replica(f"{kept}/guard"), kept, 0, "/")
        home.ask("forget marks", before=-1)
        store.lay_out(tree := Path(kept, "guard/tree"))
        guard = Home(here=home.here, asks=True, more=["--root", str(tree), "--partial"])
        try:
            job, fetches = guard.host().start(f'os.chdir("tree/far/away"); {code}'), 0
            while job.poll() is None:
                if readable(guard.questions, seconds=0.02):
                    question, fetches = wire.recv(guard.questions), fetches + 1
                    fetched(store, kept)
                    wire.send(guard.questions, id=question["id"], comes=question["op"] == "lacks" and fetches < 10)
            assert job.communicate() == (f"{expected}\n", "") and fetches
        finally:
            guard.end()
        yield store, lambda: brought_home(store, tree, kept, "/")
        assert sorted(os.listdir(away := f"{home.here}/tree/far/away")) == sorted(os.listdir(f"{tree}{away}"))


@pytest.mark.parametrize("case", some(zip(CASES), ("renamed file",), others=pytest.mark.thorough))
def test_the_outcome_is_as_at_home(home: Home, host: Host, case: str) -> None:
    home.run(FILES)
    with run_on_guard(home, host, *CASES[case]) as (_, come_home):
        assert come_home() == []


@pytest.mark.parametrize("is_older", [False, True])
@pytest.mark.thorough
def test_attributes_of_a_file_that_was_fetched_later_are_merged(home: Home, host: Host, is_older: bool) -> None:
    """It inherits no ACL on the guard.  In the store of an older version, a difference is a conflict."""
    home.run(FILES + f"    os.chown('b', 5, 6); os.setxattr('b', 'user.a', b'old'); os.setxattr('.', 'system.posix_acl_default', {acl(7)})")
    code = '[open(name, "w").write("new") for name in "ab"]; say(os.listxattr("b"))'
    with run_on_guard(home, host, code, "['user.a']") as (store, come_home):
        os.setxattr(b := Path(home.here, "tree/far/away/b"), "user.a", b"others")
        if is_older:
            records = msgpack.Unpacker(io.BytesIO((listed := store.directory / LISTED).read_bytes()))
            listed.write_bytes(b"".join(msgpack.packb(record[:9]) for record in records))
        assert come_home() == [str(b)] * is_older
        assert (b.with_name("a").read_text(), b.read_text()) == ("new", "b" if is_older else "new")
        assert {name: os.getxattr(b, name) for name in os.listxattr(b)} == {"user.a": b"others"}


@pytest.mark.thorough
def test_a_file_that_was_fetched_later_is_compared_by_content(home: Home, host: Host) -> None:
    """Both get a new ctime at home: one by chmod, the other by an edit that keeps size and mtime."""
    home.run(FILES)
    with run_on_guard(home, host, 'say([open(name, "a").write("+") for name in "ab"])', "[1, 1]") as (store, come_home):
        progress.Progress(log := f"{store.directory.parent}/undo", 0).close()
        progress.end(log)
        a, b, ended = Path(home.here, "tree/far/away/a"), Path(home.here, "tree/far/away/b"), time.time_ns()
        until(lambda: a.chmod(0o600) or a.stat().st_ctime_ns > ended)
        mtime = b.stat().st_mtime_ns
        b.write_text("B")
        os.utime(b, ns=(0, mtime))
        assert come_home() == [str(b)]
        assert (a.read_text(), a.stat().st_mode & 0o777, b.read_text()) == ("a+", 0o600, "B")


def test_fetches_of_a_file_that_has_changed_at_home_do_not_fill_the_disk(job: Job) -> None:
    job.write(it := job.here / "it", b"old")
    job.take_over()
    for data, count in ((b"longer", 0), (b"old", 1)):
        it.write_bytes(data)
        job.tree.with_name(LACKING).write_bytes(b"/work/it\0")
        fetched(Replica(job.tree.parent), str(job.kept), str(job.root))
        assert len(os.listdir(job.tree.with_name(MORE))) == count
