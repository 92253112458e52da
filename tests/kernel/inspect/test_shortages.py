"""If any one open fails for lack of descriptors, a search of /proc fails or finds the same. It never overlooks an obstacle."""

from __future__ import annotations

import subprocess
import sys

import pytest

JOB = """
import ctypes, mmap, sys, threading
libc, memory, unshared = ctypes.CDLL(None), mmap.mmap(int(sys.argv[1]), 0), threading.Event()
semaphores = libc.semget(0, 1, 0o600)
libc.semop(semaphores, (ctypes.c_short * 3)(0, 1, 0), 1)
threading.Thread(target=lambda: (libc.unshare(0x400), unshared.set(), threading.Event().wait()), daemon=True).start()
unshared.wait()
print(flush=True)
sys.stdin.read()
libc.semctl(semaphores, 0, 0)
"""

SWEEP = """
import errno, itertools, mmap, os, subprocess, sys, traceback
from mig.inspect import facts
from mig.kernel import openers

def inspection():
    f = facts.gather(job.pid, frozen=True)
    assert len(f.reasons) >= 3 and f.shared_files, f
    return f.reasons, f.shared_files, f.externals, f.rights

def writers():
    found = openers.others({(st.st_dev, st.st_ino)}, {job.pid})
    assert found
    return found

def fail(event, args):
    global left, failed
    if event in ("open", "os.listdir", "os.scandir") and not isinstance(args[0], int) and (left := left - 1) == 0:
        failed = args[0], [f.name for f in traceback.extract_stack()[-5:-1]]
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

os.ftruncate(fd := os.open(sys.argv[2], os.O_RDWR | os.O_CREAT), 4096)
memory, st, left, search = mmap.mmap(fd, 0), os.fstat(fd), 0, globals()[sys.argv[3]]
with subprocess.Popen([sys.executable, "-Sc", sys.argv[1], str(fd)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[fd]) as job:
    job.stdout.readline()
    right = search()
    sys.addaudithook(fail)
    for n in itertools.count(1):
        left = n
        try:
            if search() != right:
                print(failed)
        except AssertionError:
            print(failed)
        except OSError as e:
            assert e.errno == errno.EMFILE
        if left > 0:
            break
    left = 0
    assert n > 3
"""


@pytest.mark.parametrize("search", ["inspection", "writers"])
def test_no_open_hides_a_finding(tmp_path, search):
    alone = ["unshare", "--pid", "--fork", "--mount-proc", "--ipc"]
    assert subprocess.check_output([*alone, sys.executable, "-c", SWEEP, JOB, tmp_path / "shared", search], text=True) == ""
