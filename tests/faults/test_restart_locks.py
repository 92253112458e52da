"""A job dies with other locks than it had at its checkpoint. Home has kept the later ones, and the restore asks for the earlier ones."""

from __future__ import annotations

import pytest

from tests.faults.conftest import HOME
from tests.support.faults.helpers import kill
from tests.support.lab.helpers import servant
from tests.support.waiting import some

SETUP = """
import fcntl, os, sqlite3, struct, tempfile
os.chdir(tempfile.mkdtemp(dir="/var/tmp"))
a, b = (os.open("locked", os.O_RDWR | os.O_CREAT) for _ in range(2))
R, W, U = fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK
def record(fd, kind, start, length, command=fcntl.F_SETLK):
    fcntl.fcntl(fd, command, struct.pack("hhqqi4x", kind, 0, start, length, 0))
def ofd(*args):
    record(*args, fcntl.F_OFD_SETLK)
"""
SQLITE = """
db = sqlite3.connect("locked", isolation_level=None)
db.execute("create table t (n)"); db.execute("pragma cache_size = 5"); db.execute("begin immediate")
"""
CASES = {
    "SQLite spills its cache": (SQLITE, "db.executemany('insert into t values (?)', [('x' * 1000,)] * 200)"),
    "a range grows": ("record(a, W, 0, 2)", "record(a, W, 0, 9)"),
    "two readers become one writer": ("ofd(a, R, 0, 5); ofd(b, R, 3, 5)", "ofd(b, U, 0, 0); ofd(a, W, 0, 9)"),
    "a writer becomes two readers": ("ofd(a, W, 0, 9)", "ofd(a, R, 0, 9); ofd(b, R, 3, 9)"),
    "flock becomes exclusive": ("fcntl.flock(a, fcntl.LOCK_SH)", "fcntl.flock(a, fcntl.LOCK_EX)"),
    "flock becomes shared": ("fcntl.flock(a, fcntl.LOCK_EX)", "fcntl.flock(a, fcntl.LOCK_SH); fcntl.flock(b, fcntl.LOCK_SH)"),
}


@pytest.mark.thorough
@pytest.mark.parametrize("case", some([(c,) for c in CASES], ("SQLite spills its cache",), ("flock becomes shared",)))
def test_it_is_restarted_and_no_waiter_gets_in(lab, case):
    before, after = CASES[case]
    with servant(lab) as s:
        s.do(f"{SETUP}\n{before}")
        lab.run(HOME, f"migrate {s.pid} n2 && migrate {s.pid} --checkpoint", check=True)
        s.do(after)
        wait = f"import fcntl; fcntl.{'flock' if 'flock' in case else 'lockf'}(open('locked', 'a'), fcntl.LOCK_EX)"
        other = lab.spawn(HOME, ["python3", "-c", wait], 1000, cwd=s.ask("os.getcwd()"))
        lab.wait_for(lambda: "->" in lab.run(HOME, "cat /proc/locks").stdout, "another waits for the lock")
        kill(lab, "n2", "mig-cell")
        (restart, *_) = lab.wait_for(lambda: lab.events(HOME, kind="move", pid=s.pid, was="stored"), "its restore has ended")
        assert restart["outcome"] == "arrived", restart
        assert s.ask("0") == 0 and lab.alive(HOME, other)
        assert s.end() == 0
        lab.wait_for(lambda: not lab.alive(HOME, other), "the other has the lock")
