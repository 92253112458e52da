"""Names are bytes: a program, its paths, arguments and environment may be called anything, and everybody can still look and move."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest

from tests.support.lab.helpers import USERS, file_text, servant
from tests.support.waiting import some

ROUND = ("n2", "n3", "home")
NAMES = ["вычисления".encode(), b"M\xfcller", b"\xff", b"\x1b[2J\n\t", b"a (deleted)", "\u3000\x85".encode()]

SHORT = [(NAMES[3], 1000)]


def known_as(row: dict[str, Any], key: str = "comm") -> bytes:
    """The exact name in an object of ``--json``."""
    return base64.b64decode(row[f"{key}_b64"]) if f"{key}_b64" in row else row[key].encode()


@pytest.mark.parametrize(("name", "uid"), some([(name, 1000 * (i % 2)) for i, name in enumerate(NAMES)], *SHORT), ids=ascii)
@pytest.mark.thorough
def test_a_process_of_any_name_goes_round(lab: Any, name: bytes, uid: int) -> None:
    with servant(lab, uid, cwd="/tmp") as s:
        s.do(f"name = {name!r}; libc = ctypes.CDLL(None); import tempfile; top = tempfile.mkdtemp().encode()")
        s.do("os.mkdir(top + b'/' + name); os.chdir(top + b'/' + name); os.environb[name] = name; libc.prctl(15, name)")
        s.do("f = os.open(name, os.O_RDWR | os.O_CREAT); os.mkfifo(b'fifo ' + name); q = os.open(b'fifo ' + name, os.O_RDWR)")
        s.do("u = os.open(b'gone ' + name, os.O_RDWR | os.O_CREAT); os.unlink(b'gone ' + name); os.symlink(name, b'to ' + name)")
        told = "(os.getcwdb(), os.listdir(b'.'), os.readlink(b'to ' + name), os.environb[name], open('/proc/self/comm', 'rb').read(), "
        s.do("import re; link = lambda fd: re.sub(rb'[.]mig-deleted-[0-9a-f]+-', b'', os.readlink(b'/proc/self/fd/%d' % fd))")  # limits.md
        told += "[link(x) for x in (f, u, q)])"
        home = s.ask(told)
        assert home[4] == name[:15] + b"\n"
        for to in ROUND:
            s.move(to)
            assert s.ask(told) == home, f"on {to}"
            s.do(f"os.write(f, b'{to} '); os.write(u, b'{to} '); os.write(q, b'{to} ')")
            for node in ("n1", "n2", "n3"):
                rows = json.loads(lab.run(node, ["mosps", "-a", "--json"], check=True).stdout)
                assert [known_as(r) for r in rows if r["pid"] == s.pid and r["home"] == "n1"] in ([name[:15]], [])
                table = lab.run(node, ["mosps", "-a"], check=True).stdout
                assert all(line.isprintable() for line in table.split("\n"))
            assert [known_as(r) for r in json.loads(lab.run("n1", ["mosps", "-a", "--json"]).stdout) if r["pid"] == s.pid] == [name[:15]]
            why = lab.run("n1", ["mosctl", "why", "--json", str(s.pid)], check=True).stdout
            assert known_as(json.loads(why)) == name[:15]
        assert s.ask("(os.pread(f, 100, 0), os.pread(u, 100, 0), os.read(q, 100))") == (b"n2 n3 home ",) * 3
        events = [json.loads(line) for line in lab.run("n1", ["mosctl", "events", "--pool", "--json"], check=True).stdout.splitlines()]
        assert {known_as(e) for e in events if e.get("pid") == s.pid and e["kind"] == "move"} == {name[:15]}
        s.do("import shutil; os.chdir('/'); shutil.rmtree(top)")
        assert s.end() == 0
    lab.wait_for(lambda: str(s.pid) not in lab.run("n1", "ls /run/mig/agents").stdout, what="its agent has ended")
    assert "Traceback" not in file_text(lab, f"/run/mig/log/agent-{s.pid}.log")


def test_reasons_name_what_has_no_text(lab: Any) -> None:
    """A refusal quotes paths; they must not break the answer."""
    with servant(lab) as s:
        s.do("import socket; k = socket.socket(socket.AF_UNIX); k.bind(b'/tmp/M\\xfcller.sock'); k.listen()")
        r = lab.run("n1", ["migrate", str(s.pid), "n2"])
        assert r.returncode == 3 and r"/tmp/M\xfcller.sock" in r.stderr
        r = lab.run("n1", ["migrate", "--json", "--dry-run", str(s.pid), "n2"])
        plan = json.loads(r.stdout)
        assert r.returncode == 3 and any(b"/tmp/M\xfcller.sock" in base64.b64decode(x) for x in plan["reasons_b64"])
        s.do("os.unlink(b'/tmp/M\\xfcller.sock')")


@pytest.mark.parametrize("uid", USERS)
@pytest.mark.thorough
def test_many_deleted_files(lab: Any, uid: int) -> None:
    """CRIU numbers their images in hexadecimal."""
    lab.run("n1", f"mkdir -p /tmp/gone-{uid} && chown {uid} /tmp/gone-{uid}", check=True)
    with servant(lab, uid, cwd=f"/tmp/gone-{uid}") as s:
        s.do("import tempfile; fs = [tempfile.TemporaryFile(dir='.', buffering=0) for _ in range(40)]")
        s.do("for i, f in enumerate(fs): f.write(b'%d' % i)")
        for to in ROUND:
            s.move(to)
            assert s.ask("[os.pread(f.fileno(), 9, 0) for f in fs]") == [b"%d" % i for i in range(40)]
