"""Open files that are not called what they were when they were opened: renamed, deleted, or known by another name only."""

from __future__ import annotations

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.faults.conftest import Faults
from tests.support.faults.helpers import helpers
from tests.support.lab.helpers import USERS, servant
from tests.support.waiting import first, some

OPEN = """
import tempfile
home = tempfile.mkdtemp(prefix="names-", dir="/tmp")
def made(name):
    f = open(f"{home}/{name}", "w+")
    f.write(name)
    f.flush()
    return f
renamed, replaced, deleted, linked, beside = [made(n) for n in ("renamed", "replaced", "deleted", "linked", "beside")]
os.rename(home + "/renamed", home + "/new name")
os.rename(made("instead").name, home + "/replaced")
os.unlink(home + "/deleted")
for f in (linked, beside):
    os.link(f.name, f.name + " too")
    os.unlink(f.name)
other = made("beside")
files = {"renamed": renamed, "replaced": replaced, "deleted": deleted, "linked": linked, "beside": beside}
names = sorted(os.listdir(home))
def wrong():
    out = [(name, text) for name, f in files.items() if f.seek(0) or not (text := f.read()).startswith(name)]
    for f in files.values():
        f.write("+")
        f.flush()
    pairs = {renamed: "new name", linked: "linked too", beside: "beside too"}
    out += [name for f, name in pairs.items() if not os.path.samestat(os.fstat(f.fileno()), os.stat(f"{home}/{name}"))]
    links = [os.fstat(f.fileno()).st_nlink for f in files.values()]
    return out + ([links] if links != [1, 0, 0, 1, 1] else []) + ([os.listdir(home)] if sorted(os.listdir(home)) != names else [])
"""


@pytest.mark.parametrize("uid", USERS)
@pytest.mark.thorough
def test_they_go_round(lab: Any, uid: int) -> None:
    with servant(lab, uid) as s:
        s.do(OPEN)
        assert s.ask("wrong()") == []
        for to in ("n2", "n3", "home", "n2"):
            s.move(to)
            assert s.ask("wrong()") == [], to


LOG = """
import tempfile
home = tempfile.mkdtemp(prefix="log-", dir="/tmp")
log, rotated = home + "/log", home + "/log.1"
f = open(log, "a")
"""


@pytest.mark.parametrize("later", [0, pytest.param(1.5, marks=pytest.mark.thorough)])
@pytest.mark.thorough
def test_a_log_that_home_rotates_meanwhile(lab: Any, later: float) -> None:
    """``later``: a host may trust names for a second."""
    with servant(lab, 1000) as s:
        s.do(LOG)
        s.move("n2")
        s.do("os.stat(log)")
        lab.run("n1", f"mv {s.ask('log')} {s.ask('rotated')}; touch {s.ask('log')}; sleep {later}", 1000, check=True)
        for to in ("n3", "home", "n2"):
            s.move(to)
            s.do(f"f.write('{to} '); f.flush()")
        assert s.ask("open(rotated).read(), open(log).read()") == ("n3 home n2 ", "")


@pytest.mark.thorough
def test_a_log_that_home_rotates_in_the_middle_of_a_move(lab: Any) -> None:
    with servant(lab, 1000) as s, ThreadPoolExecutor() as pool:
        s.do(LOG)
        s.move("n2")
        faults = lab.path("n2", "/run/mig/faults")
        (faults / "after_dump").write_text("hang")
        move = pool.submit(lab.run, "n1", ["migrate", str(s.pid), "n3"])
        lab.wait_for((faults / "after_dump.hit").exists, what="it stands still")
        home = next(lab.path("n1", "/tmp").glob("log-*/log")).parent.name
        lab.run("n1", f"cd /tmp/{home} && mv log log.1 && touch log", 1000, check=True)
        (faults / "after_dump").unlink()
        r = move.result()
        assert r.returncode == 0, r.stderr  # at the second attempt
        s.do("f.write('kept'); f.flush()")
        assert s.ask("open(rotated).read(), open(log).read()") == ("kept", "")


@pytest.mark.thorough
@pytest.mark.parametrize("source", ["reports", "is stopped", "is killed"])
def test_a_rotation_that_home_reports_only_after_the_commit_is_an_error(lab: Any, source: str) -> None:
    """The guest exits before the keeper that it has left can pass on home's report."""
    with servant(lab, 1000) as s, ThreadPoolExecutor() as pool:
        s.do(LOG)
        log = s.ask("log")
        s.move("n2")
        (server,) = (h.pid for h in helpers(lab) if (h.kind, h.guest) == ("mig.agent.fileserver", s.pid))
        (keeper,) = (h.pid for h in helpers(lab) if (h.kind, h.node) == ("mig.cell.keeper", "n2"))
        faults = Faults(lab)
        for node, point in ("n3", "before_restore"), ("n3", "at_barrier"), ("n3", "before_running"):
            faults.set(node, point, "hang")
        move = pool.submit(lab.run, "n1", ["migrate", "--mode", "full", str(s.pid), "n3"])
        faults.wait("n3", "before_restore")
        lab.run("n1", f"mv {log} {log}.1 && touch {log}", 1000, check=True)
        faults.clear("n3", "before_restore")
        faults.wait("n3", "at_barrier")
        os.kill(server, signal.SIGSTOP)
        try:
            faults.clear("n3", "at_barrier")
            faults.wait("n3", "before_running")
            if source != "reports":
                os.kill(keeper, signal.SIGSTOP if source == "is stopped" else signal.SIGKILL)
        finally:
            os.kill(server, signal.SIGCONT)
        try:
            faults.clear("n3", "before_running")
            status, words = s.end(), s.last_words()
        finally:
            if source == "is stopped":
                os.kill(keeper, signal.SIGCONT)
        assert move.result().returncode == 0
        if source == "is killed" and status == 0:  # its mount, by which home knows the old file, may be gone
            assert "home could not confirm that none of its open files was replaced" in words
        else:
            assert status == 74 and f"{log} was replaced at home in the middle of a move" in words


MEANWHILE = {
    "renamed": "mv log log.1",
    "replaced": "mv log log.1 && echo other > log",
    "directory replaced": "mkdir new && echo other > new/log && mv log log.1 && mv new/log .",
    "deleted": "ln log log.1 && rm log",
}


ROUTES = some([("n1", "n2"), ("n2", "n3"), ("n2", "home")], ("n1", "n2"), others=pytest.mark.thorough)


@pytest.mark.parametrize("point", first(1, ["before_freeze", "before_restore"]))
@pytest.mark.parametrize(("source", "to"), ROUTES)
@pytest.mark.thorough
def test_home_changes_names_in_the_middle_of_a_move(lab: Any, source: str, to: str, point: str) -> None:
    """When its destination has looked them up, or is about to open them: it gets the file that it had, or stays where it is."""
    faults = lab.path(source if point == "before_freeze" else "n1" if to == "home" else to, "/run/mig/faults")
    for change in MEANWHILE.values():
        with servant(lab, 1000) as s, ThreadPoolExecutor() as pool:
            s.do(LOG)
            s.do("f.write('first '); f.flush()")
            if source != "n1":
                s.move(source)
            (faults / point).write_text("hang")
            move = pool.submit(lab.run, "n1", ["migrate", str(s.pid), to])
            lab.wait_for((faults / f"{point}.hit").exists, what="it stands still")
            names = next(n for n in lab.path("n1", "/tmp").glob("log-*") if not (n / "log.1").exists())
            lab.run("n1", f"cd /tmp/{names.name} && {change}", 1000, check=True)
            (faults / point).unlink()
            (faults / f"{point}.hit").unlink()
            r = move.result()
            assert r.returncode == 0 or f"still running on {source}" in r.stderr, r.stderr
            s.do("f.write('last'); f.flush()")
            assert s.ask("open(rotated).read()") == "first last", change


@pytest.mark.thorough
def test_a_move_that_is_given_up_leaves_no_name(lab: Any) -> None:
    with servant(lab, 1000) as s:
        s.do(OPEN)
        for node, to in (("n2", "n2"), ("n3", "n3"), ("n1", "home")):
            point = lab.path(node, "/run/mig/faults/before_restore")
            point.write_text("fail")
            r = lab.run("n1", ["migrate", str(s.pid), to])
            assert r.returncode == 4, r.stderr
            point.unlink()
            assert s.ask("wrong()") == [], to
            s.move(to)


@pytest.mark.thorough
@pytest.mark.parametrize("earlier", [[], ["n3"]], ids=["from home", "from a host"])
def test_a_file_that_only_seems_deleted_keeps_its_name(lab: Any, earlier: list[str]) -> None:
    with servant(lab) as s:
        for node in earlier:
            s.move(node)
        s.do("import tempfile; top = tempfile.mkdtemp(dir='/tmp'); f = open(name := top + '/file', 'w+b', 0); f.write(b'data')")
        s.do("mapped = mmap.mmap(f.fileno(), 0); shown = lambda: os.readlink(f'/proc/self/fd/{f.fileno()}').removeprefix(name)")
        s.do("os.link(name, top + '/other'); os.unlink(name); os.rename(top + '/other', name); os.chmod(top, 0o500)")
        assert s.ask("shown()") == " (deleted)"
        for node in ("n2", "home"):
            s.move(node)
            s.do(f"mapped[:2] = b'{node[:2]}'; mapped.flush()")
            assert s.ask("shown(), os.listdir(top), open(name).read()") == ("", ["file"], f"{node[:2]}ta")
        s.do("os.chmod(top, 0o700); os.unlink(name); os.rmdir(top)")


NAMES = """
import tempfile
os.chdir(top := tempfile.mkdtemp(dir="/var/tmp"))
os.mkdir("gone")
files = [open(name, "w+") for name in ("deleted", "linked", "gone/too")]
os.link("linked", "other"), [os.unlink(f.name) for f in files], os.rmdir("gone")
"""
WATCH = """
libc = ctypes.CDLL(None)
libc.inotify_add_watch(events := libc.inotify_init1(os.O_NONBLOCK), {!r}.encode(), 0x100)  # IN_CREATE
"""


@pytest.mark.thorough
def test_a_restore_does_not_bring_a_deleted_name_back(lab: Any) -> None:
    """A failed restore would leave it there."""
    with servant(lab, 1000) as s, servant(lab, 1000) as neighbour:
        s.do(NAMES)
        neighbour.do(WATCH.format(s.ask("top")))
        for to in ("n2", "home"):
            s.move(to)
        created = {name for name in neighbour.ask("os.read(events, 1 << 16)").split(b"\0") if len(name) > 3}
        assert created and all(name.startswith((b".mig-deleted-", b"link_remap.")) for name in created), created
        assert s.ask("os.listdir()") == ["other"]


@pytest.mark.thorough
def test_a_guest_that_has_renamed_an_older_file_over_an_open_one_comes_home(lab: Any) -> None:
    with servant(lab, 1000) as s:
        s.move("n2")
        s.do("import tempfile; os.chdir(tempfile.mkdtemp()); older, newer = open('next', 'w'), open('log', 'w'); os.rename('next', 'log')")
        s.do("os.stat('log')")
        s.move("home")
        assert s.ask("os.fstat(older.fileno()).st_nlink, os.fstat(newer.fileno()).st_nlink") == (1, 0)
