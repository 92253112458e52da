"""Jobs whose files are in a home directory that root cannot enter, as on NFS with root_squash."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import Faults
from tests.support.kernel.squashed import PRIVATE_GROUP, private_mounts, squashed
from tests.support.lab.helpers import migrate, servant, where
from tests.support.lab.shared_directory import SHARED, mount_in

pytestmark = pytest.mark.thorough
HOME = f"{SHARED}/home"
ENTER = f"os.chdir({HOME!r}); os.umask(0o77)\n"


@pytest.fixture(autouse=True)
def home(lab: LabUnderTest, tmp_path: Path) -> Iterator[None]:
    """Mount ``HOME`` on n1. Its subdirectory ``w`` is writable."""
    tmp_path.chmod(0o755)
    for name, gid in (("home", PRIVATE_GROUP), ("home/w", 1000)):
        (tmp_path / name).mkdir(0o700)
        os.chown(tmp_path / name, 1000, gid)
    with private_mounts(), squashed(tmp_path, strict=True):
        mount_in(lab, tmp_path, "n1")
        try:
            run(lab, "cp /bin/dash w/sh")
            assert "Permission denied" in lab.run("n1", f"stat {HOME}/w/sh").stderr
            yield
        finally:
            lab.run("n1", f"umount -l {SHARED}", check=True)


def run(lab: LabUnderTest, line: str) -> str:
    return lab.run("n1", f"cd {HOME}; umask 77; {line}", 1000, check=True).stdout


def start(lab: LabUnderTest, mosrun: str) -> int:
    """Start a private program and script that share their output file with the parent shell, and return the PID."""
    run(lab, "echo 'echo $$ >w/pid; echo one; until [ -e w/go ]; do sleep 0.2; done; echo two' >w/script")
    lab.spawn("n1", f"cd {HOME}; umask 77; {{ echo before; {mosrun} w/sh w/script; echo status $?; }} >w/out 2>w/err", 1000)
    lab.wait_for(lambda: run(lab, "grep -s 'one\\|status' w/out; true"), "it starts")
    return int(run(lab, "cat w/pid || cat w/err"))


def finish(lab: LabUnderTest) -> None:
    run(lab, "touch w/go")
    lab.wait_for(lambda: "status" in run(lab, "cat w/out"), "it exits")
    assert run(lab, "cat w/out") == "before\none\ntwo\nstatus 0\n", run(lab, "cat w/err")


def test_a_start_on_a_host_and_a_shared_output_file(lab: LabUnderTest) -> None:
    pid = start(lab, "mosrun -q -N n2")
    lab.wait_for(lambda: where(lab, pid) == "n2", "it runs on n2")
    for to in ("home", "n3"):
        migrate(lab, pid, to)
    finish(lab)


def test_open_mapped_and_locked_files(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do(ENTER + "f = open('w/data', 'w+b', 0); f.write(b'.'); m = mmap.mmap(os.open('w/data', os.O_RDWR), 1)")
        s.do("lock = open('w/lock', 'w'); fcntl.flock(lock, fcntl.LOCK_EX)")
        s.do("record = open('w/record', 'w'); fcntl.lockf(record, fcntl.LOCK_EX)")
        lab.spawn("n1", f"exec flock {HOME}/w/lock touch {HOME}/w/taken", 1000)
        for to in ("n2", "n3", "home", "n2"):
            s.move(to)
            s.do(f"f.write(b'{to}'); m[0] += 1")
            assert run(lab, "test -e w/taken || flock -n w/lock true; echo $?") == "1\n"
        assert s.ask("os.getcwd()") == HOME
        assert s.end() == 0
    assert run(lab, "cat w/data") == "2n2n3homen2"


def test_a_file_that_is_replaced_during_the_move(lab: LabUnderTest, faults: Faults) -> None:
    with servant(lab) as s:
        run(lab, "echo old >w/input; echo new >w/next")
        s.do(ENTER + "f = open('w/input')")
        faults.set("n1", "after_dump", "hang")
        mover = lab.spawn("n1", f"migrate {s.pid} n2", 1000)
        faults.wait("n1", "after_dump")
        run(lab, "mv w/next w/input")
        faults.clear("n1", "after_dump")
        lab.wait_for(lambda: not lab.alive("n1", mover), "the move ends")
        assert s.ask("f.read()") == "old\n"


def test_deleted_files(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do(ENTER + "f = open('w/gone', 'w+b', 0); f.write(b'gone'); os.unlink('w/gone')")
        s.do("g = open('w/old', 'w+b', 0); g.write(b'linked'); os.link('w/old', 'w/new'); os.unlink('w/old')")
        s.do("os.mkdir('w/d'); os.chdir('w/d'); os.rmdir('../d')")
        for to in ("n2", "home"):
            s.move(to)
            assert s.ask("[os.pread(x.fileno(), 9, 0) for x in (f, g)]") == [b"gone", b"linked"]
    assert run(lab, "ls -A w").split() == ["new", "sh"]


def test_a_writer_at_home_opens_the_guests_named_pipe(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do(ENTER + "os.mkfifo('w/fifo'); f = os.open('w/fifo', os.O_RDWR)")
        run(lab, "timeout 30 sh -c 'echo hello >w/fifo'")
        assert s.ask("os.read(f, 99)") == b"hello\n"


def test_its_own_unix_socket(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do(ENTER + "server = socket.socket(socket.AF_UNIX); server.bind('w/socket'); server.listen()")
        run(lab, f"migrate --own-sockets {s.pid} n2 && migrate --own-sockets {s.pid} home")
        assert s.ask("socket.socket(socket.AF_UNIX).connect_ex('w/socket')") == 0
