"""What a guest may do with home's files is what it may do at home, though its host gives it none of home's groups."""

from __future__ import annotations

import ast
import shutil
import textwrap
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mig.homefs.guest import Guest
from tests.support.kernel.homefs_host import SLOW_ENTRIES, Home, Host
from tests.support.kernel.keeper_answers import HELLO, answered
from tests.support.kernel.relayed_host import RelayedGuest
from tests.support.waiting import PATIENCE

USER, CDROM = 1000, 24
FILES = f"""
os.umask(0)
def made(name, mode, gid=0, uid=0):
    os.makedirs(os.path.dirname(name) or ".", exist_ok=True)
    open(name, "w").write(name); os.chmod(name, mode); os.chown(name, uid, gid)
os.chmod(".", 0o777)
made("group", 0o640, {CDROM}); made("program", 0o750, {CDROM}); made("nobody's", 0o600); made("acl", 0o600)
open("program", "w").write("#!/bin/sh\\necho ran\\n"); open("reads", "w").write("#!/bin/sh\\n"); os.chmod("reads", 0o744)
made("dir/sub/file", 0o666); os.chown("dir", {USER}, {CDROM}); os.chmod("dir", 0o770)
made("closed/file", 0o666); os.chmod("closed", 0o700)
made("shared/file", 0o666); os.chown("shared", 0, {CDROM}); os.chmod("shared", 0o2770)
made("sticky/file", 0o666); os.chmod("sticky", 0o1777)
entries = (1, 6, 2**32 - 1), (2, 4, {USER}), (4, 0, 2**32 - 1), (16, 4, 2**32 - 1), (32, 0, 2**32 - 1)
os.setxattr("acl", "system.posix_acl_access", struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *e) for e in entries))
"""
SEEN = """
def tried(f, *a):
    try: return f(*a)
    except OSError as e: return errno.errorcode[e.errno]
def read(n): return open(n).read()
def allowed(n): return [os.access(n, m) for m in (os.F_OK, os.R_OK, os.W_OK, os.X_OK)]
def went(n):
    old = os.open(".", os.O_PATH); os.chdir(n); os.fchdir(old); os.close(old); return True
def ran(n): return subprocess.run([n], capture_output=True).stdout
names = ["group", "program", "nobody's", "acl", "reads", "dir", "dir/sub/file", "closed", "closed/file", "shared/file", "sticky", "none"]
print([[n, tried(read, n), allowed(n), tried(os.listdir, n), tried(went, n), tried(ran, "./" + n)] for n in names])
print([
    tried(os.truncate, "group", 0), tried(os.truncate, "nobody's", 0), tried(os.utime, "group"), tried(os.utime, "group", (1, 1)),
    tried(os.chmod, "group", 0o666), tried(os.rename, "closed/file", "mine"), tried(os.unlink, "sticky/file"),
    tried(os.mkdir, "closed/new"), tried(os.mkdir, "shared/new"), os.stat("shared/new").st_gid, tried(os.rmdir, "shared/new"),
    tried(os.link, "nobody's", "mine"), tried(os.symlink, "x", "closed/link"), tried(os.getxattr, "acl", "user.none"),
    tried(os.setxattr, "acl", "user.none", b""),
])
"""


def as_user(code: str, *groups: int) -> str:
    return f"os.setgroups({list(groups)}); os.setgid({USER}); os.setuid({USER})\n{textwrap.dedent(code)}"


@pytest.fixture
def home() -> Iterator[Home]:
    with answered(SLOW_ENTRIES.format(seconds=0.02)) as h:
        yield h


@pytest.fixture
def host(home: Home) -> Host:
    """It has given the guest its user, but not his groups."""
    home.ask("guest", guest=Guest(USER, USER, frozenset({USER}), frozenset({USER, CDROM})).to_map())
    home.ask("groups", groups={USER: [CDROM, USER]})
    home.run(FILES)
    (made := home.host(checked=False)).run(HELLO)
    return made


def test_all_is_allowed_and_refused_as_at_home(home: Home, host: Host) -> None:
    there = host.run(as_user(SEEN)).splitlines()
    here = home.run(as_user(SEEN, CDROM, USER)).splitlines()
    for at_home, on_host in zip(here, there, strict=True):
        for left, right in zip(ast.literal_eval(at_home), ast.literal_eval(on_host), strict=True):
            assert left == right
    assert "'group', 'group', [True, True, False, False]" in here[0] and "'acl', 'acl'" in here[0] and "b'ran\\n'" in here[0]


def test_a_directory_that_the_guest_closes_is_closed_at_once(host: Host) -> None:
    host.run(as_user("""
        inside = os.open("dir/sub", os.O_PATH)
        for i in range(30):
            assert open("dir/sub/file").read() == "dir/sub/file" and os.stat("dir/sub/file").st_size == 12
            os.chmod("dir", 0o600)
            for call in (os.stat, open, os.listdir, os.unlink, os.utime, lambda n: os.chmod(n, 0o777)):
                assert fails(call, "dir/sub/file") == "EACCES", (i, call)
            assert not os.access("dir/sub/file", os.F_OK) and fails(os.chdir, "dir/sub") == "EACCES"
            assert os.stat("file", dir_fd=inside).st_size == 12, "who is inside stays there"
            os.chmod("dir", 0o700)
    """))  # fmt: skip


def test_a_file_that_stays_open_in_a_closed_directory_is_reached_only_by_its_descriptor(home: Home, host: Host) -> None:
    home.run(f'os.chown("dir/sub/file", {USER}, {USER})')
    host.run(as_user("""
        fd = os.open("dir/sub/file", os.O_RDONLY)
        calls = (
            os.stat, os.utime, lambda f: os.chmod(f, 0o644), lambda f: os.setxattr(f, "user.a", b"b"), lambda f: os.getxattr(f, "user.a"),
            os.listxattr,
        )
        def close_directory():
            os.chmod("dir", 0o700)
            os.listdir("dir/sub"); os.stat("dir/sub/file")
            os.chmod("dir", 0o600)
        for call in calls:
            close_directory()
            call(fd)
            assert fails(call, "dir/sub/file") == "EACCES", call
        for call in (*calls, lambda f: os.link(f, "link")):
            close_directory()
            assert fails(call, "dir/sub/file") == "EACCES", call
        close_directory()
        assert not os.access("dir/sub/file", os.R_OK) and os.fstat(fd).st_size == 12
    """))  # fmt: skip


def test_a_directory_that_home_closes_is_closed_at_once(home: Home, host: Host) -> None:
    guest = host.start(as_user("""
        for i in range(10):
            assert open("dir/sub/file").read() == "dir/sub/file"
            say("read"); sys.stdin.readline()
            assert fails(open, "dir/sub/file") == fails(os.stat, "dir/sub/file") == "EACCES"
            say("closed"); sys.stdin.readline()
    """))  # fmt: skip
    for _ in range(10):
        assert guest.line() == "read"
        home.run('os.chmod("dir", 0)')
        guest.go_on()
        assert guest.line() == "closed"
        home.run('os.chmod("dir", 0o700)')
        guest.go_on()
    guest.end()


def test_an_acl_that_the_guest_sets_takes_effect_at_once(home: Home, host: Host) -> None:
    home.run(f'os.chown("dir/sub/file", {USER}, {USER})')
    host.run(as_user("""
        def set_mode(name, owner):
            acl = b"".join(struct.pack("<HHI", tag, bits, 2**32 - 1) for tag, bits in ((1, owner), (4, 0), (32, 0)))
            os.setxattr(name, "system.posix_acl_access", struct.pack("<I", 2) + acl)
        for i in range(30):
            set_mode("dir", 7); os.stat("dir/sub/file"); set_mode("dir/sub/file", i % 8)
            assert not ctypes.CDLL(None).statx(-100, b"dir/sub/file", 0, 0x2, found := ctypes.create_string_buffer(256))
            assert struct.unpack_from("H", found, 28)[0] & 0o777 == i % 8 << 6
            set_mode("dir", 6)
            assert fails(os.stat, "dir/sub/file") == "EACCES"
    """))  # fmt: skip


def test_a_refused_change_in_a_closed_directory_does_not_open_it_for_the_next_call(home: Home, host: Host) -> None:
    """Its reply must not wait long for the invalidation of entries, because its call holds an inode's lock."""
    home.run('for name in "dir/a", "dir/b": open(name, "w").close(); os.chmod(name, 0o666)')
    host.run(as_user("""
        for i in range(10):
            os.stat("dir/a"); os.stat("dir/b"); os.chmod("dir", 0o600)
            assert fails(os.utime, "dir/a") == fails(os.stat, "dir/b") == "EACCES"
            os.chmod("dir", 0o700)
    """))  # fmt: skip


@pytest.mark.thorough
def test_a_mount_begins_while_the_guest_has_the_group_file_open(relay_build: str, tmp_path: Path) -> None:
    """The server reads that file for each new connection, and its own open waits for its own permission."""
    copy = shutil.copy("/etc/group", tmp_path)  # a deadlock must not block the machine's other programs
    bind = f"from mig.kernel import libc; libc.mount({str(copy)!r}, '/etc/group', None, libc.MS_BIND)"
    with RelayedGuest.served(tmp_path, bind) as guest, ThreadPoolExecutor(1) as thread:
        guest.do(f"held = open({guest.host.root + '/etc/group'!r})")
        try:
            assert thread.submit(lambda: guest.home.host().run("say(os.path.isdir('small'))")).result(PATIENCE) == "True"
        except TimeoutError:
            guest.home.proc.kill()
            raise
