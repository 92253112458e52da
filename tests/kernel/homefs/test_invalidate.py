"""What home does to names and attributes is known to a guest before anything else that tells of it."""

from __future__ import annotations

import itertools

import pytest

from tests.support.kernel.homefs_host import Home, Host, home, host
from tests.support.waiting import some

__all__ = ["home", "host"]

CHANGES = {
    "deleted": ('os.unlink("it")', "fails(os.stat, 'it') == fails(os.open, 'it', os.O_RDONLY) == 'ENOENT'"),
    "replaced": ('open("new", "w").write("other"); os.rename("new", "it")', "(os.stat('it').st_size, open('it').read()) == (5, 'other')"),
    "replaced by itself": (
        'open("new", "w").write("x"); os.rename("new", "it")',
        "open('it').read() == 'x' and os.stat('it').st_ino != old",
    ),
    "link turned": ('os.symlink("b", "l2"); os.rename("l2", "link")', "os.readlink('link') == 'b' and open('link').read() == 'is b'"),
    "mode": ('os.chmod("it", 0o640)', "os.stat('it').st_mode & 0o777 == 0o640"),
    "time": ('os.utime("it", (5, 5))', "os.stat('it').st_mtime == 5"),
    "longer": ('open("it", "a").write("y" * 99)', "os.stat('it').st_size == 100"),
    "directory": (
        'os.rename("dir", "gone"); os.rename("dir2", "dir")',
        "open('dir/sub/it').read() == '2' and os.stat('dir/sub/it').st_ino != deep",
    ),
    "made": ('open("fresh", "w").write("z")', "open('fresh').read() == 'z' and 'fresh' in os.listdir('.')"),
}


@pytest.mark.parametrize(
    ("change", "sign"),
    some(itertools.product(CHANGES, ("lock", "flag")), *zip(CHANGES, itertools.cycle(("lock", "flag"))), others=pytest.mark.thorough),
)
@pytest.mark.thorough
def test_who_gets_a_lock_or_finds_a_flag_sees_what_was_done_before(home: Home, host: Host, change: str, sign: str) -> None:
    """Many times, as the change and the sign of it come within microseconds; the guest has looked just before, and may know it by heart."""
    does, sees = CHANGES[change]
    prepare = """
        open("a", "w").write("is a"); open("b", "w").write("is b")
        def prepare():
            for n in ("it", "link", "fresh", "flag"):
                if os.path.lexists(n): os.unlink(n)
            for n in ("dir", "dir2", "gone"): subprocess.run(["rm", "-rf", n])
            for n, c in (("dir", "1"), ("dir2", "2")): os.makedirs(n + "/sub"); open(n + "/sub/it", "w").write(c)
            open("it", "w").write("x"); os.symlink("a", "link")
    """
    at_home = home.start(f"""
        {prepare}
        lock = os.open("lock", os.O_RDWR | os.O_CREAT)
        for i in range(25):
            prepare(); fcntl.lockf(lock, fcntl.LOCK_EX); say("ready"); sys.stdin.readline(); time.sleep(0.02 * (i % 3))
            {does}
            if {sign == "flag"}: open("flag", "w").close()
            else: fcntl.lockf(lock, fcntl.LOCK_UN)
            sys.stdin.readline()
            fcntl.lockf(lock, fcntl.LOCK_UN)
    """)
    assert at_home.line() == "ready"
    guest = host.start(f"""
        lock = os.open("lock", os.O_RDWR | os.O_CREAT)
        for i in range(25):
            old = os.stat("it").st_ino; assert open("it").read() == "x" and open("link").read() == "is a" and os.readlink("link") == "a"
            os.path.exists("fresh"); deep = os.stat("dir/sub/it").st_ino; assert open("dir/sub/it").read() == "1"
            say("looked")
            if {sign == "flag"}:
                while not os.path.exists("flag"): pass
            else: fcntl.lockf(lock, fcntl.LOCK_EX)
            assert {sees}, i
            fcntl.lockf(lock, fcntl.LOCK_UN)
            say("seen"); sys.stdin.readline()
    """)
    for i in range(25):
        assert guest.line() == "looked", guest.communicate()[1]
        at_home.go_on()
        assert guest.line() == "seen", (i, guest.communicate()[1])
        at_home.go_on()
        if i < 24:
            assert at_home.line() == "ready"
        guest.go_on()
    at_home.end()
    guest.end()


def test_the_guests_own_changes_are_no_news(home: Home, host: Host) -> None:
    """Its host would be told of each, and its answers would wait for that."""
    host.run("""
        for i in range(300):
            with open(f"f{i}", "w") as f: f.write("x")
            os.chmod(f"f{i}", 0o600); os.rename(f"f{i}", f"g{i}"); assert os.stat(f"g{i}").st_size == 1
        for i in range(300): os.unlink(f"g{i}")
        assert os.listdir(".").count("g1") == 0
    """)
