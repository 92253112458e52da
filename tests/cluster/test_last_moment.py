"""What a process does between the last look at it and its freeze counts like all that it did before."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, servant


@contextlib.contextmanager
def about_to_be_frozen(lab: Any, s: Servant, source: str, to: str) -> Iterator[None]:
    point = lab.path(source, "/run/mig/faults/before_freeze")
    hit = point.with_suffix(".hit")
    point.write_text("hang")
    with ThreadPoolExecutor(1) as pool:
        move = pool.submit(lab.run, "n1", ["migrate", str(s.pid), to])
        try:
            lab.wait_for(hit.exists, what="all is prepared")
            yield
        finally:
            point.unlink()
            hit.unlink(missing_ok=True)
        r = move.result()
    assert r.returncode == 0 or "was renamed or replaced" in r.stderr, r.stderr


MAPPED = """
import ctypes, tempfile, time
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.c_void_p
name = tempfile.mkdtemp(dir="/tmp") + "/table"
def write(to, text):
    fd = os.open(to, os.O_WRONLY | os.O_CREAT)
    os.write(fd, text * 4096)
    os.close(fd)
    os.utime(to, (1, 1))
def mapped(where=None):
    with open(name, "rb") as f:
        return libc.mmap(ctypes.c_void_p(where), 4 * 4096, 1, 0x12 if where else 0x02, f.fileno(), 0)
def seen():
    return set(ctypes.string_at(at, 4 * 4096).split())
flag = name + ".flag"
def when_told(what):
    open(flag, "w").close()
    while not os.path.getsize(flag):
        time.sleep(0.02)
    exec(what, globals())
    os.unlink(flag)
write(name, b"old ")
at = mapped()
"""


@pytest.mark.parametrize(
    "change",
    ["write(name, text)", "write(name + '.new', text); os.rename(name + '.new', name); mapped(at)"],
    ids=["written", "replaced"],
)
@pytest.mark.thorough
def test_a_mapped_file_that_its_destination_has_opened_already(lab: Any, change: str) -> None:
    with servant(lab) as s:
        s.do(MAPPED)
        flag = lab.path("n1", s.ask("flag"))
        for source, to, text in (("n1", "n2", b"one "), ("n2", "n3", b"two ")):
            s.do(f"seen(); text = {text!r}")
            s.begin(f"when_told({change!r})")
            lab.wait_for(flag.exists, what="it waits")
            with about_to_be_frozen(lab, s, source, to):  # its input is held by now
                flag.write_text("now")
                lab.wait_for(lambda: not flag.exists(), what="it is done")
            s.answer()
            assert s.ask("seen()") == {text.strip()}


def test_a_socket_that_connects_and_gets_another_number(lab: Any) -> None:
    with servant(lab) as s, servant(lab) as other:
        other.do("import socket; door = socket.create_server(('', 0))")
        where = lab.lab.node("n1").addr, other.ask("door.getsockname()[1]")
        s.do("import socket; first = socket.socket(); first.setsockopt(6, socket.TCP_USER_TIMEOUT, 123000)")
        with about_to_be_frozen(lab, s, "n1", "n2"):
            s.do(f"first.connect({where!r}); line = first.dup(); first.close()")
            other.do("line = door.accept()[0]")
        other.do("line.sendall(b'there?')")
        s.do("line.settimeout(60); line.sendall(line.recv(6).upper())")
        assert other.ask("line.recv(6)") == b"THERE?"
        assert s.ask("line.getsockopt(6, socket.TCP_USER_TIMEOUT)") == 123000
