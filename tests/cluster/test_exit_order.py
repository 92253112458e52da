"""When wait(2) returns for a guest, all that it held is free, all that it wrote is at home, and it writes no more."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, migrate, servant
from tests.support.lab.split import parent, wait_until_listed
from tests.support.lab.stalls import row, stalled
from tests.support.waiting import some

pytestmark = pytest.mark.thorough

_HOME = """
import shutil, tempfile
os.chdir(top := tempfile.mkdtemp())
def start(code, *args, pass_fds=()):
    argv = ["mosrun", "-N", "n2", "python3", "-Sc", code, *map(str, args)]
    p = subprocess.Popen(argv, stdin=-1, stdout=-1, stderr=-1, pass_fds=pass_fds)
    assert p.stdout.readline().strip() == b"ready", p.stderr.read()
    assert os.readlink(f"/proc/{p.pid}/exe") != os.readlink("/proc/self/exe"), "it has started at home"
    return p
def end(p, how):
    p.stdin.close() if how == "exit" else p.send_signal(signal.Signals[how])
    return p.wait()
def fails(action):
    try:
        action()
    except OSError:
        return True
    return False
"""
_HOLDER = """
import fcntl, os, socket, sys
own = open("own", "w"); fcntl.lockf(own, fcntl.LOCK_EX)
os.open("fifo", os.O_RDONLY | os.O_NONBLOCK)
tcp = socket.create_server(("", int(sys.argv[1])))
udp = socket.socket(type=socket.SOCK_DGRAM); udp.bind(("", int(sys.argv[1])))
print("ready", flush=True); os.read(0, 1); os._exit(0)
"""
_HOLD = f"""
with socket.create_server(("", 0)) as free:
    port = free.getsockname()[1]
shutil.copy("/bin/true", "program"); os.mkfifo("fifo")
given = os.open("inherited", os.O_CREAT), os.open("program", os.O_WRONLY), *os.pipe()
fcntl.flock(given[0], fcntl.LOCK_EX)
p = start({_HOLDER!r}, port, pass_fds=given[:3])
for fd in given[:3]:
    os.close(fd)
def closing(use, thing):
    with thing:
        use(thing)
def held():
    return sorted(name for name, is_held in {{
        "inherited lock": fails(lambda: closing(lambda f: fcntl.flock(f, fcntl.LOCK_EX | fcntl.LOCK_NB), open("inherited"))),
        "own lock": fails(lambda: closing(lambda f: fcntl.lockf(f, fcntl.LOCK_EX | fcntl.LOCK_NB), open("own", "a"))),
        "tcp port": fails(lambda: socket.create_server(("", port)).close()),
        "udp port": fails(lambda: closing(lambda s: s.bind(("", port)), socket.socket(type=socket.SOCK_DGRAM))),
        "named pipe": not fails(lambda: os.close(os.open("fifo", os.O_WRONLY | os.O_NONBLOCK))),
        "pipe": not fails(lambda: os.write(given[3], b".")),
        "program": fails(lambda: subprocess.run("./program")),
    }}.items() if is_held)
"""
_REWRITER = """
print("ready", flush=True)
while True:
    with open("result", "w") as f: f.write("of the killed")
"""
_MAPPER = """
import mmap, os
m = mmap.mmap(os.open("mapped", os.O_RDWR), 0)
m.write(b"x" * len(m))
print("ready", flush=True); os.read(0, 1)
"""


@pytest.fixture
def home(lab: Any) -> Iterator[Servant]:
    with servant(lab) as s:
        s.do(_HOME)
        yield s
        s.do("shutil.rmtree(top)")


@pytest.mark.parametrize(("how", "status"), some([("exit", 0), ("SIGTERM", -15), ("SIGKILL", -9)], ("exit", 0), ("SIGKILL", -9)))
def test_locks_ports_and_files_are_free(home: Servant, how: str, status: int) -> None:
    home.do(_HOLD)
    assert {"inherited lock", "own lock", "named pipe", "pipe", "program"} <= set(home.ask("held()"))
    assert home.ask(f"end(p, {how!r}), held(), p.stderr.read()") == (status, [], b"")


def test_a_killed_guest_writes_no_more(home: Servant) -> None:
    for _ in range(6):
        home.do(f"end(start({_REWRITER!r}), 'SIGKILL')\nwith open('result', 'w') as f: f.write('later')\ntime.sleep(0.3)")
        assert home.ask("open('result').read()") == "later"


@pytest.mark.parametrize("size", [1 << 20, 64 << 20])
def test_a_killed_guest_keeps_its_stores_into_a_shared_mapping(home: Servant, size: int) -> None:
    home.do(f"with open('mapped', 'w') as f: f.truncate({size})")
    assert home.ask(f"end(start({_MAPPER!r}), 'SIGKILL'), open('mapped', 'rb').read().count(b'x')") == (-9, size)


def test_a_stopped_guest_can_be_killed(home: Servant) -> None:
    home.do(f"p = start({_REWRITER!r}); p.send_signal(signal.SIGSTOP); os.waitid(os.P_PID, p.pid, os.WSTOPPED)")
    assert home.ask("end(p, 'SIGKILL'), p.stderr.read()") == (-9, b"")


def test_sigkill_during_a_partition_ends_the_wait_with_a_warning(lab: Any, home: Servant) -> None:
    home.do(f"p = start({_REWRITER!r})")
    lab.cut("n2")
    status, warning = home.ask("end(p, 'SIGKILL'), p.stderr.read().decode()")
    assert status == -9 and "n2 has not confirmed its end after SIGKILL" in warning


def test_the_parent_can_reap_the_deputy_after_the_agent_has_died(lab: Any, home: Servant) -> None:
    pid = home.ask(f"(p := start({_REWRITER!r})).pid")
    lab.signal("n1", row(lab, "n1", pid)["helper"], 9)
    assert home.ask("end(p, 'SIGKILL')") == -9


def test_a_killed_part_writes_no_more(lab: Any) -> None:
    with parent(lab, "import shutil, tempfile; os.chdir(top := tempfile.mkdtemp())") as s:
        for _ in range(2):
            pid = s.ask(f"(p := subprocess.Popen(['python3', '-Sc', {_REWRITER!r}], stdin=-3, stdout=-1)).pid, p.stdout.readline()")[0]
            wait_until_listed(lab, pid)
            migrate(lab, pid, "n3")
            with stalled(lab, "n3", row(lab, "n3", pid)["helper"]):
                s.begin("p.kill(), p.wait(), (f := open('result', 'w')).write('later'), f.close()")
                time.sleep(0.5)
            assert s.answer()[1] == -9
            assert s.ask("time.sleep(0.3), open('result').read()")[1] == "later"
        s.do("shutil.rmtree(top)")
        assert (s.end(), s.last_words()) == (0, "")
