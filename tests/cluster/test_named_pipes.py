"""Named pipes that a guest has open: what lies unread in them is there once, wherever it is and whoever else knows the name."""

from __future__ import annotations

import os
from typing import Any

import pytest

from tests.support.lab.helpers import USERS, Servant, servant

N = 300_000
OPEN = f"""
import tempfile
home = tempfile.mkdtemp(prefix="pipes-", dir="/tmp")
name, other = home + "/a", home + "/b"
os.mkfifo(name, 0o666)
os.link(name, other)
p, q = os.open(name, os.O_RDWR | os.O_NONBLOCK), os.open(other, os.O_RDONLY | os.O_NONBLOCK)
data = bytes(i * 7 % 251 for i in range({N}))
def unread(fd):
    out = bytearray()
    while select.select([fd], [], [], 0.3)[0] and (piece := os.read(fd, 1 << 16)):
        out += piece
    return bytes(out)
"""


def opened(s: Servant) -> str:
    """Have it make a pipe with two names, which it has open by both; one of them."""
    s.do(OPEN)
    return str(s.ask("name"))


@pytest.mark.parametrize("uid", USERS)
@pytest.mark.thorough
def test_unread_data_goes_round(lab: Any, uid: int) -> None:
    with servant(lab, uid) as s:
        opened(s)
        s.do("fcntl.fcntl(p, fcntl.F_SETPIPE_SZ, 1 << 20); os.write(p, data)")
        for to in ("n2", "home", "n3", "n2", "home", "n2"):
            s.move(to)
        assert s.ask("os.read(q, 1) == data[:1], unread(p) == data[1:], fcntl.fcntl(q, fcntl.F_GETPIPE_SZ)") == (True, True, 1 << 20)
        s.do("os.write(p, b'new')")
        s.move("home")
        assert s.ask("unread(q)") == b"new"


@pytest.mark.thorough
def test_a_guest_comes_home_when_a_program_there_opens_its_pipe(lab: Any) -> None:
    with servant(lab, 1000) as s:
        name = opened(s)
        s.do("os.write(p, b'first ')")
        s.move("n2")
        s.do("os.write(p, b'and ')")
        s.move("n3")
        lab.run("n1", f"printf second > {name}", 1000, check=True)
        lab.wait_for(lambda: came_home(lab, s, "arrived"), "it comes home")
        assert s.ask("unread(p)") == b"first and second"


def came_home(lab: Any, s: Servant, outcome: str) -> list[Any]:
    return [e for e in lab.events("n1", kind="move", pid=s.pid, outcome=outcome) if "opened its named pipe" in e["reason"]]


@pytest.mark.thorough
@pytest.mark.parametrize("ends", [False, True])
def test_data_for_a_guest_that_cannot_come_home_is_kept_or_reported(lab: Any, ends: bool) -> None:
    point = lab.path("n1", "/run/mig/faults/at_barrier")
    with servant(lab, 1000) as s:
        name = opened(s)
        s.do("os.write(p, b'kept')")
        s.move("n2")
        point.write_text("fail")
        lab.run("n1", f"printf ' later' > {name}", 1000, check=True)
        lab.wait_for(lambda: len(came_home(lab, s, "rolled-back")) > 1, "it tries again")
        if ends:
            assert s.end() == os.EX_IOERR
        else:
            point.unlink()
            lab.wait_for(lambda: came_home(lab, s, "arrived"), "it comes home")
            assert s.ask("unread(p)") == b"kept later"


def test_who_reads_at_home_sees_the_end(lab: Any) -> None:
    with servant(lab, 1000) as s:
        name = opened(s)
        s.move("n2")
        s.move("home")
        s.do("os.close(q); r = os.fork() or os.execvp('sh', ['sh', '-c', f'exec cat {name} > {home}/out'])")
        s.do("os.write(p, b'all'); time.sleep(0.5); os.close(p)")
        assert s.ask("os.waitpid(r, 0)[1], open(home + '/out').read()") == (0, "all")
        assert lab.run("n1", f"timeout 10 sh -c 'echo once > {name} & cat {name}'", 1000).stdout == "once\n"


@pytest.mark.thorough
def test_a_move_that_is_rolled_back_changes_nothing(lab: Any) -> None:
    """Away, home, and away again."""
    with servant(lab, 1000) as s:
        opened(s)
        for to in ("n2", "home", "n3"):
            point = lab.path("n1" if to == "home" else to, "/run/mig/faults/at_barrier")
            s.do("os.write(p, b'kept')")
            for _ in range(2):
                point.write_text("fail")
                r = lab.run("n1", ["migrate", str(s.pid), to])
                assert r.returncode == 4, r.stderr
                point.unlink()
            s.move(to)
            assert s.ask("unread(p)") == b"kept"
        s.move("home")
        assert s.ask("unread(p)") == b""


WRITER = """
import os, sys, time
fd = os.open(sys.argv[1], os.O_WRONLY)
for n in range(0, 60000, 20):
    os.write(fd, b"".join(b"%d\\n" % i for i in range(n, n + 20)))
    time.sleep(float(sys.argv[2]))
os.write(fd, b"end")
"""


@pytest.mark.thorough
@pytest.mark.parametrize(("brought", "pause", "made_on"), [(0, 0, "n1"), (5, 0.001, "n1"), (60000, 0, "n1"), (60000, 0, "n3")])
def test_a_stream_from_home_keeps_its_order_while_the_guest_returns(lab: Any, brought: int, pause: float, made_on: str) -> None:
    with servant(lab, 1000) as s:
        if made_on != "n1":
            s.move(made_on)
        name = opened(s)
        s.do(f"os.write(p, data[:{brought}])")
        s.move("n2")
        lab.spawn("n1", ["python3", "-Sc", WRITER, name, str(pause)], 1000)
        lab.wait_for(lambda: came_home(lab, s, "arrived"), "it comes home")
        s.do(f"expected, got = data[:{brought}] + b''.join(b'%d\\n' % i for i in range(60000)) + b'end', b''")
        s.do("while len(got) < len(expected): got += unread(p)")
        assert s.ask("got == expected")
        assert s.end() == 0


AWAIT = """
import tempfile
os.mkfifo(name := tempfile.mkdtemp(prefix="pipes-", dir="/tmp") + "/a")
readers = [os.open(name, os.O_RDONLY | os.O_NONBLOCK) for _ in range(2)]
os.set_blocking(readers[1], True)
def ready():
    return len(select.select(readers, [], [], 0)[0])
"""


@pytest.mark.thorough
@pytest.mark.parametrize(("text", "wrapper"), [("", []), ("input", ["unshare", "--map-root-user", "--mount"])], ids=["plain", "sandboxed"])
def test_a_reader_gets_no_end_of_file_before_its_first_writer(lab: Any, text: str, wrapper: list[str]) -> None:
    with servant(lab, 1000, wrapper=wrapper) as s:
        s.do(AWAIT)
        (point := lab.path("n2", "/run/mig/faults/at_barrier")).write_text("fail")
        assert lab.run("n1", ["migrate", str(s.pid), "n2"]).returncode == 4
        point.unlink()
        for to in ("n2", "n3", "home", "n2"):
            assert s.ask("ready()") == 0, f"before the move to {to}"
            s.move(to)
        assert s.ask("ready(), [os.get_blocking(fd) for fd in readers]") == (0, [False, True])
        lab.run("n1", f"printf '{text}' > {s.ask('name')}", 1000, check=True)
        lab.wait_for(lambda: came_home(lab, s, "arrived") and s.ask("ready()") == 2, "it comes home and sees the writer")
        assert s.ask("os.read(readers[1], 9), os.read(readers[1], 9)") == (text.encode(), b"")
        s.move("n3")
        assert s.ask("ready()") == 2
        assert s.end() == 0
