"""Programs that serve a terminal to others of their own tree, and have none themselves: script, pty.spawn, tmux, started by a service."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, PYTHON, USERS, file_text, migrate, servant, wait_text
from tests.support.waiting import first

AT = "/var/tmp/served"
ROUTE = ("n2", "n3", "home")
JOB = f"{PYTHON} {GUESTS}/left.py {AT} 0 1 2 3 3<>/dev/tty"
SERVERS = {
    "script": ["script", "-qefc", f"{JOB}; exit 5", f"{AT}/typescript"],
    "a shell with job control": ["script", "-qefc", f"bash --norc -ic '{JOB}; exit 5'", f"{AT}/typescript"],
    "pty.spawn": [
        "python3", "-c", f"import os, pty; os._exit(os.waitstatus_to_exitcode(pty.spawn(['sh', '-c', '{JOB}; exit 5'])))",
    ],
}  # fmt: skip


def empty(lab: Any) -> None:
    """The directory, for anybody."""
    lab.run("n1", f"rm -rf {AT}; install -d -m 777 {AT}", check=True)


def course(lab: Any, uid: int, command: list[str], route: Iterable[str]) -> list[str]:
    """Start it, move it, let the job end; what the job found its descriptors to do, and what the server recorded."""
    empty(lab)
    pid = lab.spawn("n1", command, uid)
    wait_text(lab, f"{AT}/pid")
    for to in route:
        migrate(lab, pid, to)
    lab.run("n1", f"touch {AT}/go", check=True)
    before, after, *descriptors, _ = wait_text(lab, f"{AT}/log", when=lambda t: t.endswith("end\n")).splitlines()
    assert after == before, "its terminal is its controlling one, and it is in the foreground, as before"
    assert "terminal 0" not in before and before.endswith("foreground True")
    lab.wait_for(lambda: not lab.alive("n1", pid), what="its end")
    record = file_text(lab, f"{AT}/typescript")
    return [*descriptors, *(line for line in record.splitlines() if not line.startswith("Script")), record.rpartition("[")[2]]


@pytest.mark.parametrize("uid", USERS)
@pytest.mark.parametrize("server", first(1, SERVERS))
@pytest.mark.thorough
def test_a_session_leader_that_serves_a_terminal(lab: Any, uid: int, server: str) -> None:
    at_home = course(lab, uid, SERVERS[server], ())
    assert at_home[3] == "3 11 nothing True"
    assert course(lab, uid, SERVERS[server], ROUTE) == at_home


@pytest.mark.thorough
@pytest.mark.parametrize("uid", USERS)
def test_a_session_leader_whose_terminal_its_child_serves(lab: Any, uid: int) -> None:
    """At home the terminal hangs up when the child has left."""
    empty(lab)
    code = f"""import fcntl, os, pty, termios, time
if os.getsid(0) != os.getpid(): os.setsid()
master, slave = pty.openpty()
fcntl.ioctl(slave, termios.TIOCSCTTY, 0)
if not os.fork(): time.sleep(1000)
os.close(master)
open('{AT}/pid', 'w').write('up')
while not os.path.exists('{AT}/go'): time.sleep(0.1)
open('{AT}/log', 'w').write(os.ttyname(os.open('/dev/tty', os.O_RDWR)) + ' end')"""
    pid = lab.spawn("n1", ["python3", "-S", "-c", code], uid)
    wait_text(lab, f"{AT}/pid")
    for to in ROUTE:
        migrate(lab, pid, to)
    lab.run("n1", f"touch {AT}/go", check=True)
    assert wait_text(lab, f"{AT}/log") == "/dev/tty end"


@pytest.mark.thorough
@pytest.mark.parametrize("uid", USERS)
def test_what_is_unread_in_pairs_of_terminals(lab: Any, uid: int) -> None:
    """Both directions, half a line, ends of files, raw modes, packet mode, sizes, high numbers, and a pair with one end closed."""
    empty(lab)
    pid = lab.spawn("n1", f"exec python3 -S {GUESTS}/pairs.py {AT}/out {AT}/go", uid)
    wait_text(lab, f"{AT}/out")
    for to in ROUTE:
        migrate(lab, pid, to)
    lab.run("n1", f"touch {AT}/go", check=True)
    lab.wait_for(lambda: not lab.alive("n1", pid), what="its end")
    echo = b"line one\r\nline two\r\na ^\x08^D in it\r\nhalfanswer\r\n whole\r\n"
    assert file_text(lab, f"{AT}/out").splitlines() == [
        "ready",
        "the same True /dev/pts/40",
        str([b"line one\n", b"line two\n", b"", b"a \x04 in it\n", None]),
        str([b"half whole\n", echo, b"raw\x03\x04\r\n", b"\x00packet\r\n", b"last words", "Input/output error", None, None]),
    ]


@pytest.mark.parametrize("uid", USERS)
@pytest.mark.thorough
def test_a_tmux_server_whose_client_is_gone(lab: Any, uid: int) -> None:
    lab.admit_as_real(uid != 0)
    empty(lab)
    lab.run("n1", ["tmux", "-S", f"{AT}/socket", "-f", "/dev/null", "new-session", "-d", f"{JOB}; exit 5"], uid, check=True)
    job = int(wait_text(lab, f"{AT}/pid"))
    server = int(lab.run("n1", ["tmux", "-S", f"{AT}/socket", "display", "-p", "#{pid}"], uid, check=True).stdout)
    try:
        for to in ROUTE:
            r = lab.run("n1", ["migrate", "--own-sockets", str(server), to])
            assert r.returncode == 0, r.stdout + r.stderr
        lab.wait_for(lambda: lab.run("n1", f"readlink /proc/{job}/exe").stdout.endswith("/deputy\n"), "the pane's job has a deputy")
        lab.run("n1", f"touch {AT}/go", check=True)
        before, after, *descriptors, _ = wait_text(lab, f"{AT}/log", when=lambda t: t.endswith("end\n")).splitlines()
        assert after == before
        assert [d.split(maxsplit=1)[1] for d in descriptors] == ["11 nothing True"] * 4
        lab.wait_for(lambda: not lab.alive("n1", server), what="the end of a server without sessions")
    finally:
        lab.signal("n1", server, 9)


@pytest.mark.thorough
def test_a_terminal_whose_slave_is_not_open(lab: Any) -> None:
    """It keeps its owner and its input. One that was never opened cannot be read without a hangup that its master would take for EOF."""
    with servant(lab, uid=1000) as s:
        s.do("import ctypes, select; m = os.open('/dev/ptmx', os.O_RDWR | os.O_NOCTTY); libc = ctypes.CDLL(None); libc.unlockpt(m)")
        s.do("libc.ptsname.restype = ctypes.c_char_p; name = libc.ptsname(m)")
        said = lab.run("n1", ["migrate", str(s.pid), "n2"])
        assert s.ask("select.select([m], [], [], 0)[0]") == []
        assert "has not opened it yet" in said.stderr
        s.do("os.close(os.open(name, os.O_RDWR | os.O_NOCTTY)); os.write(m, b'early\\n')")
        for to in ("n2", "home"):
            s.move(to)
        assert s.ask("os.read(os.open(name, os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK), 99).decode()") == "early\n"


@pytest.mark.thorough
@pytest.mark.parametrize("is_open", [False, True])
def test_a_slave_keeps_its_permissions_and_settings(lab: Any, is_open: bool) -> None:
    with servant(lab, uid=1000) as s:
        s.do("import termios, tty; m, slave = os.openpty(); name = os.ttyname(slave); os.chmod(name, 0o640); tty.setraw(slave)")
        s.do("settings = termios.tcgetattr(m)" + ("" if is_open else "; os.close(slave)"))
        for to in ("n2", "home"):
            s.move(to)
            assert s.ask("termios.tcgetattr(m) == settings")
            assert s.ask("os.stat(name).st_mode & 0o777") == 0o640
