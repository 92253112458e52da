"""The copies of home's files that a job's guard gets, through real FUSE: exact while the job goes on, and no less than home's where it goes
on with them."""

from __future__ import annotations

import mmap
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig import wire
from mig.checkpoints.disk import About, CheckpointDir
from mig.checkpoints.files.marks import BLANK
from mig.guard.files import send
from mig.guard.files.store import Replica
from mig.homefs import access_log
from tests.support.kernel.guard_trial import brought_home, copied, copies, differences, fetched, results
from tests.support.kernel.homefs_host import REPO, Home, Host, home, host, served
from tests.support.kernel.undo_picture import picture

__all__ = ["home", "host"]

FILES = """
    os.makedirs("tree/sub/deep"); os.chdir("tree"); os.chmod(".", 0o700)  # or the guard, which is this node too, would have them itself
    for n in range(12):
        with open(f"sub/{n}", "wb") as f: f.write(bytes([n + 1]) * 300_000)
    with open("large", "wb") as f: f.write(os.urandom(9 << 20))
    with open("never read", "w") as f: f.write("quite right")
    os.link("large", "sub/hard"); os.symlink("sub/3", "soft"); os.mkfifo("fifo"); os.chmod("sub/5", 0o640); os.chown("sub/6", 1000, 1000)
    os.setxattr("large", "user.colour", b"blue"); os.mkdir("never seen", 0o700)
    for name in ("in it", "other"): open(f"never seen/{name}", "w").write(name)
    os.makedirs("program/__pycache__"); open("program/used.py", "w").close()
    for n in range(3): open(f"program/__pycache__/later{n}.pyc", "w").write(str(n))
"""
PROGRAM = """
    import itertools, random, select
    os.chdir("tree"); chance = random.Random(7)
    large = open("large", "r+b")
    for n in range(12): open(f"sub/{n}", "rb").read(1)
    os.listdir("sub/deep")
    def some(): return f"sub/{chance.randrange(20)}"
    for n in itertools.count():
        large.seek(chance.randrange(9 << 20)); large.write(chance.randbytes(70_000)); large.flush()
        with open("new", "wb") as f: f.write(chance.randbytes(50_000))
        os.replace("new", some())
        for change in (lambda: os.rename(some(), f"sub/deep/{n % 7}"), lambda: os.unlink(some()), lambda: os.truncate(some(), 999),
                       lambda: os.rename("sub", "other") or os.rename("other", "sub")):
            try: change()
            except FileNotFoundError: pass
        if n >= 5 and (n == 5 or select.select([sys.stdin], [], [], 0)[0]):
            if n > 5: os.read(0, 1)
            say("stands")
            if os.read(0, 1) == b"e": break
"""


@pytest.fixture
def kept() -> Iterator[str]:
    """The directories of checkpoints at home, and of the guard."""
    d = tempfile.mkdtemp(prefix="mig-guard-")
    CheckpointDir(Path(d)).open(About(1, 1, "", "job", 0, 0))
    try:
        yield d
    finally:
        os.rename(d, f"{d}-over")  # the file server may be about to add something
        shutil.rmtree(f"{d}-over")


def test_a_copy_is_what_was_there_at_the_mark(home: Home, host: Host, kept: str) -> None:
    home.run(FILES)
    assert home.ask("note use", file=f"{kept}/used") == {"op": "use noted"}
    job = host.start(PROGRAM)
    assert job.stdin is not None
    sent = []
    for mark in range(3):
        assert job.line() == "stands"
        before = picture(f"{home.here}/tree")
        assert home.ask("mark", number=mark, directory=f"{kept}/undo") == {"op": "marked"}
        job.go_on()
        sent.append(copied(Replica(f"{kept}/guard"), kept, mark, home.here))  # from /, others' files in /tmp could count
        job.go_on()
    assert job.line() == "stands"
    job.stdin.write("e")
    job.end()
    tree = Path(kept, "guard/tree")
    Replica(f"{kept}/guard").lay_out(tree)
    assert differences(before, tree / "tree") == []
    assert sent[0].bytes > sent[2].bytes > 0, "what has not changed does not travel again"


@pytest.mark.thorough
def test_a_number_that_another_file_has_by_now(home: Home, host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where the undo log is on another disk, it has copies of deleted files, and their inodes are free."""
    kept = tempfile.mkdtemp(prefix="mig-guard-", dir="/dev/shm")
    try:
        CheckpointDir(Path(kept)).open(About(1, 1, "", "job", 0, 0))
        home.run('os.mkdir("tree", 0o700); open("tree/f", "w").write("what it was")')
        home.ask("note use", file=f"{kept}/used")
        host.run('open("tree/f").close()')
        home.ask("mark", number=0, directory=f"{kept}/undo")
        path, is_late, really = f"{home.here}/tree/f".encode(), list[bool](), send._opened

        def too_late(of: bytes) -> int:
            if of == path and not is_late:
                is_late.append(True)
                number = os.stat(path).st_ino
                host.run('os.unlink("tree/f"); [open(f"tree/{n}", "w").write("another one") for n in range(300)]')
                if same := [n for n in os.listdir(f"{home.here}/tree") if os.stat(f"{home.here}/tree/{n}").st_ino == number]:
                    host.run(f'os.rename("tree/{same[0]}", "tree/f")')
            return really(of)

        monkeypatch.setattr(send, "_opened", too_late)
        store = Replica(f"{kept}/guard")
        copied(store, kept, 0, "/")
        store = Replica(f"{kept}/guard")
        store.lay_out(Path(kept, "guard/tree"))
        assert Path(f"{kept}/guard/tree{home.here}/tree/f").read_text() == "what it was"
    finally:
        home.ask("forget marks", before=-1)
        shutil.rmtree(kept)


def test_hosts_keep_what_they_have_of_a_file_that_is_copied(home: Home, host: Host, kept: str) -> None:
    """Of a file that the guest writes, a host drops all when somebody at home opens it: that may be gigabytes at each checkpoint."""
    home.run('open("f", "wb").write(bytes(3 << 20))')
    home.ask("note use", file=f"{kept}/used")
    job = host.start("""
        f = open("f", "r+b"); m = mmap.mmap(f.fileno(), 0); m[0] = m[1 << 20]  # from now on the host has it in memory
        for _ in range(2):
            say("has read it"); sys.stdin.readline()
            vec = (ctypes.c_ubyte * 768)(); at = ctypes.addressof(ctypes.c_char.from_buffer(m))
            assert not ctypes.CDLL(None).mincore(ctypes.c_void_p(at), ctypes.c_size_t(3 << 20), vec)
            say(sum(v & 1 for v in vec) > 0)
    """)
    assert job.line() == "has read it"
    with access_log.copying(f"{kept}/used"):
        Path(home.here, "f").read_bytes()
    job.go_on()
    assert job.line() == "True"
    assert job.line() == "has read it"
    Path(home.here, "f").read_bytes()
    job.go_on()
    assert job.line() == "False"
    job.end()


@pytest.mark.parametrize("seed", range(2))
def test_random_changes_while_it_is_copied(seed: int) -> None:
    assert copies(seed) == ""


def test_what_others_have_changed_stays(home: Home, host: Host, kept: str) -> None:
    """The job's own version of it is put apart."""
    home.run("""
        os.makedirs("tree/empty"); os.chdir("tree"); os.chmod(".", 0o700)
        for name in ("both", "job", "others", "deleted", "renamed", "unread", "missing"): open(name, "w").write(name)
    """)
    home.ask("note use", file=f"{kept}/used")
    host.run('os.chdir("tree"); [open(n).close() for n in os.listdir(".") if n not in ("empty", "unread")]; os.listdir("empty")')
    home.ask("mark", number=0, directory=f"{kept}/undo")
    store, tree = Replica(f"{kept}/guard"), Path(kept, "guard/tree")
    copied(store, kept, 0, "/")
    store.lay_out(tree)
    here, there = Path(home.here, "tree"), Path(f"{tree}{home.here}/tree")
    for name in ("both", "job", "new", "empty/new"):
        (there / name).write_text("by the job")
    (there / "deleted").unlink()
    (there / "renamed").rename(there / "empty/renamed")
    (there / "unread").rename(there / "empty/unread")
    (there / "missing").rename(there / "empty/missing")
    (here / "missing").unlink()
    for name in ("both", "others", "new", "deleted"):
        (here / name).write_text("by others")
    conflicts = brought_home(store, tree, kept, "/")
    assert conflicts == [f"{home.here}/tree/{name}" for name in ("both", "deleted", "empty/missing", "new")]
    found = {str(f.relative_to(here)): f.read_text() for f in here.rglob("*") if f.is_file()}
    assert found == {
        "both": "by others", "others": "by others", "new": "by others", "deleted": "by others", "job": "by the job",
        "empty/new": "by the job", "empty/renamed": "renamed", "empty/unread": "unread",
    }  # fmt: skip
    apart = Path(f"{kept}/apart{home.here}/tree")
    assert {f.name: f.read_text() for f in apart.rglob("*") if f.is_file()} == {
        "both": "by the job", "new": "by the job", "missing": "missing",
    }  # fmt: skip


def test_a_guard_gets_no_further_than_the_jobs_user(home: Home, host: Host, kept: str) -> None:
    """Its root may write anything into the job's tree."""
    CheckpointDir(Path(kept)).open(About(1, 1, "", "job", 1000, 1000))
    home.run("""
        os.mkdir("tree"); os.chdir("tree"); os.mkdir("roots"); os.chmod(".", 0o711)
        for name in ("mine", "secret", "read only", "roots/old"): open(name, "w").write(name)
        for name in ("hidden.py", "users.py"):  # parts of a program, which go along if the user may read them
            open(name, "w").write(name); os.chmod(name, 0o600)
        os.chown("users.py", 1000, 1000); os.chmod("secret", 0o600); os.chown("mine", 1000, 1000); os.chown(".", 1000, 1000)
    """)
    home.ask("note use", file=f"{kept}/used")
    host.run('os.chdir("tree"); [open(name).close() for name in ("mine", "secret", "read only", "roots/old")]')
    home.ask("mark", number=0, directory=f"{kept}/undo")
    store, tree = Replica(f"{kept}/guard"), Path(kept, "guard/tree")
    copied(store, kept, 0, "/")
    store.lay_out(tree)
    here, there = Path(home.here, "tree"), Path(f"{tree}{home.here}/tree")
    assert [BLANK in os.listxattr(there / name) for name in ("hidden.py", "users.py")] == [True, False]
    before = picture(here / "roots"), (here / "secret").read_text(), (here / "read only").read_text()
    for name in ("mine", "secret", "read only", "roots/old", "roots/new", "new"):
        (there / name).write_text("by the guard")
    os.chown(there / "new", 1000, 1000)
    conflicts = brought_home(store, tree, kept, "/", apart=f"{here}/apart")
    assert conflicts == [f"{here}/{name}" for name in ("read only", "roots/new", "roots/old", "secret")]
    assert (picture(here / "roots"), (here / "secret").read_text(), (here / "read only").read_text()) == before
    assert (here / "mine").read_text() == (here / "new").read_text() == "by the guard"


@pytest.mark.parametrize("seed", range(2))
def test_random_changes_at_the_guard_come_home(seed: int) -> None:
    assert results(seed) == ""


@pytest.mark.long
@pytest.mark.parametrize("first", range(100, 400, 50))
def test_many_random_changes(first: int) -> None:
    r = subprocess.run(
        [sys.executable, "-m", "tests.support.kernel.guard_trial", str(first), "50"], cwd=REPO, capture_output=True, text=True
    )
    assert r.returncode == 0, r.stdout + r.stderr


@pytest.mark.thorough
def test_what_the_guard_lacks_is_waited_for(home: Home, host: Host, kept: str) -> None:
    """It has the names of all files in the directories that the job has used, and the contents of those that it has opened."""
    home.run(FILES + '    os.mknod("device", 0o20666, os.makedev(1, 3))')
    home.ask("note use", file=f"{kept}/used")
    number = host.run("""
        os.chdir("tree"); open("sub/1").close(); open("soft").close(); open("sub/deep/made", "w").write("new"); os.stat("program/used.py")
        say(os.stat("sub/1").st_ino)
    """)
    home.ask("mark", number=0, directory=f"{kept}/undo")
    store = Replica(f"{kept}/guard")
    copied(store, kept, 0, "/")
    tree, put_aside = Path(kept, "guard/tree"), f"{home.here}/aside"
    store.lay_out(tree)
    os.rename(f"{home.here}/tree", put_aside)  # this node is home and guard: it shall not have them itself
    guard = Home(here=home.here, asks=True, more=["--root", str(tree), "--partial"])
    try:
        again = guard.host()
        assert again.run('say(os.stat("tree/sub/1").st_ino)') == number, "programs remember it, as SQLite does"
        again.run("""
            os.chdir("tree")
            assert open("sub/1", "rb").read() == b"\\2" * 300_000 and len(open("soft", "rb").read()) == 300_000
            assert open("sub/deep/made").read() == "new" and os.stat("never read").st_size == 11
            assert [open(f"program/__pycache__/later{n}.pyc").read() for n in range(3)] == ["0", "1", "2"], "a module that is imported late"
            assert fails(open, "device") == "ENXIO", "the guard's own devices are out of reach"
            assert fails(open, "sub/new") == fails(os.stat, "nothing") == "ENOENT"
            assert sorted(os.listdir("sub/deep")) == ["made"] and os.listxattr("large") == ["user.colour"]
            with open("large", "w") as f: f.write("what was there does not matter")
            assert open("large").read()[:4] == "what" and os.stat("sub/hard").st_size == 30
        """)
        for waits, path in ('open("never read").read()', "never read"), ('open("never seen/in it").read()', "never seen/in it"):
            job = again.start(f'os.chdir("tree"); say({waits})')
            question = wire.recv(guard.questions)
            assert question == {"op": "lacks", "id": question["id"], "path": f"{home.here}/tree/{path}"}
            if path == "never read":
                wire.send(guard.questions, id=question["id"], comes=True)
                assert wire.recv(guard.questions)["path"] == question["path"], "it looks again"
                os.chmod(put_aside, 0o755)
                os.rename(put_aside, f"{home.here}/tree")
                wire.send(guard.questions, id=question["id"] + 1, comes=True)
                assert job.line() == "quite right"
                job.end()
            else:
                assert store.lacking() == [f"{home.here}/tree/never read", question["path"]]
                fetched(store, kept)
                wire.send(guard.questions, id=question["id"], comes=True)
                assert job.line() == "in it"
                job.end()
        job = again.start('os.chdir("tree"); open("never seen/other")')
        wire.send(guard.questions, id=wire.recv(guard.questions)["id"], comes=False)  # it will never be there
        assert "Input/output error" in job.communicate()[1]
    finally:
        guard.end()
    before = picture(f"{home.here}/tree")
    assert brought_home(store, tree, kept, "/") == []
    after = picture(f"{home.here}/tree")
    assert {path for path in before | after if before.get(path) != after.get(path)} == {b"large", b"sub/hard"}, (
        "what the job has written there"
    )


def test_a_write_through_a_mapping_on_a_tmpfs_is_replicated(kept: str) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as top, served(here=top) as home:
        Path(top, "input").write_text("old")
        home.ask("note use", file=f"{kept}/used")
        home.host().run('open("input").read(); time.sleep(0.1)')
        home.ask("mark", number=0, directory=f"{kept}/undo")
        copied(Replica(f"{kept}/guard"), kept, 0, top)
        with open(f"{top}/input", "r+b") as f, mmap.mmap(f.fileno(), 0) as mapped:
            mapped[:] = mapped[:].upper()
        home.ask("mark", number=1, directory=f"{kept}/undo")
        copied(Replica(f"{kept}/guard"), kept, 1, top)
    Replica(f"{kept}/guard").lay_out(Path(kept, "guard/tree"))
    assert Path(kept, "guard/tree/input").read_text() == "OLD"
