"""A lock that only a mapping holds is told from the other locks on a mapped file."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator

import pytest

from mig.errors import MigError
from mig.migration import mapped_locks

PRELUDE = """
import ctypes, fcntl, os, struct, sys
def new(name="data"): return os.open(name, os.O_RDWR | os.O_CREAT)
def flock(fd): fcntl.flock(fd, fcntl.LOCK_SH); return fd
def ofd(fd): fcntl.fcntl(fd, 37, struct.pack("hhqqq", fcntl.F_RDLCK, 0, 0, 0, 0)); return fd
def keep(fd): assert ctypes.CDLL(None).mmap(None, 1, 1, 2, fd, None) != -1; os.close(fd)
def by_child(fd):
    if not (pid := os.fork()): flock(fd); os._exit(0)
    is_container = os.stat("/proc/self/ns/pid").st_ino != 0xEFFFFFFC  # which hides the lock of a reaped process
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT * is_container); return fd
def go_on_in_child():
    if os.fork(): os.wait(); os._exit(0)
"""
Start = Callable[[str], int]


@pytest.fixture
def start() -> Iterator[Start]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as where, contextlib.ExitStack() as stack:

        def run(code: str) -> int:
            command = ["/usr/bin/python3", "-Sc", f"{PRELUDE}{code}\nprint(os.getpid(), flush=True); sys.stdin.read()"]
            process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=where))
            assert process.stdout is not None
            return int(process.stdout.readline())

        yield run


@pytest.mark.parametrize(
    ("tree", "other"),
    [
        ("keep(flock(new())); new()", ""),
        ("keep(flock(new())); os.dup(flock(new()))", ""),
        ("keep(flock(new())); os.unlink('data')", ""),
        ("keep(flock(new())); go_on_in_child()", ""),
        ("keep(by_child(new()))", ""),
        ("keep(ofd(new()))", ""),
        ("keep(ofd(new()))", "os.dup(ofd(new()))"),
    ],
)
def test_a_lock_without_a_descriptor_is_refused(start: Start, tree: str, other: str) -> None:
    start(other)
    with pytest.raises(MigError, match=r"it has closed /dev/shm/\w+/data"):
        mapped_locks.check_at_home([start(tree)])


@pytest.mark.parametrize(
    ("tree", "other"),
    [
        ("keep(os.dup(ofd(flock(new())))); ofd(flock(new()))", ""),
        ("keep(os.dup(by_child(new())))", ""),
        ("keep(os.dup(flock(os.memfd_create('m'))))", ""),
        ("keep(new()); keep(new('x.so'))", "[fcntl.lockf(new(name), fcntl.LOCK_EX) for name in ('data', 'x.so')]"),
        ("keep(new()); os.mkdir('hsperfdata_x'); keep(flock(new('hsperfdata_x/1')))", ""),
    ],
)
def test_other_locks_are_no_obstacle(start: Start, tree: str, other: str) -> None:
    start(other)
    assert not mapped_locks.check_at_home([start(tree)])


@pytest.mark.parametrize("lock", ["flock", "ofd"])
@pytest.mark.parametrize("file", ["new('kept.so')", "os.memfd_create('kept')"])
def test_code_and_memory_are_no_exception(start: Start, lock: str, file: str) -> None:
    with pytest.raises(MigError, match=r"it has closed /.*kept"):
        mapped_locks.check_at_home([start(f"keep({lock}({file}))")])


@pytest.mark.parametrize(
    ("tree", "other"),
    [
        ("keep(new())", "ofd(flock(new())); ofd(new()); by_child(new())"),
        ("keep(new())", "keep(flock(new()))"),
        ("keep(new()); fd = flock(new()); go_on_in_child(); os.close(fd)", ""),
        ("fd = flock(new()); go_on_in_child(); keep(fd)", ""),
    ],
)
def test_a_lock_that_may_be_anothers_causes_only_a_warning(start: Start, tree: str, other: str) -> None:
    start(other)
    (warning,) = mapped_locks.check_at_home([start(tree)])
    assert "/data" in warning


def test_many_doubtful_files_cause_one_warning(start: Start) -> None:
    start("for name in 'abc': keep(flock(new(name)))")
    (warning,) = mapped_locks.check_at_home([start("for name in 'abc': keep(new(name))")])
    assert "/a, which has a lock" in warning and "2 more of its files" in warning


def test_a_file_of_another_device_is_no_obstacle(start: Start) -> None:
    pid = start("keep(new())")
    file = os.stat(f"/proc/{pid}/cwd/data")
    mapped_locks.check([pid], file.st_dev + 1, [file.st_ino])
    with pytest.raises(MigError):
        mapped_locks.check([pid], file.st_dev, [file.st_ino])


CHECK = """
import sys
from mig.migration import mapped_locks
print(mapped_locks.check_at_home([int(sys.argv[1])]))
"""


def test_the_check_takes_no_lock(start: Start) -> None:
    """Even a short one could make another's ``flock -n "$0"`` fail. A seccomp filter kills the check at any flock(2)."""
    forbid = """
import ctypes, struct
rules = ctypes.create_string_buffer(struct.pack("HBBI" * 4, 0x20, 0, 0, 0, 0x15, 0, 1, 73, 6, 0, 0, 0x80000000, 6, 0, 0, 0x7FFF0000))
assert not ctypes.CDLL(None).prctl(22, 2, struct.pack("HP", 4, ctypes.addressof(rules)))
"""
    pid = start("keep(new()); keep(new('x.so')); keep(os.memfd_create('m'))")
    assert subprocess.check_output([sys.executable, "-c", forbid + CHECK, str(pid)]) == b"[]\n"


@pytest.mark.parametrize(
    ("tree", "warns"),
    [
        ("fd = new(); os.set_inheritable(fd, True); os.system(f'flock {fd}'); keep(fd)", True),
        ("keep(flock(new())); parent = os.getpid(); os.fork() and os._exit(0)\nwhile os.getppid() == parent: pass", True),
        ("keep(new())", False),
        ("keep(new()); go_on_in_child()", False),
        ("os.system(':'); keep(os.dup(new())); keep(new('x.so')); keep(new('sem.x'))", False),
        ("os.system(':'); keep(os.memfd_create('m')); keep(os.open('/etc/passwd', 0))", False),
    ],
)
def test_a_flock_that_a_container_may_hide_causes_a_warning(tree: str, warns: bool) -> None:
    guest = f"{PRELUDE}{tree}\nprint(os.getpid(), flush=True); import signal; signal.pause()"
    init = """
import subprocess, sys
guest = subprocess.Popen(["sh", "-c", '"$0" -Sc "$1"; :', "/usr/bin/python3", sys.argv[1]], stdout=subprocess.PIPE)
sys.argv[1] = guest.stdout.readline()
if b"PPid:\\t1\\n" in open(f"/proc/{int(sys.argv[1])}/status", "rb").read(): guest.wait()
"""
    command = ["unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-c", init + CHECK, guest]
    with tempfile.TemporaryDirectory(dir="/dev/shm") as where:
        assert (b"it maps" in subprocess.check_output(command, cwd=where)) == warns
