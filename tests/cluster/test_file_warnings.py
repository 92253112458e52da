"""Uses of files that a host cannot make right end in a refusal, a warning or an error, never in silence."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import servant, where

pytestmark = pytest.mark.thorough

ONE_CPU = "os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])"
"""Makes a flood of calls overwrite the earlier ones, which are recorded for each CPU."""
CONNECT = "import sqlite3; connect = lambda: sqlite3.connect('db', timeout=0, isolation_level=None)"
SET_CAPABILITY = 'import os, sys; os.setxattr(sys.argv[1], "security.capability", bytes([1, 0, 0, 2, 0, 32]) + bytes(14))'


@pytest.fixture
def cwd(lab: Any) -> Iterator[str]:
    """An empty directory of user 1000 on n1."""
    path = str(lab.run("n1", "mktemp -d", 1000, check=True).stdout.strip())
    yield path
    lab.run("n1", ["rm", "-rf", path], 1000, check=True)


def test_a_short_lock_on_a_directory_is_reported(lab: Any, cwd: str) -> None:
    job = "import fcntl, os, sys; fcntl.flock(os.open(sys.argv[1], os.O_RDONLY | os.O_CREAT * (sys.argv[1] != '.')), fcntl.LOCK_EX)"
    directory, file = (lab.run("n1", ["mosrun", "-q", "-N", "n2", "python3", "-Sc", job, name], 1000, cwd=cwd) for name in (".", "file"))
    assert directory.returncode == 0 and "locked a directory on n2" in directory.stderr
    assert (file.returncode, file.stderr) == (0, "")


@pytest.mark.parametrize(
    ("then", "warned"),
    [
        ("os.lseek(0, 0, os.SEEK_SET); os.read(0, 9)", True),
        ("os.lseek(0, 0, os.SEEK_CUR)", True),
        ("os.system('wc -c > /dev/null')", True),
        ("os.system('python3 -Sc 0; perl -e 0'); os.read(0, 9)", False),
    ],
)
def test_a_stale_offset_of_a_shared_input_file_is_reported(lab: Any, cwd: str, then: str, warned: bool) -> None:
    wait = "while not os.path.exists('read'): time.sleep(0.02)"
    job = f"import os, time\nos.mknod('there')\n{wait}\n{then}"
    other = "until [ -e there ]; do sleep 0.02; done; cat; touch read; wait $!"
    r = lab.run("n1", f'echo data > in; {{ mosrun -q -N n2 python3 -Sc "{job}" <&0 & {other}; }} < in', 1000, cwd=cwd)
    assert (r.returncode, r.stdout) == (0, "data\n")
    assert (f"its position in {cwd}/in" in r.stderr) == warned, r.stderr


@pytest.mark.parametrize(
    ("then", "warned"),
    [("os.lseek(1, 0, os.SEEK_CUR)", True), ("os.lseek(1, 9, os.SEEK_SET)", True), ("os.system('python3 -Sc 0')", False)],
)
def test_a_stale_offset_of_a_shared_output_file_is_reported(lab: Any, cwd: str, then: str, warned: bool) -> None:
    wait = "while not os.path.exists('written'): time.sleep(0.02)"
    job = f"import os, time\nos.write(1, b'one ')\nos.mknod('there')\n{wait}\nos.write(1, b'three')\n{then}"
    other = "until [ -e there ]; do sleep 0.02; done; printf 'two '; touch written; wait $!"
    r = lab.run("n1", f'{{ mosrun -q -N n2 python3 -Sc "{job}" & {other}; }} > out; cat out', 1000, cwd=cwd)
    assert (r.returncode, r.stdout) == (0, "one two three")
    assert (f"its position in {cwd}/out" in r.stderr) == warned, r.stderr


@pytest.mark.parametrize(
    ("then", "warned"),
    [
        ("os.lseek(1, 0, os.SEEK_CUR)", True),
        ("os.lseek(1, 0, os.SEEK_SET); os.write(1, b'!')", True),
        ("os.fork() and os.wait() or os._exit(os.lseek(1, 0, os.SEEK_CUR) & os.write(1, b'!'))", True),
        ("os.fork() and os.wait() or os._exit(os.lseek(1, 0, os.SEEK_CUR))", True),
        ("os.fork() and os.wait() or os._exit(os.lseek(1, 0, os.SEEK_SET))", True),
        ("os.system('true > other; perl -e sysseek+STDOUT,0,1; true')", True),
        ("os.system('{ true > inner; perl -e sysseek+STDOUT,0,1; } > other; (perl -e sysseek+STDOUT,0,1; true) | cat')", False),
        ("os.system('python3 -Sc 0; perl -e print+1')", False),
        (f"{ONE_CPU}; os.lseek(1, 0, 1); os.dup2(os.open('there', 0), 0); [os.lseek(0, 0, 1) for _ in range(20000)]", True),
        (f"{ONE_CPU}; os.lseek(1, 0, 1); os.dup2(os.open('there', 0), 2); [os.lseek(2, 0, 1) for _ in range(20000)]", True),
        (f"{ONE_CPU}; os.dup2(os.open('there', 0), 0); [os.lseek(0, 0, 1) for _ in range(20000)]", False),
        (f"{ONE_CPU}; os.fork() and os.wait() or os._exit(os.lseek(1, 0, 1)); [os.dup2(2, 0) for _ in range(20000)]", True),
        (f"{ONE_CPU}; os.system('python3 -Sc 0'); [os.dup2(2, 0) for _ in range(20000)]", False),
        ("os.system('perl -e sysseek+STDOUT,0,1 > other'); os.write(1, b'!')", False),
    ],
)
def test_a_stale_offset_before_the_first_write_is_reported(lab: Any, cwd: str, then: str, warned: bool) -> None:
    job = f"import os, time\nos.mknod('there')\nwhile not os.path.exists('written'): time.sleep(0.02)\n{then}"
    other = "until [ -e there ]; do sleep 0.02; done; printf home; touch written; wait $!"
    r = lab.run("n1", f'{{ mosrun -q -N n2 python3 -Sc "{job}" & {other}; }} > out', 1000, cwd=cwd, check=True)
    assert (f"its position in {cwd}/out" in r.stderr) == warned, r.stderr


def test_an_offset_that_nobody_else_moves_meanwhile_is_not_reported(lab: Any, cwd: str) -> None:
    job = "import os; os.write(1, b'%d ' % os.lseek(1, 0, os.SEEK_CUR)); os.write(1, b'%d ' % os.lseek(1, 0, os.SEEK_CUR))"
    r = lab.run("n1", f'{{ printf "0 "; mosrun -q -N n2 python3 -Sc "{job}"; printf 6; }} > out; cat out', 1000, cwd=cwd, check=True)
    assert (r.stdout, r.stderr) == ("0 2 4 6", "")


@pytest.mark.parametrize(
    ("script", "status"),
    [
        (["n2", "one = connect()", "n3", "home", "two = connect()"], os.EX_IOERR),
        (["n2", "one = connect()", "home", "one.close(); one = connect(); two = connect()"], 0),
        (["one = connect()", "n2", "home", "two = connect()"], 0),
    ],
)
def test_sqlite_connections_that_do_not_exclude_each_other_at_home_are_reported(lab: Any, cwd: str, script: list[str], status: int) -> None:
    with servant(lab, cwd=cwd) as s:
        s.do(f"{CONNECT}; one = connect(); one.execute('create table t (n)'); one.close()")
        for step in script:
            s.do(step) if " " in step else s.move(step)
        assert s.end() == status


@pytest.mark.parametrize(
    ("guest", "home", "result"), [("open('pipe').read()", "printf data > pipe", ("data", "")), ("put('data')", "cat pipe", (4, "data"))]
)
def test_a_named_pipe_made_on_a_host_reaches_a_peer_at_home(lab: Any, cwd: str, guest: str, home: str, result: tuple[object, str]) -> None:
    with servant(lab, cwd=cwd) as s:
        s.move("n2")
        s.do("os.mkfifo('pipe')\ndef put(text):\n    with open('pipe', 'w') as f: return f.write(text)")
        s.begin(guest)
        at_home = lab.run("n1", ["timeout", "40", "sh", "-c", home], 1000, cwd=cwd, check=True)
        assert (s.answer(), at_home.stdout) == result
        lab.wait_for(lambda: where(lab, s.pid) == "n1", "it is at home")
        assert s.end() == 0


def test_data_that_a_program_at_home_leaves_in_such_a_pipe_is_reported_as_lost(lab: Any, cwd: str) -> None:
    point = lab.path("n1", "/run/mig/faults/before_prepare")
    with servant(lab, cwd=cwd) as s, servant(lab, cwd=cwd) as other:
        s.move("n2")
        point.write_text("fail")
        s.do("os.mkfifo('pipe'); fd = os.open('pipe', os.O_RDWR)")
        other.do("fd = os.open('pipe', os.O_RDWR)")
        lab.wait_for(lambda: any("named pipe" in e["reason"] for e in lab.events("n1", kind="move", pid=s.pid)), "it tries to come home")
        other.do("os.write(fd, b'data'); os.close(fd)")
        assert s.end() == os.EX_IOERR
        point.unlink()


def test_a_reader_at_home_that_misses_the_guests_named_pipe_is_reported(lab: Any, cwd: str) -> None:
    with servant(lab, cwd=cwd) as s, servant(lab, cwd=cwd) as other:
        s.move("n2")
        s.do("os.mkfifo('pipe'); fd = os.open('pipe', os.O_RDWR); os.write(fd, b'data')")
        other.do("def poll():\n    with open(os.open('pipe', os.O_NONBLOCK), 'rb', 0) as f: return f.read(9)")
        assert lab.wait_for(lambda: other.ask("poll()"), "the guest has come home") == b"data"
        assert s.end() == 0 and "may have got a false end of file" in s.last_words()


def test_a_checkpoint_is_refused_while_home_holds_an_unlinked_file_of_the_guest(lab: Any, cwd: str) -> None:
    with servant(lab, cwd=cwd) as s, servant(lab, cwd=cwd) as other:
        s.move("n2")
        s.do("f = open('file', 'w')")
        other.do("f = open('file'); os.unlink('file')")
        refused = lab.run("n1", ["migrate", str(s.pid), "--checkpoint"], 1000)
        assert refused.returncode and f"it shares the deleted file {cwd}/file" in refused.stderr
        other.do("f.close()")
        lab.run("n1", ["migrate", str(s.pid), "--checkpoint"], 1000, check=True)
        assert s.end() == 0


def test_fstat_of_an_o_path_descriptor_survives_a_rename_at_home(lab: Any, cwd: str) -> None:
    with servant(lab, cwd=cwd) as s, servant(lab, cwd=cwd) as other:
        other.do("def replace(size):\n    with open('new', 'w') as f: f.truncate(size)\n    os.rename('new', 'file')\nreplace(0)")
        s.move("n2")
        for size in range(5):
            s.do("fd = os.open('file', os.O_PATH)")
            other.do(f"replace({size + 1})")
            assert s.ask("os.access('missing', 0), os.fstat(fd).st_size, os.stat('file').st_size") == (False, size, size + 1)


def test_a_move_that_changes_the_device_number_says_so(lab: Any) -> None:
    with servant(lab) as s:
        before = s.ask("os.stat('/').st_dev")
        assert s.move("n2")["renumbered"] and s.ask("os.stat('/').st_dev") != before
        assert any(f" {s.pid} " in line and "st_dev changed" in line for line in lab.run("n1", "mosctl events", 1000).stdout.splitlines())


@pytest.mark.parametrize(
    ("make", "warnings"),
    [("chmod 4755", 1), ("chmod 4711", 1), ("chmod 2755", 1), (f"python3 -Sc '{SET_CAPABILITY}'", 1), ("chmod 755", 0)],
    ids=["user", "unreadable", "group", "capability", "none"],
)
def test_a_program_that_loses_its_privileges_is_reported_to_each_job(lab: Any, make: str, warnings: int) -> None:
    program = "/usr/bin/privileged"
    lab.run("n1", f"cp -p /usr/bin/id {program} && {make} {program}", check=True)
    try:
        for _ in range(3):  # the later ones find the mount of the first
            r = lab.run("n1", f"mosrun -N n2 sh -c '{program} -u; {program} -u; {program} -u'", 1000, check=True)
            assert (r.stdout, r.stderr.count(f"it has run {program} without the privileges")) == ("1000\n" * 3, warnings), r.stderr
    finally:
        lab.run("n1", ["rm", program], check=True)
