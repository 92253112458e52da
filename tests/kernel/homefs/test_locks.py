"""Locks of a guest are home's locks: seen by home's processes, handed from host to host, and gone with the mount."""

from __future__ import annotations

import os
import time

import pytest

from mig.kernel import cgroup
from tests.support.kernel.homefs_host import Home, Host, home, host, stop
from tests.support.kernel.homefs_locks import HOLD_FLOCK, TRY_FLOCK, eventually
from tests.support.kernel.undo_log import log_directory

__all__ = ["home", "host", "log_directory"]

HOLD_POSIX = """
    f = open("file", "r+b"); fcntl.lockf(f, fcntl.LOCK_EX, 10, 100); fcntl.lockf(f, fcntl.LOCK_SH, 5, 500)
    fcntl.lockf(f, fcntl.LOCK_UN, 2, 104)
    say("held"); sys.stdin.readline()
"""
AS_RESTORED = """
    f = open("file", "r+b")
    for kind, n, start in ((fcntl.LOCK_EX, 4, 100), (fcntl.LOCK_EX, 4, 106), (fcntl.LOCK_SH, 5, 500)): fcntl.lockf(f, kind, n, start)
    say("held"); sys.stdin.readline()
"""
TRY_POSIX = """
    f = open("file", "r+b")
    def free(start, n, kind=fcntl.LOCK_EX):
        try: fcntl.lockf(f, kind | fcntl.LOCK_NB, n, start); return "free"
        except BlockingIOError: return "taken"
    say(" ".join([free(0, 100), free(100, 4), free(104, 2), free(106, 4), free(500, 5), free(500, 5, fcntl.LOCK_SH)]))
"""


def test_flock_holds_at_both_ends(home: Home, host: Host) -> None:
    for here, there in ((home, host), (host, home)):
        holder = here.start(HOLD_FLOCK)
        assert holder.line() == "held"
        assert there.run(TRY_FLOCK) == "taken"
        holder.end()
        eventually(lambda there=there: there.run(TRY_FLOCK), "free")


def test_fcntl_ranges_hold_at_both_ends_and_go_with_any_close(home: Home, host: Host) -> None:
    home.run('open("file", "wb").write(b"x" * 1000)')
    for here, there in ((home, host), (host, home)):
        holder = here.start(HOLD_POSIX + '    open("file").close()\n    say("closed"); sys.stdin.readline()')
        assert holder.line() == "held"
        assert there.run(TRY_POSIX) == "free taken free taken taken free"
        holder.go_on()
        assert holder.line() == "closed"
        assert there.run(TRY_POSIX) == "free free free free free free"
        holder.end()


def test_the_lock_table_is_what_the_kernel_holds(home: Home, host: Host) -> None:
    home.run('open("file", "wb").write(b"x" * 1000)')
    st = os.stat(home.here + "/file")
    with_flock, with_posix = host.start(HOLD_FLOCK), host.start(HOLD_POSIX)
    assert with_flock.line() == with_posix.line() == "held"
    rows = home.ask("locks")["locks"]
    assert {(r["dev"], r["ino"], r["mount"]) for r in rows} == {(st.st_dev, st.st_ino, host.mount_id)}
    assert sorted((r["kind"], r["type"], r["start"], r["len"], r["pid"]) for r in rows) == [
        ("flock", "write", 0, 0, with_flock.pid),
        ("posix", "read", 500, 5, with_posix.pid),
        ("posix", "write", 100, 4, with_posix.pid),
        ("posix", "write", 106, 4, with_posix.pid),
    ]
    for s in (with_flock, with_posix):
        s.end()
    eventually(lambda: home.ask("locks")["locks"], [])


def test_a_waiting_lock_is_granted_when_it_becomes_free(home: Home, host: Host) -> None:
    for lock in ("fcntl.flock(f, fcntl.LOCK_EX)", "fcntl.lockf(f, fcntl.LOCK_EX)"):
        code = f'f = open("file", "a"); say("asks"); {lock}; say("held"); sys.stdin.readline()'
        first = home.start(code)
        assert (first.line(), first.line()) == ("asks", "held")
        second = host.start(code)
        assert second.line() == "asks"
        assert host.run("print(1 + 1)") == "2"  # the channel serves others meanwhile
        first.end()
        assert second.line() == "held"
        second.end()


def test_a_waiting_lock_can_be_interrupted_frozen_and_killed(home: Home, host: Host) -> None:
    holder = home.start(HOLD_FLOCK)
    assert holder.line() == "held"
    host.run("""
        import signal
        def ring(*a): raise TimeoutError
        signal.signal(signal.SIGALRM, ring)
        f = open("file", "a")
        for i in range(5):
            signal.setitimer(signal.ITIMER_REAL, 0.02)
            try: fcntl.flock(f, fcntl.LOCK_EX)
            except TimeoutError: pass
            else: raise AssertionError("got it")
    """)
    waiting = host.start('f = open("file", "a"); say("asks"); fcntl.flock(f, fcntl.LOCK_EX); say("held"); sys.stdin.readline()')
    assert waiting.line() == "asks"
    group = cgroup.Cgroup(cgroup.root() / f"mig-test-homefs-{os.getpid()}")
    group.create()
    try:
        group.add(waiting.pid)
        group.freeze()
        group.thaw()
        holder.end()
        assert waiting.line() == "held"
        waiting.end()
    finally:
        group.kill()
        group.remove()
    holder = home.start(HOLD_FLOCK)
    assert holder.line() == "held"
    waiting = host.start('f = open("file", "a"); say("asks"); fcntl.flock(f, fcntl.LOCK_EX)')
    assert waiting.line() == "asks"
    stop(waiting)
    holder.end()
    eventually(lambda: home.run(TRY_FLOCK), "free")  # the killed one's request may get it for a moment


def test_locks_are_handed_from_one_mount_to_another_and_back(home: Home, host: Host) -> None:
    home.run('open("file", "wb").write(b"x" * 1000)')
    other = home.host()
    flock, posix = host.start(HOLD_FLOCK), host.start(HOLD_POSIX)
    assert flock.line() == posix.line() == "held"
    assert other.run(TRY_FLOCK) == "taken"
    before = home.ask("locks")["locks"]
    for arrives in (False, True):
        assert home.ask("hand over") == {"op": "handed over"}
        assert home.run(TRY_FLOCK) == "taken"
        assert home.run(TRY_POSIX) == "free taken free taken taken free"
        copies = [other.start(code) for code in (HOLD_FLOCK, AS_RESTORED)]
        assert [c.line() for c in copies] == ["held", "held"]
        assert home.ask("arrived" if arrives else "given up")["op"]
        assert home.run(TRY_FLOCK) == "taken"
        assert home.run(TRY_POSIX) == "free taken free taken taken free"
        mounts = {r["mount"] for r in home.ask("locks")["locks"]}
        assert mounts == {(other if arrives else host).mount_id}
        if not arrives:
            assert home.ask("locks")["locks"] == before
        for s in copies:
            s.end()
    for s in (flock, posix):
        s.end()
    eventually(lambda: home.run(TRY_FLOCK), "free")
    assert home.run(TRY_POSIX) == "free free free free free free"


@pytest.mark.parametrize("outcome", ["arrived", "given up"])
def test_closes_at_the_source_unlock_only_if_the_move_is_aborted(home: Home, host: Host, outcome: str) -> None:
    """A source kills its original without waiting for home to learn of the arrival."""
    home.run('open("file", "wb").write(b"x" * 1000)')
    originals = [host.start(code) for code in (HOLD_FLOCK, HOLD_POSIX)]
    assert [o.line() for o in originals] == ["held", "held"]
    other = home.host()
    home.ask("hand over")
    copies = [other.start(code) for code in (HOLD_FLOCK, AS_RESTORED)]
    assert [c.line() for c in copies] == ["held", "held"]
    for original in originals:
        original.end()
    time.sleep(0.2)  # an exit does not wait for its RELEASE
    if outcome == "arrived":
        home.ask(outcome)
    seen = home.run(TRY_FLOCK), home.run(TRY_POSIX)
    for copy in copies:
        copy.end()
    assert seen == ("taken", "free taken free taken taken free")
    if outcome == "given up":
        home.ask(outcome)
    eventually(lambda: home.run(TRY_FLOCK), "free")
    eventually(lambda: home.run(TRY_POSIX), "free free free free free free")


@pytest.mark.parametrize("ends", ["before the handover", "after the handover"])
def test_a_rollback_keeps_the_locks_of_an_ended_mount_for_the_restart(home: Home, host: Host, log_directory: str, ends: str) -> None:
    home.run('open("file", "wb").write(b"x" * 1000)')
    assert home.ask("mark", number=1, directory=log_directory) == {"op": "marked"}
    originals = [host.start(code) for code in (HOLD_FLOCK, HOLD_POSIX)]
    assert [o.line() for o in originals] == ["held", "held"]
    if ends == "after the handover":
        home.ask("hand over")
    home.hosts.remove(host)
    host.end()
    eventually(lambda: "is gone" in home.log.read_text(), True)
    for original in originals:
        original.end()
    if ends == "before the handover":
        home.ask("hand over")
    home.ask("given up")
    assert (home.run(TRY_FLOCK), home.run(TRY_POSIX)) == ("taken", "free taken free taken taken free")
    other = home.host()
    home.ask("hand over")
    restarted = [other.start(code) for code in (HOLD_FLOCK, AS_RESTORED)]
    assert [r.line() for r in restarted] == ["held", "held"]
    home.ask("arrived")
    for r in restarted:
        r.end()
    eventually(lambda: (home.run(TRY_FLOCK), home.run(TRY_POSIX)), ("free", "free free free free free free"))


def test_a_guest_that_restarts_in_the_middle_of_a_move_keeps_its_locks(home: Home, host: Host) -> None:
    """At the restart both the source and the destination of that move hold them."""
    home.run('open("file", "wb").write(b"x" * 1000)')
    holders = []
    for place, record_locks in (host, HOLD_POSIX), (home.host(), AS_RESTORED), (home.host(), AS_RESTORED):
        if holders:
            home.ask("hand over")
        holders += [place.start(HOLD_FLOCK), place.start(record_locks)]
        assert [h.line() for h in holders[-2:]] == ["held", "held"]
    home.ask("arrived")
    seen = home.run(TRY_FLOCK), home.run(TRY_POSIX)
    for holder in holders:
        holder.end()
    assert seen == ("taken", "free taken free taken taken free")
    eventually(lambda: home.run(TRY_FLOCK), "free")


def test_fcntl_locks_of_the_frozen_original_are_inherited(home: Home, host: Host) -> None:
    home.run('open("file", "wb").write(b"x" * 1000)')
    original = home.start('f = open("file", "r+b"); fcntl.lockf(f, fcntl.LOCK_EX, 10, 100); say("held"); sys.stdin.readline()')
    stranger = home.start('f = open("file", "r+b"); fcntl.lockf(f, fcntl.LOCK_EX, 10, 200); say("held"); sys.stdin.readline()')
    assert original.line() == stranger.line() == "held"
    assert home.ask("inherit", pids=[original.pid]) == {"op": "inherit"}
    guest = host.start("""
        f = open("file", "r+b")
        fcntl.lockf(f, fcntl.LOCK_EX, 10, 100)
        assert fails(fcntl.lockf, f, fcntl.LOCK_EX | fcntl.LOCK_NB, 10, 200) == "EAGAIN"
        say("restored"); sys.stdin.readline()
    """)
    assert guest.line() == "restored"
    original.end()

    def table() -> list[tuple[int, int, str]]:
        return [(r["start"], r["len"], r["type"]) for r in home.ask("locks")["locks"]]

    eventually(table, [(100, 10, "write")])
    assert home.run(TRY_POSIX).split()[1] == "taken"
    guest.end()
    stranger.end()
    eventually(table, [])


def test_all_locks_and_handles_go_with_the_mount(home: Home, host: Host) -> None:
    home.run('open("file", "wb").write(b"x" * 1000)')
    flock, posix = host.start(HOLD_FLOCK), host.start(HOLD_POSIX)
    assert flock.line() == posix.line() == "held"
    os.kill(host.pumps[0], 9)
    eventually(lambda: home.ask("mounts")["mounts"], [])
    assert home.ask("locks")["locks"] == []
    eventually(lambda: home.run(TRY_POSIX), "free free free free free free")
    eventually(lambda: [f for f in os.listdir(f"/proc/{home.pid}/fd") if int(f) > 2 and _leads_to(home, f)], [])
    stop(flock)
    stop(posix)


def _leads_to(home: Home, fd: str) -> bool:
    try:
        return os.readlink(f"/proc/{home.pid}/fd/{fd}").startswith(home.here)
    except FileNotFoundError:
        return False


def test_a_lock_of_an_open_file_ends_with_its_last_close(home: Home, host: Host) -> None:
    ofd = """
        import struct
        def ofd(fd, kind): return fcntl.fcntl(fd, 37, struct.pack("hhqqi4x", kind, 0, 0, 0, 0))
    """
    home.run('open("file", "wb").write(b"x" * 1000)')
    holder = host.start(
        ofd
        + """
        fd = os.open("file", os.O_RDWR); copy = os.dup(fd); ofd(fd, fcntl.F_WRLCK); os.close(fd); open("file").close()
        say("held"); sys.stdin.readline()
        os.close(copy)
        fd = os.open("file", os.O_RDWR); ofd(fd, fcntl.F_WRLCK); os.close(fd)
        say("closed"); sys.stdin.readline()
    """
    )
    assert holder.line() == "held"
    assert home.run(TRY_POSIX) == "taken taken taken taken taken taken"
    holder.go_on()
    assert holder.line() == "closed"
    eventually(lambda: home.run(TRY_POSIX), "free free free free free free")
    holder.end()


DEADLOCK = """
    import select
    open("a", "w").close(); open("b", "w").close()
    r, w = os.pipe()
    r2, w2 = os.pipe()
    mine = open("a", "r+")
    fcntl.lockf(mine, fcntl.LOCK_EX)
    if not os.fork():
        b, a = open("b", "r+"), open("a", "r+")
        fcntl.lockf(b, fcntl.LOCK_EX); os.write(w, b"x")
        try: fcntl.lockf(a, fcntl.LOCK_EX); os.write(w2, b"held")
        except OSError as e: os.write(w2, errno.errorcode[e.errno].encode())
        os._exit(0)
    b = open("b", "r+"); os.read(r, 1)
    time.sleep({0})
    try: fcntl.lockf(b, fcntl.LOCK_EX); came = "held"
    except OSError as e: came = errno.errorcode[e.errno]
    fcntl.lockf(mine, fcntl.LOCK_UN)
    say(" ".join(sorted([came, os.read(r2, 100).decode()]))); os.wait()
"""


def test_who_would_wait_for_himself_is_told(home: Home, host: Host) -> None:
    for where in (home, host):
        for pause in (0, 0.3):
            assert where.run(DEADLOCK.format(pause)) == "EDEADLOCK held"


def test_who_is_in_the_way_is_named(home: Home, host: Host) -> None:
    holder = host.start('f = open("file", "w"); fcntl.lockf(f, fcntl.LOCK_EX, 10, 100); say("held"); sys.stdin.readline()')
    assert holder.line() == "held"
    ask = """
        import struct
        answer = fcntl.fcntl(open("file", "r+"), fcntl.F_GETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, 0, 0, 0, 0))
        say(struct.unpack("hhqqi4x", answer))
    """
    assert host.run(ask) == f"(1, 0, 100, 10, {holder.pid})"
    holder.end()


def test_a_second_process_of_the_tree_is_kept_out_by_what_the_first_brought_along(home: Home, host: Host) -> None:
    home.run('open("file", "wb").write(b"x" * 1000)')
    original = home.start('f = open("file", "r+b"); fcntl.lockf(f, fcntl.LOCK_EX); say("held"); sys.stdin.readline()')
    assert original.line() == "held"
    home.ask("inherit", pids=[original.pid])
    take = 'f = open("file", "r+b"); fcntl.lockf(f, fcntl.LOCK_EX); say("held"); sys.stdin.readline()'
    copy = host.start(take + '; fcntl.lockf(f, fcntl.LOCK_UN); say("free"); sys.stdin.readline()')
    assert copy.line() == "held"
    assert host.run(TRY_POSIX) == "taken taken taken taken taken taken"
    original.end()
    home.ask("arrived")
    for there in (home, host):
        assert there.run(TRY_POSIX) == "taken taken taken taken taken taken"
    copy.go_on()
    assert copy.line() == "free"
    for there in (home, host):
        assert there.run(TRY_POSIX) == "free free free free free free"
    copy.end()


def test_a_lock_that_was_taken_along_keeps_nobody_from_writing(home: Home, host: Host) -> None:
    """The description that has the lock outlives the mount by which it was opened, a lease that the file server has by it does not."""
    home.run('open("file", "wb").write(b"x" * 1000)')
    hold = 'f = open("file", "rb"); f.read(); fcntl.flock(f, fcntl.LOCK_SH); say("held"); sys.stdin.readline()'
    other = home.host()
    holder = host.start(hold)
    assert holder.line() == "held"
    home.ask("hand over")
    copy = other.start(hold)
    assert copy.line() == "held"
    home.ask("arrived")
    holder.end()
    assert home.run('f = open("file", "r+b"); fcntl.flock(f, fcntl.LOCK_SH | fcntl.LOCK_NB); f.write(b"y"); say("written")') == "written"
    assert home.run(TRY_FLOCK) == "taken"
    copy.end()
