"""Names that a host has looked up before the freeze are known there in the restore, and lead where home says by then."""

from __future__ import annotations

import itertools
import select
import signal
import time

import pytest

from tests.support.kernel.homefs_host import BEFORE_LINUX_6_2, Home, Host, home, host, served
from tests.support.waiting import some

__all__ = ["home", "host"]

ATTEMPTS = 10
PREPARE = """
import shutil
def prepare():
    shutil.rmtree("in", ignore_errors=True); shutil.rmtree("out", ignore_errors=True)
    os.makedirs("in/sub"); os.makedirs("out/sub")
    open("in/sub/it", "w").write("old"); open("out/sub/it", "w").write("new")
"""
CHANGES = {
    "renamed": 'os.rename("in/sub/it", "in/sub/other")',
    "deleted": 'os.unlink("in/sub/it")',
    "replaced": 'os.rename("out/sub/it", "in/sub/it")',
    "directory deleted": 'shutil.rmtree("in")',
    "directory replaced": 'os.rename("in", "gone"); os.rename("out", "in"); os.rename("gone", "out")',
}
FOUND = """
def found():
    try: return open("in/sub/it").read()
    except OSError as e: return errno.errorcode[e.errno]
"""


@pytest.mark.parametrize("change", some(((c,) for c in CHANGES), ("renamed",), ("directory deleted",), others=pytest.mark.thorough))
def test_what_home_did_a_microsecond_ago_counts(home: Home, host: Host, change: str) -> None:
    """The guest hears of it in another way than by home's files, sooner than home's file server has told its host."""
    expected = {"replaced": "new", "directory replaced": "new"}.get(change, "ENOENT")
    word = f"/dev/shm{home.here.replace('/', '-')}"
    shared = f"""
        {PREPARE.replace(chr(10), chr(10) + " " * 8)}{FOUND.replace(chr(10), chr(10) + " " * 8)}
        fd = os.open({word!r}, os.O_RDWR | os.O_CREAT); os.ftruncate(fd, 4096); word = mmap.mmap(fd, 4096)
    """
    at_home = home.start(f"""
        {shared}
        for i in range(60):
            prepare(); say("ready"); sys.stdin.readline(); time.sleep(0.01)
            {CHANGES[change]}
            word[0] = i + 1; sys.stdin.readline()
        os.unlink({word!r})
    """)
    assert at_home.line() == "ready", at_home.communicate()[1]
    guest = host.start(f"""
        {shared}
        for i in range(60):
            before = found(); assert before == "old", (i, before); say("looked")
            while word[0] != i + 1: pass
            say(found()); sys.stdin.readline()
    """)
    for i in range(60):
        assert guest.line() == "looked", guest.communicate()[1]
        at_home.go_on()
        assert guest.line() == expected, i
        at_home.go_on()
        if i < 59:
            assert at_home.line() == "ready"
        guest.go_on()
    at_home.end()
    guest.end()


LOOKED = {"": "pass", "after a look at all": "[os.stat(name) for name in ('app.1', 'app')]"}


@pytest.mark.parametrize(
    ("change", "looked"), some(itertools.product(("", BEFORE_LINUX_6_2), LOOKED), ("", ""), others=pytest.mark.thorough)
)
def test_a_log_that_home_rotates(change: str, looked: str) -> None:
    """The old log is right by its new name, and wrong by the one under which the guest has just read it."""
    with served(change) as home:
        rotating = home.start("""
            for i in range(9):
                open("app", "w").write("old"); say("ready"); sys.stdin.readline()
                os.rename("app", "app.1"); open("app", "w").write("new"); say("rotated"); sys.stdin.readline()
                os.unlink("app"); os.unlink("app.1")
        """)
        guest = home.host().start(f"""
            for i in range(9):
                sys.stdin.readline(); say(open("app").read()); sys.stdin.readline()
                {LOOKED[looked]}
                say(open("app.1").read() + " " + open("app").read())
        """)
        for _ in range(9):
            assert rotating.line() == "ready"
            guest.go_on()
            assert guest.line() == "old"
            rotating.go_on()
            assert rotating.line() == "rotated"
            guest.go_on()
            assert guest.line() == "old new"
            rotating.go_on()
        rotating.end()
        guest.end()


@pytest.mark.parametrize("change", some([("",), (BEFORE_LINUX_6_2,)], ("",), others=pytest.mark.thorough))
@pytest.mark.parametrize("name", ["it", "sub/it"])
def test_who_stands_in_a_directory_that_home_renames(name: str, change: str) -> None:
    """To it the directory is what it was; to one that comes by its name it is the new one."""
    with served(change) as home:
        renaming = home.start("""
            for i in range(5):
                for text in ("old", "new"):
                    os.makedirs("d/sub"); open("d/it", "w").write(text); open("d/sub/it", "w").write(text); say(text); sys.stdin.readline()
                    os.rename("d", f"{text}{i}")
        """)
        host = home.host()
        for _ in range(5):
            assert renaming.line() == "old"
            guest = host.start(f"""
                os.chdir("d"); say(open({name!r}).read()); sys.stdin.readline()
                say(open({name!r}).read() + " " + open(D + "/d/" + {name!r}).read())
            """)
            assert guest.line() == "old"
            renaming.go_on()
            assert renaming.line() == "new"
            guest.go_on()
            assert guest.line() == "old new"
            guest.end()
            renaming.go_on()
        renaming.end()


@pytest.mark.thorough
def test_a_name_that_was_given_away_long_ago_delays_no_move() -> None:
    with served(BEFORE_LINUX_6_2) as home:
        host = home.host()
        home.run('open("app", "w").close()')
        host.run('open("app").close()')
        home.run('os.rename("app", "app.1")')
        time.sleep(2)  # nobody trusts any name then
        assert home.ask("expire", heard=True)["complete"]


def test_a_known_name_is_no_question(home: Home, host: Host) -> None:
    """While home does not answer, its host still finds what it has looked up; but not a name whose change it would not hear of."""
    home.run(f"{PREPARE}\nprepare()")
    for _ in range(ATTEMPTS):  # names are trusted for a second, in which a busy machine may do nothing of this
        process = home.start("say(os.getpid()); sys.stdin.readline()")
        gone = f"{host.root}/proc/{process.line()}"
        guest = host.start(f"""
            for name in ("in/sub/it", {gone!r}): os.close(os.open(name, os.O_PATH))
            say("looked"); sys.stdin.readline()
            os.close(os.open("in/sub/it", os.O_PATH)); say("found"); sys.stdin.readline()
            assert fails(os.open, {gone!r}, os.O_PATH) == "ENOENT"
        """)
        assert guest.line() == "looked", guest.communicate()[1]
        process.end()
        assert home.ask("expire", heard=False)["complete"]
        home.proc.send_signal(signal.SIGSTOP)
        try:
            guest.go_on()
            known = bool(select.select([guest.stdout], [], [], 1)[0])
        finally:
            home.proc.send_signal(signal.SIGCONT)
        assert guest.line() == "found"
        guest.end()
        if known:
            return
    raise AssertionError("it asks each time")
