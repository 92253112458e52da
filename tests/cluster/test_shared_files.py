"""What a guest and a program at home agree on through a file holds wherever the guest runs."""

from __future__ import annotations

import signal
import time
from typing import Any

import pytest

from tests.support.lab.helpers import file_text, migrate, servant, where
from tests.support.waiting import some

MAPS = "f = open('/tmp/shared', 'r+b'); m = mmap.mmap(f.fileno(), 8192)"

ROWS = """
import os, sqlite3, sys, time
who, keeps = sys.argv[1], sys.argv[2] == "keeps"
def connect():
    return sqlite3.connect("/tmp/rows.db", timeout=120, isolation_level=None)
db, written = connect(), 0
while not os.path.exists("/tmp/enough"):
    db.execute("insert into t values (?)", (who,))
    written += 1
    os.write(1, b".")
    if not keeps:
        db.close()
        db = connect()
    time.sleep(0.1)  # sqlite looks for a free lock ten times a second, and the others write too
open(f"/tmp/{who}.written", "w").write(str(written))
"""
COUNT = "db.execute('select count(*) from t where who = ?', (sys.argv[1],)).fetchone()[0]"


def database(lab: Any, code: str, *args: str) -> str:
    """Python at home with the database as ``db``; its output."""
    argv = ["python3", "-c", f"import sqlite3, sys; db = sqlite3.connect('/tmp/rows.db', timeout=60); {code}", *args]
    return str(lab.run("n1", argv, check=True).stdout).strip()


@pytest.mark.parametrize(
    ("journal", "how"),
    [("wal", "keeps"), pytest.param("delete", "keeps", marks=pytest.mark.thorough), *some([("wal", "opens"), ("delete", "opens")])],
)
@pytest.mark.thorough
def test_no_row_of_a_database_is_lost(lab: Any, journal: str, how: str) -> None:
    """WAL needs shared memory, so that guest comes home; the other journal works from anywhere."""
    lab.run("n1", "rm -f /tmp/rows.db* /tmp/enough /tmp/*.written", check=True)
    database(lab, f"db.executescript('pragma journal_mode={journal}; create table t(who text)')")
    guest = lab.spawn("n1", ["python3", "-c", ROWS, "guest", how])

    def writes(pid: int, rows: int) -> None:
        """So many more, as it says: who looked into the database would be in their way."""
        enough = len(lab.output("n1", pid)) + rows
        lab.wait_for(lambda: len(lab.output("n1", pid)) > enough, f"rows of {pid}")

    writes(guest, 5)
    migrate(lab, guest, "n2")
    pids = [guest, *(lab.spawn("n1", ["python3", "-c", ROWS, who, how]) for who in ("first", "second"))]
    for pid in (*pids, guest):
        writes(pid, 30)
    lab.run("n1", "touch /tmp/enough", check=True)
    for pid in pids:
        lab.wait_for(lambda p=pid: not lab.alive("n1", p), f"the end of {pid}")
    for who in ("guest", "first", "second"):
        assert database(lab, f"print({COUNT})", who) == file_text(lab, f"/tmp/{who}.written"), who
    assert database(lab, "print(*db.execute('pragma integrity_check'))") == "('ok',)"


@pytest.mark.thorough
def test_who_shares_memory_with_a_program_at_home_comes_home(lab: Any) -> None:
    lab.run("n1", "truncate -s 8192 /tmp/shared; chmod 666 /tmp/shared", check=True)
    with servant(lab) as guest, servant(lab) as other:
        guest.do(MAPS)
        guest.move("n2")
        guest.do("m[100] = 1")
        assert where(lab, guest.pid) == "n2", "what only the guest uses stays"
        other.do(MAPS)
        assert other.ask("m[100]") == 1
        for i in range(5):
            other.do(f"m[200] = {i}")
            guest.do(f"m[100] += 1; assert m[200] == {i}")
            assert other.ask("m[100]") == i + 2
        lab.wait_for(lambda: lab.events("n1", kind="move", outcome="arrived", pid=guest.pid, to="n1"), "the move is reported")
        assert where(lab, guest.pid) == "n1"
        said = lab.run("n1", ["mosctl", "events", "--json"]).stdout
        assert f"({other.pid}) at home uses memory of /tmp/shared" in said
        r = lab.run("n1", ["migrate", str(guest.pid), "n2"])
        assert r.returncode == 3 and "/tmp/shared" in r.stdout + r.stderr
        other.do("m.close(); f.close()")
        guest.move("n2")
        assert guest.ask("m[100]") == 6


COUNTER = """
import threading
heap = bytearray(b'x') * (64 << 20)
m[100] = heap[0]
stale = []
def count():
    while True:
        stale.extend([m[100]] * (m[100] != heap[0]))
        m[100] = heap[0] = (heap[0] + 1) % 256
        time.sleep(0.001)
threading.Thread(target=count, daemon=True).start()
"""


@pytest.mark.parametrize("mode", ["post-copy", pytest.param("pre-copy", marks=pytest.mark.thorough)])
def test_a_guest_that_leaves_home_again_shares_no_memory_with_its_original(lab: Any, mode: str) -> None:
    """The original in the cell at home keeps its mapping until the copy has fetched all memory."""
    lab.run("n1", "truncate -s 8192 /tmp/shared; chmod 666 /tmp/shared", check=True)
    with servant(lab) as guest:
        guest.do(MAPS + COUNTER)
        for node in ("n2", "home"):
            guest.move(node)
        lab.run("n1", ["migrate", "--mode", mode, "--limit", "200", str(guest.pid), "n2"], check=True)
        guest.do("time.sleep(1); m[4096] = 1")
        assert [e["to"] for e in lab.events("n1", kind="move", pid=guest.pid)] == ["n2", "n1", "n2"]
        assert where(lab, guest.pid) == "n2" and guest.ask("stale") == []


LOG = """
exec >/tmp/log 2>&1 </dev/null
{ while [ ! -e /tmp/speak ]; do sleep 0.1; done; cat /tmp/speak; exec sleep 600; } & guest=$!
echo before
migrate $guest n2 >/dev/null
echo away
eval "$1"
kill $guest; wait $guest
echo after
"""


@pytest.mark.parametrize("guest", ["is silent", "writes"])
def test_a_log_that_a_guest_shares_loses_no_line(lab: Any, guest: str) -> None:
    """Its home wrote to the log meanwhile; the guest, where it writes, does so from where it left."""
    lab.run("n1", "rm -f /tmp/log /tmp/speak", check=True)
    speaks = "echo 0123456789abcdef > /tmp/speak; until grep -q f$ /tmp/log; do sleep 0.1; done" if guest == "writes" else ""
    lab.run("n1", ["bash", "-c", LOG, "log", speaks], check=True)
    said = lab.path("n1", "/tmp/log").read_text()
    assert said.startswith("before\n") and said.endswith("after\n")
    assert guest == "writes" or said == "before\naway\nafter\n"


COUNTS = """
import fcntl
lock = open('/tmp/shared.lock', 'w')
def counts(times):
    for i in range(times):
        fcntl.flock(lock, fcntl.LOCK_EX)
        n = int.from_bytes(m[:4], 'little')
        m[:4] = (n + 1).to_bytes(4, 'little')
        fcntl.flock(lock, fcntl.LOCK_UN)
        time.sleep(0.0005)
"""


@pytest.mark.thorough
def test_memory_that_home_shares_during_a_move_to_another_host_is_one(lab: Any) -> None:
    """The guest touches it when it is on its way already, and again as soon as it has arrived."""
    lab.run("n1", "truncate -s 8192 /tmp/shared; touch /tmp/shared.lock; chmod 666 /tmp/shared*", check=True)
    lab.run("n2", "mkdir -p /run/mig/faults && echo hang > /run/mig/faults/before_freeze", check=True)
    with servant(lab) as guest, servant(lab) as other:
        guest.do(MAPS + COUNTS)
        guest.move("n2")
        moves = lab.spawn("n1", ["migrate", str(guest.pid), "n3"])
        lab.wait_for(lab.path("n2", "/run/mig/faults/before_freeze.hit").exists, what="it is on its way")
        other.do(MAPS + COUNTS)
        for each in (guest, other):
            each.begin("counts(3000)")
        lab.run("n2", "rm /run/mig/faults/before_freeze*", check=True)
        lab.wait_for(lambda: not lab.alive("n1", moves), "the end of the move")
        for each in (guest, other):
            each.answer()
        assert other.ask("int.from_bytes(m[:4], 'little')") == 6000
        lab.wait_for(lambda: where(lab, guest.pid) == "n1", "omdiscd has heard of its return")


@pytest.mark.thorough
def test_a_look_at_a_guest_that_waits_for_shared_memory_does_not_keep_it_waiting(lab: Any) -> None:
    """Its keeper looks at the file, for which the kernel waits for the page; home gives that when the keeper has answered a question."""
    lab.run("n1", "truncate -s 8192 /tmp/shared; chmod 666 /tmp/shared", check=True)
    with servant(lab) as guest, servant(lab) as other:
        guest.do(MAPS)
        guest.move("n2")
        guest.do("m[100] = 1")
        other.do(MAPS + "; f.write(b'changed'); f.flush()")
        agent = lab.run("n1", ["pgrep", "-f", f"mig.agent.main --pid {guest.pid}( |$)"], check=True).stdout.strip()
        server = int(lab.run("n1", ["pgrep", "-P", agent, "-f", "mig.agent.fileserver"], check=True).stdout)
        lab.signal("n1", server, signal.SIGSTOP)
        try:
            guest.begin("m[100]")
            time.sleep(0.3)  # both requests are to wait for the server, this one first
            look = lab.spawn("n1", ["migrate", "--dry-run", str(guest.pid), "n3"])
            time.sleep(1)
        finally:
            lab.signal("n1", server, signal.SIGCONT)
        assert guest.answer() == 1
        lab.wait_for(lambda: not lab.alive("n1", look), "the end of the look")
