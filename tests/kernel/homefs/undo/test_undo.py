"""What a guest has changed in home's files since a mark is undone, through real FUSE and TCP."""

from __future__ import annotations

import os
import signal
import tempfile
from pathlib import Path

import pytest

from mig.homefs.client.mount import MountError, connect
from tests.support.kernel.homefs_host import Home, Host, home, host, stop
from tests.support.kernel.homefs_locks import HOLD_FLOCK, TRY_FLOCK, eventually
from tests.support.kernel.undo_log import BEFORE, log_directory
from tests.support.kernel.undo_picture import picture
from tests.support.waiting import some, until

__all__ = ["home", "host", "log_directory"]


CHANGES = {
    "contents": 'f = open("old", "r+b"); f.seek(20000); f.write(b"x" * 9000); f.seek(0); f.write(b"y")',
    "grown": 'open("old", "ab").write(b"more" * 50000)',
    "truncated": 'open("old", "wb").write(b"short"); os.truncate("sub/other", 17); os.truncate("sub/other", 99999)',
    "mapped": 'f = open("old", "r+b"); m = mmap.mmap(f.fileno(), 0); m[5:9] = b"9876"; m.flush(); m.close()',
    "holes": "f = os.open('old', os.O_RDWR); assert not ctypes.CDLL(None).fallocate(f, 3, ctypes.c_long(4096), ctypes.c_long(40000))",
    "created": 'open("new", "w").write("n"); os.mkdir("made"); open("made/in", "w").close(); os.symlink("x", "made/l")',
    "made and deleted": 'open("new", "w").write("n"); os.unlink("new"); os.mkdir("made"); os.rmdir("made")',
    "unlinked": 'os.unlink("old"); os.unlink("sub/hard"); os.unlink("soft"); os.unlink("fifo"); os.rmdir("empty")',
    "unlinked, then written": 'f = open("old", "r+b"); os.unlink("old"); assert os.fstat(f.fileno()).st_nlink == 1; f.write(b"xxx")',
    "renamed": 'os.rename("old", "sub/other"); os.rename("sub", "empty"); open("sub", "w").close(); os.rename("empty/deep", "deep")',
    "attributes": 'os.chmod("old", 0o600); os.chown("sub", 5, 6); os.utime("sub/other", (7, 8)); os.removexattr("old", "user.colour")',
    "linked": 'os.link("sub/other", "again"); os.link("again", "sub/third"); os.unlink("sub/other")',
    "all gone": 'import shutil\nfor n in os.listdir("."): shutil.rmtree(n) if os.path.isdir(n) and not os.path.islink(n) else os.unlink(n)',
}
QUICK = ("contents", "mapped", "renamed", "unlinked, then written", "all gone")


@pytest.mark.parametrize("what", some(((c,) for c in CHANGES), *((c,) for c in QUICK), others=pytest.mark.thorough))
def test_changes_are_undone(home: Home, host: Host, log_directory: str, what: str) -> None:
    home.run(BEFORE)
    before = picture(f"{home.here}/tree")
    assert home.ask("mark", number=1, directory=log_directory) == {"op": "marked"}
    host.run(f'os.chdir("tree")\n{CHANGES[what]}')
    assert (what == "made and deleted") == ({**before, b"": ()} == {**picture(f"{home.here}/tree"), b"": ()})
    undone = home.ask("undo", to=1)
    assert undone["conflicts"] == []
    assert picture(f"{home.here}/tree") == before
    late = host.start('open("late", "w")')
    assert "Error: " in late.communicate()[1], "its mount is over"
    home.hosts.remove(host)
    host.end()
    home.host().run('os.chdir("tree"); open("old", "w").write("again")')
    assert home.ask("undo", to=1)["conflicts"] == [] and picture(f"{home.here}/tree") == before
    assert home.ask("forget marks", before=-1) == {"op": "marks forgotten"} and os.listdir(log_directory) == []


def test_a_host_that_still_writes_has_lost_its_mount(home: Home, host: Host, log_directory: str) -> None:
    """It was only cut off: what it has sent and will send is not done."""
    home.run(BEFORE)
    before = picture(f"{home.here}/tree")
    assert home.ask("mark", number=1, directory=log_directory) == {"op": "marked"}
    writers = [
        host.start(f"""
            f = os.open("tree/old", os.O_RDWR); say("open")
            while True: os.pwrite(f, b"x" * 50000, {at}); open("tree/new{at}", "w").close(); os.unlink("tree/new{at}")
        """)
        for at in range(3)
    ]
    assert [w.line() for w in writers] == ["open"] * 3
    until(lambda: Path(home.here, "tree/old").read_bytes()[5:9] == b"xxxx", "what the guest writes")
    assert home.ask("undo", to=1)["conflicts"] == []
    for w in writers:
        assert "Error: " in w.communicate()[1]
    with pytest.raises(MountError):
        connect("127.0.0.1", home.port, home.token, mount_id=bytes.fromhex(host.mount_id))
    assert picture(f"{home.here}/tree") == before
    assert home.host().run('print(len(os.listdir("tree")))') == str(len(os.listdir(f"{home.here}/tree")))


@pytest.mark.parametrize("then", ["it is started again", "it was leaving", "it has ended"])
def test_the_locks_of_a_dead_host_wait_for_the_guest(home: Home, host: Host, log_directory: str, then: str) -> None:
    """Nobody else gets them meanwhile."""
    home.run('open("file", "w").close()')
    assert home.ask("mark", number=1, directory=log_directory) == {"op": "marked"}
    guest = host.start(HOLD_FLOCK)
    assert guest.line() == "held"
    home.host()  # a node to which it might go
    if then == "it was leaving":
        assert home.ask("hand over") == {"op": "handed over"}
    os.kill(host.pumps[0], signal.SIGKILL)
    until(lambda: len(home.ask("mounts")["mounts"]) == 1, "the mount is gone")
    assert home.run(TRY_FLOCK) == "taken"
    stop(guest)
    if then == "it has ended":
        assert home.ask("forget marks", before=-1) == {"op": "marks forgotten"}
    else:
        for _ in range(2):  # the second time it has been stored, and its images are lost as well
            assert home.ask("hand over") == {"op": "handed over"} and not home.ask("undo", to=1)["conflicts"]
            assert home.run(TRY_FLOCK) == "taken"
        copy = home.host().start(HOLD_FLOCK)
        assert copy.line() == "held" and home.ask("arrived")["op"]
        assert home.run(TRY_FLOCK) == "taken"
        copy.end()
    eventually(lambda: home.run(TRY_FLOCK), "free")


RANDOM = """
    import random
    c, opened = random.Random({seed}), []
    def name(): return "/".join(c.choices("abc", k=c.choice((1, 1, 2, 3))))
    def write():
        f = c.choice(opened); os.pwrite(f, c.randbytes(c.choice((1, 5000, 70000))), c.randrange(100000))
    def mapped():
        f = c.choice(opened); at = c.randrange(os.fstat(f).st_size or 1)
        with mmap.mmap(f, 0) as m: m[at:at + 1] = b"m"
    changes = (
        write, write, write, mapped, lambda: os.ftruncate(c.choice(opened), c.randrange(100000)),
        lambda: opened.append(os.open(name(), os.O_RDWR | os.O_CREAT | c.choice((0, os.O_TRUNC, os.O_APPEND, os.O_EXCL)))),
        lambda: os.close(opened.pop(c.randrange(len(opened)))), lambda: os.mkdir(name()), lambda: os.symlink("x", name()),
        lambda: os.unlink(name()), lambda: os.rmdir(name()), lambda: os.rename(name(), name()), lambda: os.rename(name(), name()),
        lambda: os.link(name(), name()), lambda: os.chmod(name(), c.randrange(0o1000)), lambda: os.chown(name(), c.randrange(3), -1),
        lambda: os.utime(name(), (c.randrange(99999), c.randrange(99999))), lambda: os.setxattr(name(), "user.x", c.randbytes(9)),
        lambda: os.mkfifo(name()), lambda: os.truncate(name(), c.randrange(100000)),
    )
    os.chdir("tree")
    for line in sys.stdin:
        done = 0
        while done < 150:
            try: c.choice(changes)(); done += 1
            except (OSError, ValueError, IndexError): pass
        say("done")
"""


@pytest.mark.parametrize("seed", some([(n,) for n in range(4)], (0,), others=pytest.mark.thorough))
@pytest.mark.thorough
def test_random_changes_are_undone(home: Home, host: Host, log_directory: str, seed: int) -> None:
    home.run('os.mkdir("tree")')
    guest = host.start(RANDOM.format(seed=seed))
    pictures = []
    for n in range(3):
        guest.go_on()
        assert guest.line() == "done"
        host.run("from mig.kernel import syscalls; syscalls.syncfs(os.open('.', os.O_RDONLY))")
        pictures.append(picture(f"{home.here}/tree"))
        assert home.ask("mark", number=n, directory=log_directory) == {"op": "marked"}
    guest.go_on()
    assert guest.line() == "done"
    for n in (2, 1, 0):
        answer = home.ask("undo", to=n)
        assert answer.get("conflicts") == [], answer
        assert picture(f"{home.here}/tree") == pictures[n]
    stop(guest)


@pytest.mark.parametrize(
    ("name", "change"),
    [("new", "m[:3] = b'new'; m.flush()"), ("sub/new", "os.write(f, b'new')"), ("sub/new", "os.utime('sub/new', (7, 8))")],
    ids=["mapped", "written", "by its new name"],
)
def test_a_file_that_has_lost_its_first_name_with_the_log_on_another_disk(home: Home, host: Host, name: str, change: str) -> None:
    """sem_open(3) and git publish a file by link and unlink."""
    home.run(BEFORE)
    with tempfile.TemporaryDirectory(prefix="mig-undo-", dir="/dev/shm") as directory:
        guest = host.start(f"""
            os.chdir("tree"); f = os.open("first", os.O_RDWR | os.O_CREAT); os.write(f, b"old"); m = mmap.mmap(f, 3)
            os.link("first", {name!r}); os.unlink("first"); say("linked"); sys.stdin.readline()
            {change}
        """)
        assert guest.line() == "linked"
        before = picture(f"{home.here}/tree")
        assert home.ask("mark", number=1, directory=directory) == {"op": "marked"}
        guest.end()
        assert picture(f"{home.here}/tree") != before
        assert home.ask("undo", to=1)["conflicts"] == [] and picture(f"{home.here}/tree") == before
        assert home.ask("forget marks", before=-1) == {"op": "marks forgotten"}
