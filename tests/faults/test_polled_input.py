"""A guest that only polls finds the input that was in its pipes before a move, or gets a warning."""

from __future__ import annotations

import select
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough

# By descriptor: the bytes in the pipe, and the ends that stay open at home.
PIPES = {50: (5, "w"), 51: (5, ""), 52: (0, ""), 53: (0, "w"), 54: (0, "r"), 55: (200_000, "")}
FILL = f"""
import fcntl, os
for fd, (size, ends) in {PIPES}.items():
    r, w = os.pipe()
    fcntl.fcntl(w, fcntl.F_SETPIPE_SZ, max(size, 4096))
    os.write(w, bytes(size))
    os.dup2(r, fd), os.dup2(w, fd + 10, False), os.close(r), os.close(w)
    "w" in ends or os.close(fd + 10)
"""
LEAVE = f"[os.close(fd) for fd, (_, ends) in {PIPES}.items() if 'r' not in ends]"
POLL = f"""
import os, select, time
def poll():
    while not os.path.exists("go"): time.sleep(0.01)
    p = select.poll()
    for fd in {PIPES}: p.register(fd, select.POLLIN)
    found = {{fd: (events, len(os.read(fd, 1 << 20))) for fd, events in p.poll(0)}}
    os.rename("go", "done")
    return found
"""
DATA, END = select.POLLIN, select.POLLHUP
FOUND = {50: (DATA, 5), 51: (DATA | END, 5), 52: (END, 0), 54: (END, 0), 55: (DATA | END, 200_000)}


@pytest.mark.parametrize("way", ["first", "after a rollback", "n3", "n3 home"])
def test_input_and_its_end_are_there_when_a_guest_resumes(lab: LabUnderTest, faults: Faults, way: str) -> None:
    with servant(lab) as guest, servant(lab) as other, ThreadPoolExecutor(1) as background:
        other.do("import shutil, tempfile; os.chdir(tempfile.mkdtemp())")
        other.do(FILL)
        guest.do(f"os.chdir({other.ask('os.getcwd()')!r}){POLL}")
        guest.do(f"for fd in {PIPES}: os.dup2(r := os.open(f'/proc/{other.pid}/fd/{{fd}}', os.O_RDONLY), fd); os.close(r)")
        other.do(LEAVE)
        if way == "after a rollback":
            faults.set(HOME, "before_commit", "fail")
            assert lab.run(HOME, f"migrate {guest.pid} n2").returncode == 4
            faults.clear(HOME, "before_commit")
        elif way != "first":
            guest.do("os.read(50, 5)")  # so that it gets the real pipe at home
            for to in way.split():
                guest.move(to)
            other.do("os.write(60, bytes(5))")
            guest.do("select.select([50], [], [])")
        guest.begin("poll()")
        faults.set("n2", "after_go", "hang")  # home has not attached the channels yet
        move = background.submit(guest.move, "n2")
        faults.wait("n2", "after_go")
        other.do("open('go', 'w').close()")
        lab.wait_for(lambda: other.ask("os.path.exists('done')"), "the guest has polled")
        faults.clear("n2", "after_go")
        move.result()
        assert guest.answer() == FOUND
        other.do("os.write(60, b'more')")
        assert guest.ask("os.read(50, 99)") == b"more"
        assert (guest.end(), guest.last_words()) == (0, "")
        other.do("shutil.rmtree(os.getcwd())")


@pytest.mark.parametrize("uid", [1000, 0], ids=["by exec", "by a dump"])
def test_they_are_there_when_a_job_starts(lab: LabUnderTest, faults: Faults, uid: int) -> None:
    job = ["sh", "-c", 'read x; exec mosrun -N n2 /usr/bin/python3 -S -c "$0"', POLL + "print(poll())"]
    lab.admit_as_real(uid != 0)
    with servant(lab, uid) as other:
        other.do("import shutil, tempfile; os.chdir(tempfile.mkdtemp()); open('go', 'w').close()" + FILL)
        faults.set("n2", "after_go", "hang")
        other.do(f"job = subprocess.Popen({job}, pass_fds={[*PIPES]}, stdin=-1, stdout=-1); {LEAVE}; job.stdin.close()")
        faults.wait("n2", "after_go")
        lab.wait_for(lambda: other.ask("os.path.exists('done')"), "the job has polled")
        faults.clear("n2", "after_go")
        assert other.ask("eval(job.stdout.read()), job.wait()") == (FOUND, 0)
        other.do("shutil.rmtree(os.getcwd())")


SELECT = "found = select.select([0], [], [], 0)[0]"
FIONREAD = "found = any(fcntl.ioctl(0, termios.FIONREAD, bytes(4)))"
NONBLOCK = "os.set_blocking(0, False); found = sys.stdin.buffer.raw.read(9)"
SHARED = {
    "FIONREAD": (FIONREAD, "", ""),
    "O_NONBLOCK": (NONBLOCK, "", ""),
    "O_NONBLOCK, reads later": (NONBLOCK, "", "select.select([0], [], []); found = [os.read(0, 1)]"),
    "FIONREAD after a read": ("", "", f"os.read(0, 1); {FIONREAD} or True"),
    "another pipe": (f"os.fork() or [os.dup2(os.pipe()[0], 0), exec('{FIONREAD}; {NONBLOCK}'), os._exit(0)]", "", "found = os.wait()"),
    "moves on": (SELECT, "n3", ""),
    "comes home": (SELECT, "home", ""),
    "moves on, reads later": (SELECT, "n3", "found = os.read(0, 1)"),
}


@pytest.mark.parametrize("case", SHARED)
def test_shared_input_is_found_or_causes_a_warning(lab: LabUnderTest, faults: Faults, case: str) -> None:
    first, to, last = SHARED[case]
    job = f"""
import fcntl, os, select, sys, termios, time
{first}
open("polled", "w").close()
while os.path.exists("polled"): time.sleep(0.01)
{last}
print(bool(found))
"""
    with servant(lab) as other:
        other.do("import shutil, tempfile; os.chdir(tempfile.mkdtemp()); r, w = os.pipe(); os.write(w, bytes(99))")
        faults.set("n2", "after_go", "hang")
        other.do(f"job = subprocess.Popen([*'mosrun -N n2 /usr/bin/python3 -Sc'.split(), {job!r}], stdin=r, stdout=-1, stderr=-1)")
        lab.wait_for(lambda: other.ask("os.path.exists('polled')"), "the job has polled")
        faults.clear("n2", "after_go")
        if to:
            pid = other.ask("job.pid")
            lab.wait_for(lambda: lab.run(HOME, f"migrate {pid} {to}").returncode == 0, "its start is over, and it has moved")
        output, errors = other.ask("os.unlink('polled') or job.communicate()")
        assert (output, errors.count(b"has polled")) in [(b"True\n", 0), (b"False\n", 1)], errors
        other.do("shutil.rmtree(os.getcwd())")
