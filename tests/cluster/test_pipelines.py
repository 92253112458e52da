"""Pipes and redirections of a job that moves: as the shell made them, to the last byte."""

from __future__ import annotations

import hashlib
from typing import Any

import pytest

from tests.support.lab.busy_pipeline import streams_intact
from tests.support.lab.helpers import GUESTS, PYTHON, migrate, wait_text
from tests.support.waiting import first

pytestmark = pytest.mark.usefixtures("fresh")
DOUBLE = f"{PYTHON} {GUESTS}/double.py"


@pytest.fixture
def fresh(lab: Any) -> None:
    """No files of the tests before."""
    lab.run("n1", "rm -rf /tmp/pid /tmp/go /tmp/turns /tmp/enough /tmp/d; install -d -m 777 /tmp/d /tmp/turns", check=True)


def pid_of(lab: Any, path: str) -> int:
    """The pid that a job told in a file."""
    return int(wait_text(lab, path, when=lambda t: t.startswith("pid ") and "\n" in t).split()[1])


def finished(lab: Any, pid: int) -> str:
    """Output of a spawned shell that has ended."""
    lab.wait_for(lambda: not lab.alive("n1", pid), "the shell ends")
    return str(lab.output("n1", pid))


@pytest.mark.thorough
def test_in_the_middle_of_a_pipeline(lab: Any) -> None:
    count = 60000
    shell = lab.spawn("n1", f"seq 0 {count - 1} | {DOUBLE} 0.00002 /tmp/go 2>/tmp/pid | md5sum; echo ${{PIPESTATUS[*]}}")
    pid = pid_of(lab, "/tmp/pid")
    for to in ("n2", "n3", "home"):
        migrate(lab, pid, to)
    lab.run("n1", "touch /tmp/go", check=True)
    expected = hashlib.md5("".join(f"{2 * i}\n" for i in range(count)).encode()).hexdigest()
    assert finished(lab, shell) == f"{expected}  -\n0 0 0\n"


@pytest.mark.thorough
def test_redirections(lab: Any) -> None:
    lab.run("n1", "cd /tmp/d; seq 0 4999 > in; echo before > err; chmod 666 in err", check=True)
    shell = lab.spawn("n1", f"cd /tmp/d; {DOUBLE} 0.001 /tmp/go < in > out 2>> err; echo $?", 1000)
    pid = int(wait_text(lab, "/tmp/d/err", when=lambda t: "pid" in t and t.endswith("\n")).split()[2])
    migrate(lab, pid, "n2")
    migrate(lab, pid, "n3")
    lab.run("n1", "touch /tmp/go", check=True)
    assert finished(lab, shell) == "0\n"
    assert lab.path("n1", "/tmp/d/out").read_text() == "".join(f"{2 * i}\n" for i in range(5000))
    assert lab.path("n1", "/tmp/d/err").read_text() == f"before\npid {pid}\n"
    assert lab.run("n1", "stat -c %u /tmp/d/out").stdout == "1000\n"


@pytest.mark.parametrize("to", ["n2", "home"])
def test_a_reader_that_goes_away(lab: Any, to: str) -> None:
    guest = "echo pid $$ >&2; while :; do echo line; sleep 0.01; done"
    reader = "while [ ! -e /tmp/enough ]; do read -r line; done; echo $line"
    shell = lab.spawn("n1", f"bash -c '{guest}' 2>/tmp/pid | {{ {reader}; }}; echo ${{PIPESTATUS[*]}}")
    pid = pid_of(lab, "/tmp/pid")
    migrate(lab, pid, "n2")
    if to == "home":
        migrate(lab, pid, to)
    lab.run("n1", "touch /tmp/enough", check=True)
    assert finished(lab, shell) == "line\n141 0\n"


def test_head(lab: Any) -> None:
    guest = "echo pid $$ >&2; while [ ! -e /tmp/go ]; do sleep 0.05; done; exec yes"
    shell = lab.spawn("n1", f"bash -c '{guest}' 2>/tmp/pid | head -1; echo ${{PIPESTATUS[*]}}")
    migrate(lab, pid_of(lab, "/tmp/pid"), "n2")
    lab.run("n1", "touch /tmp/go", check=True)
    assert finished(lab, shell) == "y\n141 0\n"


@pytest.mark.thorough
def test_a_guest_that_stops_reading_ends_its_writer(lab: Any) -> None:
    guest = "echo pid $$ >&2; while [ ! -e /tmp/go ]; do read l; sleep 0.01; done; echo $l"
    shell = lab.spawn("n1", f"yes | bash -c '{guest}' 2>/tmp/pid; echo ${{PIPESTATUS[*]}}")
    pid = pid_of(lab, "/tmp/pid")
    migrate(lab, pid, "n2")
    migrate(lab, pid, "n3")
    lab.run("n1", "touch /tmp/go", check=True)
    assert finished(lab, shell) == "y\n141 0\n"


def test_a_guest_that_closes_its_output(lab: Any) -> None:
    guest = "echo pid $$ >&2; echo said; while [ ! -e /tmp/go ]; do sleep 0.05; done; exec >&-; sleep 1000"
    shell = lab.spawn("n1", f"bash -c '{guest}' 2>/tmp/pid | (cat; echo eof; kill $(cut -d' ' -f2 /tmp/pid)); echo ${{PIPESTATUS[*]}}")
    migrate(lab, pid_of(lab, "/tmp/pid"), "n2")
    lab.run("n1", "touch /tmp/go", check=True)
    out = finished(lab, shell)
    assert out.startswith("said\neof\n") and out.endswith("143 0\n")


@pytest.mark.thorough
def test_a_slow_reader_holds_the_guest_back(lab: Any) -> None:
    guest = "echo pid $$ >&2; seq 1 200000"
    reader = "while [ ! -e /tmp/go ]; do sleep 0.05; done; md5sum"
    shell = lab.spawn("n1", f"bash -c '{guest}; exit 9' 2>/tmp/pid | {{ {reader}; }}; echo ${{PIPESTATUS[*]}}")
    pid = pid_of(lab, "/tmp/pid")
    for to in ("n2", "home", "n3"):
        migrate(lab, pid, to)
    lab.run("n1", "touch /tmp/go", check=True)
    expected = hashlib.md5("".join(f"{i}\n" for i in range(1, 200001)).encode()).hexdigest()
    assert finished(lab, shell) == f"{expected}  -\n9 0\n"


@pytest.mark.parametrize("loop", first(1, ["while read l; do {job}; done < /tmp/list", "cat /tmp/list | while read l; do {job}; done"]))
def test_jobs_in_a_loop_do_not_eat_its_list(lab: Any, loop: str) -> None:
    lab.run("n1", "printf 'a\\nb\\nc\\nd\\n' > /tmp/list", check=True)
    job = f"{PYTHON} {GUESTS}/turn.py /tmp/turns $l"
    shell = lab.spawn("n1", loop.format(job=job) + "; echo end")
    for name in "abcd":
        pid = int(wait_text(lab, f"/tmp/turns/pid.{name}"))
        if name in "bd":
            migrate(lab, pid, "n2")
        lab.run("n1", f"touch /tmp/turns/go.{name}", check=True)
    assert finished(lab, shell) == "turn a\nturn b\nturn c\nturn d\nend\n"


def test_output_shared_with_the_shell(lab: Any) -> None:
    job = f"{PYTHON} {GUESTS}/turn.py /tmp/turns"
    shell = lab.spawn("n1", f"{{ echo start; {job} a; echo middle; {job} b; echo end; }} > /tmp/turns.out; cat /tmp/turns.out")
    for name in "ab":
        migrate(lab, int(wait_text(lab, f"/tmp/turns/pid.{name}")), "n2")
        lab.run("n1", f"touch /tmp/turns/go.{name}", check=True)
    assert finished(lab, shell) == "start\nturn a\nmiddle\nturn b\nend\n"


def test_a_reader_of_a_file_shared_with_the_shell(lab: Any) -> None:
    """``{ head; tail; } < file``: what the guest has read the shell does not read again."""
    lab.run("n1", "seq 1 100 > /tmp/in", check=True)
    guest = "echo pid $$ > /tmp/pid; while [ ! -e /tmp/go ]; do sleep 0.05; done; for i in 1 2 3; do read x; echo $x; done"
    shell = lab.spawn("n1", f"{{ bash -c '{guest}'; head -c 4; }} < /tmp/in; echo status $?")
    migrate(lab, pid_of(lab, "/tmp/pid"), "n2")
    lab.run("n1", "touch /tmp/go", check=True)
    assert finished(lab, shell) == "1\n2\n3\n4\n5\nstatus 0\n"


SIZED = """
import fcntl, hashlib, os, sys, time
fcntl.fcntl(0, fcntl.F_SETPIPE_SZ, 1 << 20)
fcntl.fcntl(1, fcntl.F_SETPIPE_SZ, 4096)
with open("/tmp/pid", "w") as f:
    print("pid", os.getpid(), file=f)
while not os.path.exists("/tmp/go"):
    time.sleep(0.05)
print(*(fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ) for fd in (0, 1)), hashlib.md5(sys.stdin.buffer.read()).hexdigest())
"""


@pytest.mark.thorough
def test_pipes_keep_their_size_and_unread_input(lab: Any) -> None:
    count = 400_000  # more than the pipes at home and in the cell hold together
    shell = lab.spawn("n1", ["bash", "-c", f'seq {count} | {PYTHON} -S -c "$0" | cat', SIZED], uid=1000)
    pid = pid_of(lab, "/tmp/pid")
    for to in ("n2", "n3"):
        migrate(lab, pid, to)
    lab.run("n1", "touch /tmp/go", check=True)
    digest = hashlib.md5("".join(f"{i + 1}\n" for i in range(count)).encode()).hexdigest()
    assert finished(lab, shell) == f"{1 << 20} 4096 {digest}\n"


@pytest.mark.thorough
def test_a_guest_moves_while_its_pipes_run_at_full_speed(lab: Any) -> None:
    assert streams_intact(lab, ("n2", "n3", "home", "n2"))


@pytest.mark.thorough
def test_sendfile_from_a_file_of_home_into_a_pipe(lab: Any) -> None:
    """The guest holds the pipe's mutex while it waits for the file's data, which passes the same relay as the pipe's."""
    send = "import os\nfile = os.open('/tmp/sent', os.O_RDONLY)\nwhile os.sendfile(1, file, None, 1 << 20): pass"
    script = f'head -c 32M /dev/urandom > /tmp/sent; mosrun -N n2 {PYTHON} -S -c "$0" | cmp - /tmp/sent; echo status $?; rm /tmp/sent'
    assert finished(lab, lab.spawn("n1", ["bash", "-c", script, send], uid=1000)) == "status 0\n"


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("action", "size", "status", "is_warned"), [("DFL", 300_000, 141, False), ("DFL", 60_000, 0, False), ("IGN", 300_000, 0, True)]
)
def test_a_guest_that_has_run_ahead_of_an_exiting_reader(lab: Any, action: str, size: int, status: int, is_warned: bool) -> None:
    """At home it would still be in its write when the reader exits, if that exceeds the pipe."""
    writer = f"import os; from signal import *; signal(SIGPIPE, SIG_{action}); os.write(1, bytes({size})); os.close(1)"
    writer += "; os.mkdir('/tmp/d/written')"
    reader = "until test -e /tmp/d/written; do sleep 0.05; done"
    said = lab.run("n1", f'mosrun -N n2 python3 -S -c "{writer}" | {{ {reader}; }}; echo ${{PIPESTATUS[0]}}', 1000, check=True)
    assert (said.stdout, bool(said.stderr), "would have failed" in said.stderr) == (f"{status}\n", is_warned, is_warned)


@pytest.mark.thorough
@pytest.mark.parametrize(("then", "to"), [("true", ""), ("env echo more", ""), ("exec >&-", "n3"), ("true", "home")])
def test_a_shell_that_has_missed_sigpipe_gets_a_warning(lab: Any, then: str, to: str) -> None:
    """Its child has finished only because of the buffer. It gets none if a later write fails, as in any pipeline with ``head``."""
    broken = "import select; p = select.poll(); p.register(1, 0); p.poll()"
    writer = f"head -c 300000 /dev/zero; : > written; python3 -c '{broken}'; {then}; : > broken; until test -e go; do sleep 0.05; done"
    move = f"migrate $pid {to} > /dev/null || echo failed" if to else ":"
    job = 'cd /tmp/d; mkfifo pid; { echo $BASHPID > pid; exec mosrun -N n2 sh -c "$0"; } | until test -e written; do sleep 0.05; done &'
    job += f" read pid < pid; until test -e broken; do sleep 0.05; done; {move}; touch go; wait"
    said = lab.run("n1", ["bash", "-c", job, writer], 1000, check=True)
    assert (said.stdout, "would have failed" in said.stderr) == ("", "more" not in then)


@pytest.mark.thorough
@pytest.mark.parametrize("then", ["echo more", "env echo more"])
def test_a_failed_write_counts_if_the_pipe_broke_during_a_redirection(lab: Any, then: str) -> None:
    """The shell has the pipe only as its descriptor 10 at that time."""
    broken = 'import os, select; p = select.poll(); p.register(os.open(f"/proc/{os.getppid()}/fd/10", 1), 0); os.mkdir("written"); p.poll()'
    writer = f"trap '' PIPE; head -c 300000 /dev/zero; {{ python3 -c '{broken}'; }} > log; {then} 2> /dev/null || echo failed >&2"
    job = 'cd /tmp/d; mosrun -N n2 sh -c "$0" | until test -e written; do sleep 0.05; done'
    assert lab.run("n1", ["bash", "-c", job, writer], 1000, check=True).stderr == "failed\n"


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("then", "is_warned"),
    [
        ("r, w = os.pipe(); os.close(r); fail(os.write, w, b'.')", True),
        ("os.system('env --default-signal yes | true')", True),
        ("os.pipe(); fail(os.write, 1, b'.')", False),
        ("fail(os.splice, os.open('/etc/passwd', os.O_RDONLY), 1, 9)", False),
    ],
    ids=["own other pipe", "child's other pipe", "write", "splice"],
)
def test_only_a_sigpipe_for_the_same_pipe_spares_the_warning(lab: Any, then: str, is_warned: bool) -> None:
    writer = f"""
import contextlib, os, select
def fail(call, *arguments):
    with contextlib.suppress(BrokenPipeError):
        call(*arguments)
        os._exit(1)
os.write(1, bytes(300_000)); os.mkdir('/tmp/d/written')
p = select.poll(); p.register(1, 0); p.poll()
{then}
"""
    job = 'mosrun -N n2 python3 -S -c "$0" | until test -e /tmp/d/written; do sleep 0.05; done; echo ${PIPESTATUS[0]}'
    said = lab.run("n1", ["bash", "-c", job, writer], 1000, check=True)
    assert (said.stdout, "would have failed" in said.stderr) == ("0\n", is_warned)


NONBLOCKING = """
import os, select, sys
for fd in (0, 1): os.set_blocking(fd, sys.argv[1] == "home")
while select.select([0], [], []) and (data := os.read(0, 100_000)):
    while data:
        try: data = data[os.write(1, data) :]
        except BlockingIOError: select.select([], [1], [])
"""
AROUND_IT = """
import os, subprocess, sys, threading, time
data, (r, feed), (drain, w) = os.urandom(3 << 20), os.pipe(), os.pipe()
guest = subprocess.Popen(["mosrun", "-N", "n2", "python3", "-S", "-c", *sys.argv[1:]], stdin=r, stdout=w)
os.write(feed, b"."), os.read(drain, 1)
for fd in (r, w): os.set_blocking(fd, sys.argv[2] != "home")
def write():
    with open(feed, "wb") as f: f.write(data)
threading.Thread(target=write).start()
got = bytearray()
while len(got) < len(data):
    got += os.read(drain, 30_000)
    time.sleep(0.001)
print(got == data, guest.wait(), {os.get_blocking(fd) for fd in (r, w)})
"""


@pytest.mark.thorough
@pytest.mark.parametrize("where", ["home", "guest"])
def test_o_nonblock_on_one_side_of_a_shared_pipe_end_changes_no_data(lab: Any, where: str) -> None:
    said = lab.run("n1", ["python3", "-c", AROUND_IT, NONBLOCKING, where], 1000, check=True)
    assert (said.stdout, said.stderr) == (f"True 0 {{{where != 'home'}}}\n", "")
