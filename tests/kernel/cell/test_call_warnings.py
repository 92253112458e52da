"""A node that cannot trace its guest's calls says so to the guest's user."""

import subprocess
import sys

import pytest

from tests.support.traced_cgroup import group

__all__ = ["group"]  # fixtures

WITHOUT_ACCESS = """
import os
from mig.cell.resources.call_warnings import CallWarnings
from mig.kernel import cgroup
warnings, group = CallWarnings("n2"), cgroup.root()
os.setuid(1000)
warnings.watch_leases(group)
print(*warnings.take(), *warnings.take(), sep="\\n")
"""


def test_forbidden_tracepoints_cause_one_warning():
    (warning,) = subprocess.check_output([sys.executable, "-c", WITHOUT_ACCESS], text=True).splitlines()
    assert warning.startswith("n2 cannot check whether its locks") and "mosctl doctor" in warning


WITHOUT_STRING_FILTERS = """
from mig.cell.resources import call_warnings
from mig.kernel import cgroup
from mig.pids.ranges import PidRange
call_warnings.foreign_path = lambda own, argument, also, anywhere: f'{argument}.unknown == "/proc"'  # as .ustring is before Linux 5.17
warnings = call_warnings.CallWarnings("n2")
warnings.watch_processes(cgroup.root(), "/proc/sys/debug", [PidRange(1, 9)])
print(*(warning for warning in warnings.take() if "cannot check" in warning))
"""


def test_so_does_a_kernel_that_cannot_filter_by_path():
    assert "searches for processes" in subprocess.check_output([sys.executable, "-c", WITHOUT_STRING_FILTERS], text=True)


WITHOUT_DESCRIPTORS = """
import os, resource, sys, tempfile, threading
from mig.cell.resources.tracers import Tracers
tracers, fd, pid = Tracers("n2"), os.open(tempfile.gettempdir(), os.O_TMPFILE | os.O_WRONLY), os.getpid()
for _ in range(12):  # each needs descriptors of its own
    threading.Thread(target=threading.Event().wait, daemon=True).start()
ino, limits = os.fstat(fd).st_ino, resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (fd + 8, limits[1]))
tracers.stale_appends.watch(pid, fd, ino) if sys.argv[1] == "appends" else tracers.stale_offsets.watch(pid, ino)
resource.setrlimit(resource.RLIMIT_NOFILE, limits)
print(*tracers.take_warnings(), *tracers.take_warnings(), sep="\\n")
"""


@pytest.mark.parametrize("check", ["appends", "offsets"])
def test_so_does_a_check_that_cannot_start_later(check):
    (warning,) = subprocess.check_output([sys.executable, "-c", WITHOUT_DESCRIPTORS, check], text=True).splitlines()
    assert warning.startswith("n2 cannot check") and "Too many open files" in warning


HANDOVER_WITHOUT_ACCESS = """
import ctypes, fcntl, os, tempfile
from mig.homefs.locks.handover import GuestLocks
os.setuid(1000)
ctypes.CDLL(None).prctl(4, 1)  # PR_SET_DUMPABLE, to read our own /proc
with tempfile.NamedTemporaryFile(dir="/tmp") as file:
    fcntl.lockf(file, fcntl.LOCK_EX)
    GuestLocks(lambda text, unreliable: print(text)).from_home([os.getpid()])
"""


def test_so_does_a_handover_of_locks_without_them():
    (warning,) = subprocess.check_output([sys.executable, "-c", HANDOVER_WITHOUT_ACCESS], text=True).splitlines()
    assert warning.startswith("its home cannot check that its write lock on /tmp/")


BIRTH_TIMES = """
import os, sys
from mig.cell.resources.call_warnings import CallWarnings
warnings = CallWarnings("n2")
warnings.watch_birth_times(sys.argv[1], has_older_home=False)
for script in ("ls -l /; stat -c %Y /", sys.argv[2]):
    os.system(f"echo $$ > {sys.argv[1]}/cgroup.procs; exec >/dev/null; {script}")
    print(["birth time" in warning for warning in warnings.take()])
"""


@pytest.mark.thorough
@pytest.mark.parametrize("command", ["stat -c %W /", "stat /"], ids=["alone", "with all times"])
def test_so_does_a_request_for_a_birth_time_on_an_old_kernel(group, command):
    said = subprocess.check_output(["setarch", "--uname-2.6", sys.executable, "-c", BIRTH_TIMES, group, command], text=True)
    assert said.split() == ["[]", "[True]"]
