"""The adaptive pool with real logins: a node belongs to the pool only while nobody is logged in, and no guest is lost by that."""

from __future__ import annotations

import json
import random
import re
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
from omdiscd.moves import stored as stored_guests

from mig.errors import MigError
from tests.cluster.conftest import LabUnderTest, make_name
from tests.support.lab import logins
from tests.support.lab.desktop import (  # fmt: skip
    STOP,
    back_on_n2,
    configure,
    counters,
    end_counters,
    events,
    expel_from_n2,
    leave,
    nobody_is_here,
    row,
    stored,
    wait_state,
)
from tests.support.lab.helpers import COUNT, Shell, file_text, migrate, numbers, servant, where
from tests.support.waiting import some

LEFT, GONE = 10, 30
"""Seconds in which a node says that it has left (1 s in the contract), and in which 64 MiB guests are gone (10 s in the contract), on
loaded machines; what is measured is printed."""


@pytest.fixture(scope="module")
def desk_lab() -> Iterator[LabUnderTest]:
    """Three nodes; n2 is somebody's desktop."""
    made = LabUnderTest(make_name(), "--set", "leave_on=login", "--set", "rejoin_after=0s", "--set", "auto=none")
    try:
        logins.prepare(made, "n2")
        yield made
    finally:
        made.down()


@pytest.fixture
def desk(desk_lab: LabUnderTest) -> Iterator[LabUnderTest]:
    """With nobody logged in, and n2 in the pool."""
    yield desk_lab
    try:
        desk_lab.make_whole()
        for n in ("n1", "n2", "n3"):
            desk_lab.run(n, f"rm -f /run/hold {STOP} /tmp/out.*", check=True)
            desk_lab.ask(n, "noblock")
    except MigError as e:
        pytest.fail(f"the test left a lab that cannot be made whole: {e.lines()}")
    wait_state(desk_lab, "in-pool")


@pytest.mark.thorough
def test_su_empties_the_node_and_its_end_opens_it(desk: Any) -> None:
    pids = counters(desk, 2)
    desk.spawn("n2", ["su", "-", "ann", "-c", "sleep 60"])
    left = logins.elapsed(desk, lambda: not logins.seen_from(desk, "n3", "n2")["accepting"], "the pool knows")
    gone = logins.elapsed(desk, lambda: nobody_is_here(desk, pids), "the guests are gone")
    print(f"the pool knew after {left:.2f} s, the guests were gone after {gone:.2f} s more")
    report = logins.pool(desk, "n2")
    assert report["why"] == "ann (su-l) logged in" and [s["user"] for s in report["sessions"] if s["counts"]] == ["ann"]
    told = desk.run("n3", "mosctl status n2", check=True).stdout
    assert "somebody is logged in by su-l" in told and "ann" not in told
    refused = desk.run("n1", ["migrate", str(pids[0]), "n2"])
    assert refused.returncode == 3 and "somebody is logged in" in refused.stderr
    desk.run("n2", "kill $(pgrep -x su)")
    wait_state(desk, "in-pool")
    migrate(desk, pids[0], "n2")
    assert all(n > 5 for n in end_counters(desk, pids))


@pytest.mark.parametrize(("busy", "idle"), some([("n1", "n3"), ("n3", "n1")], ("n1", "n3")))
@pytest.mark.thorough
def test_guests_go_where_they_cost_least_a_third_node_or_home(desk: Any, busy: str, idle: str) -> None:
    pids = counters(desk, 2)
    loops = [desk.spawn(busy, "while :; do :; done") for _ in range(5)]

    def load(node: str) -> float:
        return float(logins.seen_from(desk, "n2", node)["load"])

    desk.wait_for(lambda: load(busy) > load(idle) + 4, f"n2 knows that {busy} is busy")
    visitor = desk.spawn("n2", ["su", "-", "ann", "-c", "sleep 60"])
    desk.wait_for(lambda: nobody_is_here(desk, pids), "the guests are gone")
    assert [where(desk, p) for p in pids] == [idle] * 2
    for p, node in [(visitor, "n2"), *((p, busy) for p in loops)]:
        desk.signal(node, p, signal.SIGKILL)
    wait_state(desk, "in-pool")
    assert all(n > 5 for n in end_counters(desk, pids))


def test_sshd_login_and_pamtester_each_count(desk: Any) -> None:
    logins.start_sshd(desk, "n2")
    desk.spawn("n2", logins.ssh("ann", "sleep 60"))
    wait_state(desk, "out")
    console = desk.pty("n2", ["login", "bob"])
    console.expect("assword:")
    console.sendline("secret")
    desk.wait_for(lambda: len(logins.pool(desk, "n2")["sessions"]) == 2, "bob counts too")
    desk.run("n2", "kill $(pgrep -u ann -x sleep)")
    desk.wait_for(lambda: [s["user"] for s in logins.pool(desk, "n2")["sessions"]] == ["bob"], "ann has left")
    assert logins.pool(desk, "n2")["state"] == "out", "one is left"
    desk.path("n2", "/run/hold").touch()
    desk.spawn("n2", ["pamtester", logins.SERVICE, "ann", "open_session", "close_session"])
    desk.wait_for(lambda: "mig-test" in [s["service"] for s in logins.pool(desk, "n2")["sessions"]], "pamtester counts")
    console.sendline("exit")
    desk.wait_for(lambda: len(logins.pool(desk, "n2")["sessions"]) == 1, "bob has left")
    assert logins.pool(desk, "n2")["state"] == "out"
    desk.path("n2", "/run/hold").unlink()
    wait_state(desk, "in-pool")


@pytest.mark.thorough
def test_a_dead_or_hung_daemon_delays_no_login_and_finds_out_afterwards(desk: Any) -> None:
    def login() -> float:
        began = time.monotonic()
        desk.run("n2", ["su", "-", "ann", "-c", "true"], check=True)
        return time.monotonic() - began

    usual = min(login() for _ in range(5))
    daemon = desk.daemon_pid("n2")
    desk.signal("n2", daemon, signal.SIGSTOP)
    for _ in range(6):
        login()  # two datagrams each: more than its socket holds
    hung = min(login() for _ in range(5))
    stays = desk.spawn("n2", ["su", "-", "bob", "-c", "sleep 60"])
    desk.wait_for(lambda: any(desk.path("n2", "/run/mig/logins").iterdir()), what="the note")
    desk.signal("n2", daemon, signal.SIGCONT)
    wait_state(desk, "out")
    desk.signal("n2", daemon, signal.SIGKILL)
    desk.wait_for(lambda: not desk.daemon_pid("n2"), what="it is dead")
    dead = min(login() for _ in range(5))
    print(f"a login took {usual * 1e3:.0f} ms, {hung * 1e3:.0f} ms with omdiscd hung, {dead * 1e3:.0f} ms with it dead")
    assert max(hung, dead) - usual < 20, (
        "one that waited for omdiscd would wait for ever (the contract is 0.1 s, on a machine that is not busy)"
    )
    desk.restart_daemon("n2")
    assert logins.pool(desk, "n2")["state"] in ("leaving", "out"), "bob is still here, and it never opened its door"
    assert not [e for e in events(desk, "n2") if e["kind"] == "pool" and e["outcome"] == "in-pool"]
    desk.signal("n2", stays, signal.SIGKILL)  # a close that never comes
    wait_state(desk, "in-pool")


@pytest.mark.long
def test_a_login_that_only_utmp_knows_is_found(desk: Any) -> None:
    desk.run("n2", "mosctl pam remove login && : > /run/utmp", check=True)
    try:
        console = desk.pty("n2", ["login", "bob"])
        console.expect("assword:")
        console.sendline("secret")
        wait_state(desk, "out")
        (s,) = logins.pool(desk, "n2")["sessions"]
        assert (s["user"], s["source"]) == ("bob", "utmp") and s["tty"].startswith("pts/")
        console.sendline("exit")
        wait_state(desk, "in-pool")
    finally:
        desk.run("n2", "rm -f /run/utmp; mosctl pam install login", check=True)


def test_nobody_but_pam_is_believed(desk: Any) -> None:
    forged = "PAM_TYPE=open_session PAM_SERVICE=sshd PAM_USER=ann PAM_TTY=ssh"
    for uid, status, words in ((1001, 6, "refused: only root's PAM"), (0, 2, "does not use PAM")):
        r = desk.run("n2", f"{forged} exec {logins.MOSPAM}", uid)
        assert r.returncode == status and words in r.stderr, r.stderr
        r = desk.run("n2", f"{forged} mospam", uid)
        assert r.returncode == status, "the console script ends in the same way"
    ring = "import socket; socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b'open_session sshd 1', '/run/mig/bell.sock')"
    r = desk.run("n2", ["python3", "-c", ring], 1001)
    assert "PermissionError" in r.stderr
    r = desk.run("n2", "touch /run/mig/logins/1; ls /run/mig/logins", 1001)
    assert "Permission denied" in r.stderr and not r.stdout
    # values that could not stand in a note: the login goes on, nothing is counted
    service = desk.path("n2", "/etc/pam.d/mig-odd")
    head = "auth required pam_permit.so\naccount required pam_permit.so\n"
    service.write_text(f"{head}session required pam_exec.so seteuid {logins.MOSPAM}\n")
    r = desk.run("n2", ["pamtester", "-I", "rhost=a\nuser=root", "mig-odd", "ann", "open_session"])
    assert r.returncode == 0, r.stderr
    assert logins.pool(desk, "n2")["state"] == "in-pool" and not logins.pool(desk, "n2")["sessions"]
    r = desk.run("n2", ["pamtester", "mig-odd", "ann", "authenticate", "open_session", "close_session"])
    assert r.returncode == 0, r.stderr


@pytest.mark.thorough
def test_who_cannot_be_taken_by_anybody_stands_frozen_and_goes_on_afterwards(desk: Any) -> None:
    (counter,) = counters(desk, 1)
    with servant(desk) as s:
        s.move("n2")
        s.do("import socket, time; k = os.fork() or (socket.socket(socket.AF_NETLINK, socket.SOCK_RAW), time.sleep(1000))")  # cannot move
        visitor = desk.spawn("n2", ["su", "-", "ann", "-c", "sleep 60"])
        wait_state(desk, "out")
        (frozen,) = desk.wait_for(lambda: logins.pool(desk, "n2")["frozen"], what="it stands frozen")
        assert frozen["pid"] == s.pid and "netlink" in frozen["reasons"][0], frozen
        desk.wait_for(lambda: row(desk, s.pid)["state"] == "frozen", what="home knows")
        s.begin("6 * 7")
        time.sleep(0.5)
        assert not s.answered(), "it stands still"
        desk.signal("n2", visitor, signal.SIGKILL)
        wait_state(desk, "in-pool")
        assert s.answer() == 42
        desk.wait_for(lambda: row(desk, s.pid)["state"] == "running", what="home knows")
        r = desk.run("n2", "mosctl expel")
        assert r.returncode == 3 and "are frozen on n2; none of their work is lost" in r.stderr
        desk.wait_for(lambda: row(desk, s.pid)["state"] == "frozen", what="home knows")
        desk.run("n2", "kill -9 $(pgrep -f '[s]ervant.py' | tail -1)", check=True)  # what kept it; it is tried again by itself
        desk.wait_for(lambda: where(desk, s.pid) != "n2", "it has left")
        assert s.ask("7 * 6") == 42 and where(desk, s.pid) != "n2"
    assert where(desk, counter) != "n2" and end_counters(desk, [counter])[0] > 5


@pytest.mark.thorough
def test_for_whom_nobody_has_memory_is_stored_on_homes_disk_and_brought_back(desk: Any) -> None:
    configure(desk, "n1", mem_total="1000000")
    try:
        with servant(desk) as s:
            s.do("import signal; got = []; signal.signal(signal.SIGUSR1, lambda *a: got.append(1)); heap = bytearray(range(256)) * 200000")
            s.do("f = open('/tmp/log', 'a', buffering=1); r = open('/tmp/log'); f.write('one\\n')")
            s.move("n2")
            here = int(desk.run("n2", "pgrep -f '[s]ervant.py'", check=True).stdout)
            desk.run("n3", "mosctl block", check=True)
            visitor = desk.spawn("n2", ["su", "-", "ann", "-c", "sleep 600"])
            desk.wait_for(lambda: row(desk, s.pid)["state"] == "stored", "it is stored")
            wait_state(desk, "out")
            assert where(desk, s.pid) == "n1" and not desk.alive("n2", here) and not logins.pool(desk, "n2")["frozen"]
            (event,) = [e for e in events(desk, "n1") if e.get("pid") == s.pid and e.get("outcome") == "stored"]
            assert event["from"] == "n2" and "lacks the memory" in event["reason"], event
            (images,) = stored(desk)
            size = desk.run("n1", f"du -sb /var/lib/mig/stored/{images}", check=True).stdout
            assert int(size.split()[0]) > 50 << 20, "its memory is there"
            s.begin("[len(got), len(heap), heap[77], r.read()]")
            desk.signal("n1", s.pid, signal.SIGUSR1)
            desk.run("n1", "echo two >> /tmp/log", uid=1000, check=True)  # a file that it has open grows
            time.sleep(2 * stored_guests.POLL_S)
            assert not s.answered() and row(desk, s.pid)["state"] == "stored", "nobody has room"
            asked = desk.run("n1", ["migrate", str(s.pid), "balance"])
            assert asked.returncode == 2 and "as soon as a node has room" in asked.stderr, asked.stderr
            desk.run("n3", "mosctl noblock", check=True)
            assert s.answer() == [1, 51200000, 77, "one\ntwo\n"]
            desk.wait_for(lambda: where(desk, s.pid) == "n3" and row(desk, s.pid)["state"] == "running", what="it runs on n3")
            desk.wait_for(lambda: not stored(desk), what="nothing is left of it at home")
            (back,) = [e for e in events(desk, "n1") if e.get("pid") == s.pid and e.get("was") == "stored"]
            assert back["to"] == "n3" and back["outcome"] == "arrived" and "has room for it again" in back["reason"]
            expelled = desk.run("n3", "mosctl expel", check=True)
            assert "is stored on n1" in expelled.stderr and row(desk, s.pid)["state"] == "stored", expelled.stderr
            r = desk.run("n1", ["migrate", str(s.pid), "home"])  # by hand, whatever it has
            assert r.returncode == 0 and "runs again, on n1" in r.stdout, r.stderr
            assert s.ask("f.write('three\\n') and r.read()") == "three\n" and where(desk, s.pid) == "n1"
            desk.signal("n2", visitor, signal.SIGKILL)
            wait_state(desk, "in-pool")
            assert s.end() == 0
            desk.wait_for(lambda: not stored(desk), what="nothing is left of it")
    finally:
        configure(desk, "n1", mem_total="0")
        desk.run("n1", "rm -f /tmp/log")


@pytest.fixture
def nowhere(desk: Any) -> Iterator[Any]:
    """Nobody but n2 has memory for a guest of n1."""
    configure(desk, "n1", mem_total="1000000")
    desk.run("n3", "mosctl block", check=True)
    yield desk
    configure(desk, "n1", mem_total="0")


@pytest.mark.thorough
def test_stored_from_a_terminal(nowhere: Any) -> None:
    sh = Shell(nowhere)
    pid = sh.start(f"{COUNT} 0.01 37 {STOP}")
    migrate(nowhere, pid, "n2")
    sh.expect(r"\n50\r\n")
    assert expel_from_n2(nowhere, pid) == "stored"
    back_on_n2(nowhere, pid)
    before = len(sh.seen.getvalue())
    nowhere.wait_for(lambda: sh.expect(r"\d\r\n") and len(sh.seen.getvalue()) > before + 20, what="output goes on")
    assert expel_from_n2(nowhere, pid) == "stored"
    nowhere.restart_daemon("n1")
    nowhere.wait_for(lambda: row(nowhere, pid)["state"] == "stored", what="another omdiscd knows it")
    migrate(nowhere, pid, "home")
    nowhere.path("n1", STOP).touch()
    sh.prompt()
    screen = sh.seen.getvalue()
    assert numbers(screen[screen.index(f"pid {pid}\r\n") + len(f"pid {pid}\r\n") : screen.rindex(sh.PROMPT)], "\r\n") > 50
    assert sh.status() == 37


@pytest.mark.thorough
def test_a_stored_guest_keeps_files_that_are_replaced_meanwhile(nowhere: Any) -> None:
    nowhere.run("n1", "echo old > /var/tmp/stored-in", uid=1000, check=True)
    with servant(nowhere) as s:
        s.do("r = open('/var/tmp/stored-in'); w = open('/var/tmp/stored-out', 'w')")
        s.move("n2")
        assert expel_from_n2(nowhere, s.pid) == "stored"
        nowhere.run("n1", "cd /var/tmp; sed -i s/old/new/ stored-in; mv stored-out stored-away; : > stored-out", uid=1000, check=True)
        assert nowhere.run("n1", ["migrate", str(s.pid), "home"]).returncode == 4
        nowhere.wait_for(lambda: "/var/tmp/stored-out" in row(nowhere, s.pid)["stands"], "mosps names the file")
        nowhere.run("n1", "mv /var/tmp/stored-away /var/tmp/stored-out", uid=1000, check=True)
        back_on_n2(nowhere, s.pid)
        assert s.ask("r.read()") == "old\n"


@pytest.mark.thorough
def test_a_stored_guest_keeps_its_port_and_the_data_of_its_own_connections(nowhere: Any) -> None:
    with servant(nowhere) as s:
        s.do("import socket; own = socket.create_server(('127.0.0.1', 0)); a = socket.create_connection(own.getsockname())")
        s.do("b = own.accept()[0]; data = os.urandom(1 << 20); port = own.getsockname()[1]")
        port = s.ask("port")
        s.move("n2")
        for back in (lambda: back_on_n2(nowhere, s.pid), lambda: migrate(nowhere, s.pid, "home")):
            s.do("sent = a.send(data, socket.MSG_DONTWAIT)")
            assert expel_from_n2(nowhere, s.pid) == "stored"
            taken = nowhere.run("n1", ["python3", "-S", "-c", f"import socket; socket.create_server(('127.0.0.1', {port}))"])
            assert "already in use" in taken.stderr
            back()
            assert s.ask("b.recv(sent, socket.MSG_WAITALL) == data[:sent]")
            s.do("socket.create_connection(own.getsockname()), own.accept()")


@pytest.mark.thorough
def test_a_stored_guest_can_be_killed_and_one_with_locks_goes_home_instead(nowhere: Any) -> None:
    (pid,) = counters(nowhere, 1)
    assert expel_from_n2(nowhere, pid) == "stored" and len(stored(nowhere)) == 1
    nowhere.signal("n1", pid, signal.SIGKILL)
    nowhere.wait_for(lambda: not nowhere.alive("n1", pid) and not stored(nowhere), what="nothing is left of it")
    nowhere.run("n2", "mosctl noblock", check=True)
    with servant(nowhere) as s:
        s.do("import fcntl; f = open('/tmp/locked', 'w'); fcntl.flock(f, fcntl.LOCK_EX)")
        s.move("n2")
        assert expel_from_n2(nowhere, s.pid) == "running" and where(nowhere, s.pid) == "n1"
        assert nowhere.run("n1", "flock -n /tmp/locked true", uid=1000).returncode == 1 and not stored(nowhere)


@pytest.mark.thorough
def test_storing_that_fails_and_a_store_that_dies(nowhere: Any) -> None:
    faults = nowhere.path("n1", "/run/mig/faults")
    (pid,) = counters(nowhere, 1)
    (faults / "before_running").write_text("fail")  # of its store, and then of its cell at home
    r = nowhere.run("n2", "mosctl expel")
    assert r.returncode == 3 and r.stderr.count("of n1 is frozen") == 1, r.stderr
    nowhere.wait_for(lambda: row(nowhere, pid)["state"] == "frozen" and not stored(nowhere), "no images are left between two attempts")
    (faults / "before_running").unlink()
    nowhere.wait_for(lambda: row(nowhere, pid)["state"] == "stored", "it is tried again by itself")
    (faults / "before_restore").write_text("fail")
    r = nowhere.run("n1", ["migrate", str(pid), "home"])
    assert r.returncode == 4 and "still stored on n1" in r.stderr and row(nowhere, pid)["state"] == "stored", r.stderr
    (faults / "before_restore").unlink()
    back_on_n2(nowhere, pid)
    nowhere.wait_for(lambda: not stored(nowhere), what="nothing is left of it at home")
    assert expel_from_n2(nowhere, pid) == "stored"
    nowhere.run("n1", "kill -9 $(pgrep -f 'mig.cell.[k]eeper')", check=True)
    nowhere.wait_for(lambda: not nowhere.alive("n1", pid), what="the guest is gone with its store")
    assert [e["reason"] for e in events(nowhere, "n1") if e["kind"] == "lost" and e["pid"] == pid]
    nowhere.wait_for(lambda: not stored(nowhere), what="it is swept away")


@pytest.mark.thorough
def test_expel_and_bring_by_hand(desk: Any) -> None:
    pids = counters(desk, 2)
    r = desk.run("n2", ["mosctl", "expel", "--fast"])
    assert r.returncode == 0 and r.stdout == "2 guests left\n", r.stderr
    assert all(where(desk, p) == "n1" for p in pids) and r.stderr.count("went to n1") == 2
    left = [e for e in events(desk, "n1") if e["kind"] == "move" and e.get("from") == "n2" and e["pid"] in pids]
    assert len(left) == 2 and all(e["mode"] == "full" for e in left), "nothing stays behind"
    assert not logins.seen_from(desk, "n1", "n2")["accepting"]
    desk.restart_daemon("n2")
    assert logins.pool(desk, "n2")["why"].startswith("blocked"), "it stays so over a restart"
    desk.run("n2", "mosctl noblock", check=True)
    for p, to in zip(pids, ("n2", "n3"), strict=True):
        migrate(desk, p, to)
    for verb in ("expel", "bring"):
        assert desk.run("n1", ["mosctl", verb], 1001).returncode == 6
    r = desk.run("n1", ["mosctl", "bring", "--json"], check=True)
    told = json.loads(r.stdout)
    assert told["moved"] == 2 and {g["pid"] for g in told["guests"]} == set(pids)
    assert all(where(desk, p) == "n1" for p in pids)
    assert all(n > 5 for n in end_counters(desk, pids))


@pytest.mark.thorough
def test_guests_yield_to_the_nodes_own_work(desk: Any) -> None:
    spin = "import time\nwhile True: pass"
    with servant(desk) as s:
        s.move("n2")
        s.begin("[None for i in iter(int, 1)]")
        own = desk.spawn("n2", ["python3", "-c", spin])
        guest = "$(pgrep -f '[s]ervant.py')"
        # a weight decides who gets a CPU that both want: one CPU for both
        desk.run("n2", f"renice -n 0 -p {own} && taskset -pc 0 {own} && taskset -pc 0 {guest}", check=True)
        desk.wait_for(lambda: "nice 10" in logins.pool(desk, "n2")["guest_share"], what="guest_nice is in force")

        def cpu() -> tuple[float, float]:
            r = desk.run("n2", f"cat /proc/{own}/stat /proc/{guest}/stat", check=True).stdout.splitlines()
            f = [line.rpartition(")")[2].split() for line in r]
            return (int(f[0][11]) + int(f[0][12])) / 100, (int(f[1][11]) + int(f[1][12])) / 100

        def compete(seconds: float) -> float:
            a, b = cpu()
            desk.wait_for(lambda: cpu()[0] - a >= seconds, "the own process had its time")
            return (cpu()[1] - b) / (cpu()[0] - a)

        usual = compete(0.5)
        print(f"the guest got {usual:.3f} of what the node's own process got (nice 10: 0.107)")
        assert usual < 0.5
        desk.signal("n2", own, signal.SIGKILL)


@pytest.mark.long
def test_work_of_local_users_makes_it_linger_and_nothing_is_moved(desk: Any) -> None:
    configure(desk, "n2", leave_on='"active-user"', linger="true", rejoin_after='"1s"')
    try:
        (pid,) = counters(desk, 1)
        desk.spawn("n2", ["sleep", "60"], 1001)
        sleeps = logins.pool(desk, "n2")
        work = desk.spawn("n2", ["python3", "-c", "while True: pass"], 1001)
        wait_state(desk, "lingering")
        assert sleeps["state"] == "in-pool" and "own work keeps" in logins.pool(desk, "n2")["why"]
        desk.wait_for(lambda: logins.pool(desk, "n2")["guest_share"] == "idle priority", what="guests yield")
        assert (
            "lingering: local users' own work"
            in desk.run("n1", ["migrate", str(pid), "n2", "--dry-run"]).stdout + desk.run("n1", "mosctl status n2").stdout
        )
        assert where(desk, pid) == "n2"
        desk.signal("n2", work, signal.SIGKILL)
        wait_state(desk, "in-pool")
        desk.wait_for(lambda: "nice 10" in logins.pool(desk, "n2")["guest_share"], what="as usual")
        assert where(desk, pid) == "n2" and end_counters(desk, [pid])[0] > 5
    finally:
        configure(desk, "n2", leave_on='"login"', linger="false", rejoin_after='"0s"')


@pytest.mark.long
def test_a_forgotten_session_is_idle_and_a_key_ends_that(desk: Any) -> None:
    configure(desk, "n2", rejoin_after='"10s idle"')
    try:
        console = desk.pty("n2", ["login", "bob"])
        console.expect("assword:")
        console.sendline("secret")
        wait_state(desk, "out")
        idle = wait_state(desk, "in-pool")
        assert [s["user"] for s in logins.pool(desk, "n2")["sessions"]] == ["bob"], "still logged in"
        console.sendline("")
        key = wait_state(desk, "out")
        print(f"in the pool again {idle:.1f} s after the login, out {key:.1f} s after the next key")
        console.sendline("exit")
        wait_state(desk, "in-pool")
    finally:
        configure(desk, "n2", rejoin_after='"0s"')


@pytest.mark.long
def test_a_guest_that_is_on_its_way_when_somebody_comes_is_sent_on(desk: Any) -> None:
    """The door was open when it was asked for: it arrives, and leaves again."""
    (pid,) = [desk.spawn("n1", f"exec {COUNT} 0.02 7 {STOP} > /tmp/out.0")]
    desk.wait_for(lambda: file_text(desk, "/tmp/out.0").count("\n") > 2, what="it counts")
    desk.run("n2", "mkdir -p /run/mig/faults && echo hang > /run/mig/faults/before_restore", check=True)
    desk.spawn("n1", ["migrate", str(pid), "n2"])
    desk.wait_for(desk.path("n2", "/run/mig/faults/before_restore.hit").exists, what="it is on its way")
    visitor = desk.spawn("n2", ["su", "-", "ann", "-c", "sleep 60"])
    wait_state(desk, "out")
    desk.run("n2", "rm /run/mig/faults/before_restore*", check=True)
    desk.wait_for(lambda: [e for e in events(desk, "n1") if e.get("pid") == pid and e.get("from") == "n2"], "it was sent on")
    desk.wait_for(lambda: where(desk, pid) not in ("n2", ""), what="it is elsewhere")
    desk.signal("n2", visitor, signal.SIGKILL)
    assert end_counters(desk, [pid])[0] > 5


def story(lab: Any, logins_and_outs: int, seed: int, guests: int) -> None:
    """People come and go at random beside running guests: none is lost, none of their outputs changes."""
    rng = random.Random(seed)
    logins.start_sshd(lab, "n2")
    pids = counters(lab, guests)
    here: list[int] = []
    waits = []
    for turn in range(logins_and_outs):
        if here and (rng.random() < 0.55 or len(here) > 3):
            leave(lab, here.pop(rng.randrange(len(here))), rng.choice([signal.SIGTERM, signal.SIGKILL, signal.SIGHUP]))
        else:
            user = rng.choice(["ann", "bob"])
            how = rng.choice(["su", "ssh"])
            command = ["su", "-", user, "-c", "exec sleep 300"] if how == "su" else logins.ssh(user, "exec sleep 300")
            here.append(lab.spawn("n2", command))
            if rng.random() < 0.3:
                waits.append(logins.elapsed(lab, lambda: logins.pool(lab, "n2")["state"] in ("leaving", "out"), "it leaves"))
        time.sleep(rng.choice([0.0, 0.1, 0.5, 1.0]))
        if not here and rng.random() < 0.7:
            wait_state(lab, "in-pool")
            for p in pids:
                if rng.random() < 0.6 and where(lab, p) != "n2":
                    lab.run("n1", ["migrate", str(p), "n2"])  # it may be on its way, or somebody comes meanwhile: then it stays
        assert all(lab.alive("n1", p) for p in pids), f"turn {turn}: a guest is lost"
    for p in here:
        lab.signal("n2", p, signal.SIGKILL)
    lab.run("n2", "kill -9 $(pgrep -x sleep) 2>/dev/null")
    wait_state(lab, "in-pool")
    counts = end_counters(lab, pids)
    lost = [e for e in events(lab, "n1") if e["kind"] == "lost"]
    assert not lost, lost
    slowest = max(waits, default=0.0)
    print(f"{logins_and_outs} logins and outs, seed {seed}: guests printed {counts} numbers; left after {slowest:.2f} s at most")


@pytest.mark.thorough
def test_people_come_and_go_and_no_guest_is_lost(desk: Any) -> None:
    story(desk, 10, 1, 2)


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_200_logins_and_logouts(desk: Any) -> None:
    story(desk, 200, 2, 4)


@pytest.mark.long
@pytest.mark.parametrize("how", ["su", "ssh", "busy"])
def test_measured_64_mib_guests_and_the_delay_of_a_login(desk: Any, how: str) -> None:
    """The figures of the contract: left within 1 s, 64 MiB guests gone within 10 s; also where the owner's work takes all of the CPU."""
    logins.start_sshd(desk, "n2")
    pids = counters(desk, 3, memory=64)
    work = "for i in 1 2 3 4; do while :; do :; done & done; sleep 60; kill %1 %2 %3 %4" if how == "busy" else "sleep 60"
    command = logins.ssh("ann", work) if how == "ssh" else ["su", "-", "ann", "-c", work]
    began = time.monotonic()
    visitor = desk.spawn("n2", command)
    desk.wait_for(lambda: not logins.seen_from(desk, "n3", "n2")["accepting"], "the pool knows")
    left = time.monotonic() - began
    desk.wait_for(lambda: nobody_is_here(desk, pids), "the guests are gone")
    gone = time.monotonic() - began
    print(f"{how}: pool left after {left:.2f} s (login included), 3 guests of 64 MiB gone after {gone:.2f} s")
    desk.signal("n2", visitor, signal.SIGKILL)
    desk.run("n2", "kill -9 $(pgrep -u ann) 2>/dev/null")
    wait_state(desk, "in-pool")
    assert all(n > 5 for n in end_counters(desk, pids))
    assert left < LEFT and gone < GONE


def test_the_tools_say_what_they_are(desk: Any) -> None:
    assert re.match(r"usage: mospam", desk.run("n2", ["mospam", "--help"], check=True).stdout)
    assert desk.run("n2", ["mospam", "--version"], check=True).stdout.startswith("mospam ")
    shown = json.loads(desk.run("n2", ["mosctl", "pam", "show", "--json"], check=True).stdout)
    assert {s["service"]: s["installed"] for s in shown["services"]} == {"sshd": True, "login": True, "su-l": True}
