"""A process whose main thread has exited, or that has a very long path open, works as a guest and counts as a user of files at home."""

import shlex
import signal

import pytest

from tests.support.lab import logins
from tests.support.lab.desktop import row
from tests.support.lab.helpers import GUESTS, wait_text

USER, AT = 1000, "/var/tmp/unusual"
pytestmark = pytest.mark.thorough
both = pytest.mark.parametrize("kind", ["leaderless", "deep"])


def unusual(kind, code):
    return shlex.join(["/usr/bin/python3", "-S", f"{GUESTS}/unusual.py", kind, code])


@pytest.fixture
def run(lab):
    lab.run("n1", f"rm -rf {AT}; install -d -o {USER} {AT}", check=True)
    yield lambda line: lab.run("n1", line, USER, cwd=AT)
    lab.run("n1", f"rm -rf {AT}", check=True)


@both
def test_a_guest_reads_a_shared_pipe(run, kind):
    done = run(f"seq 200000 | {{ mosrun -N n2 {unusual(kind, 'print(len(list(sys.stdin)))')}; echo $?; }}")
    assert (done.stdout, done.stderr) == ("200000\n0\n", "")


@both
def test_a_guest_learns_that_its_watch_has_missed_an_event(run, kind):
    code = "fd = libc.inotify_init(); libc.inotify_add_watch(fd, b'.', 0x100); print(flush=True); os.read(fd, 999)"
    done = run(f"set -o pipefail; mosrun -N n2 {unusual(kind, code)} | {{ read; touch new; }}")
    assert done.returncode == 74 and "the watch was removed" in done.stderr, done.stderr


def test_a_parent_without_its_main_thread_shares_its_offset(run):
    code = """
from subprocess import PIPE, Popen
out = os.open("out", os.O_WRONLY | os.O_CREAT)
script = "echo guest; echo >&2; read x; echo guest"
with Popen(["mosrun", "-N", "n2", "sh", "-c", script], stdin=PIPE, stdout=out, stderr=PIPE) as job:
    job.stderr.readline()
    os.write(out, b"home\\n")
    job.communicate(b"\\n")
"""
    assert run(f"{unusual('leaderless', code)} && cat out").stdout == "guest\nhome\nguest\n"


@pytest.mark.parametrize(("kind", "reason"), [("leaderless", "the main thread of"), ("deep", "longer than 4095 bytes")])
def test_it_is_refused_with_its_reason_and_hinders_no_other_move(run, kind, reason):
    waits = unusual(kind, "Path('ready').touch(); time.sleep(600)")
    done = run(f"""
        {waits} & it=$!; sleep 600 & other=$!
        until [ -e ready ]; do sleep 0.01; done
        migrate $it n2; migrate $other n2; kill $it $other; wait
    """)
    assert reason in done.stderr and "moved from n1 to n2" in done.stdout, done.stderr


def test_the_use_of_an_offset_by_a_holder_that_no_scan_finds_is_reported(run):
    code = """
import os, socket
from subprocess import PIPE, Popen
out, (a, b) = os.open("out", os.O_WRONLY | os.O_CREAT), socket.socketpair()
socket.send_fds(a, [b"x"], [out])
script = "read x; exec mosrun -N n2 sh -c 'echo guest; echo >&2; read x'"
with Popen(script, 0, shell=True, stdin=PIPE, stdout=out, stderr=PIPE) as job:
    os.close(out)
    job.stdin.write(b"\\n")
    job.stderr.readline()
    os.write(socket.recv_fds(b, 1, 1)[1][0], b"home\\n")
    print(job.communicate(b"\\n")[1].decode(), job.returncode)
"""
    said = run(["/usr/bin/python3", "-Sc", code]).stdout
    assert f"its offset in {AT}/out" in said and said.endswith(" 74\n")


def test_a_named_pipe_and_a_link_are_made_below_a_long_path(run):
    code = "os.chdir(directory); os.mkfifo('pipe'); os.symlink('.', 'link'); print(Path('link/pipe').is_fifo())"
    done = run(f"mosrun -N n2 {unusual('deep', code)}")
    assert (done.stdout, done.stderr) == ("True\n", "")


def test_a_guest_without_its_main_thread_is_frozen_during_a_login(own_lab):
    lab = own_lab("--set", "leave_on=login", "--set", "rejoin_after=0s", "--set", "auto=none", nodes=2)
    logins.prepare(lab, "n2")
    code = "print(os.getpid(), flush=True)\nwhile not os.path.exists('/tmp/go'): time.sleep(0.05)\nos._exit(7)"
    lab.spawn("n1", f"mosrun -N n2 {unusual('leaderless', code)} > /tmp/pid; echo $? > /tmp/status", USER)
    pid = int(wait_text(lab, "/tmp/pid"))
    visitor = lab.spawn("n2", ["su", "-", "ann", "-c", "sleep 600"], 0)
    (frozen,) = lab.wait_for(lambda: logins.pool(lab, "n2")["frozen"], "it is frozen")
    assert frozen["pid"] == pid and "the main thread of" in frozen["reasons"][0], frozen
    lab.path("n1", "/tmp/go").touch()
    lab.wait_for(lambda: row(lab, pid)["state"] == "frozen", "home knows")
    lab.signal("n2", visitor, signal.SIGKILL)
    assert wait_text(lab, "/tmp/status") == "7\n"
