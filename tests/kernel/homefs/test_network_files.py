"""Home's files on a network file system, for which a second FUSE mount stands in."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.kernel.homefs_host import Home, Host, Place, served

pytestmark = pytest.mark.thorough

_LASTING = """
from mig.homefs import node
node.CacheTimeouts.__post_init__ = lambda self: setattr(self, "_entry", (1, 0)) or setattr(self, "_attr", (3600, 0))
"""
"""A change with which a host caches attributes until they are invalidated."""
_ON_THE_MOUNT = "from mig.kernel import libc; import os; libc.setns(os.open('/proc/{}/ns/mnt', os.O_RDONLY), libc.CLONE_NEWNS)"


@pytest.fixture
def places() -> Iterator[tuple[Home, Place, Host]]:
    """The machine that exports a directory, a home that has mounted it, and that home's host."""
    with served() as server:
        mounted = server.host()
        with served(_LASTING + _ON_THE_MOUNT.format(mounted.pid)) as home:
            host = home.host()
            host.here = host.root + mounted.here
            yield server, mounted, host


def test_a_program_that_home_is_writing_cannot_be_started(places: tuple[Home, Place, Host]) -> None:
    _, home, host = places
    start = "say(subprocess.run('./program').returncode)"
    home.run("open('program', 'wb').write(open('/bin/true', 'rb').read()); os.chmod('program', 0o755)")
    reader = home.start("m = mmap.mmap(os.open('program', os.O_RDONLY), 1, prot=mmap.PROT_READ); say('mapped'); sys.stdin.readline()")
    assert reader.line() == "mapped" and host.run(start) == "0"
    reader.end()
    writer = home.start("f = open('program', 'ab', 0); f.write(b'more'); say('open'); sys.stdin.readline()")
    assert writer.line() == "open"
    try:
        assert host.run("say(fails(subprocess.run, './program'))") == "ETXTBSY"
    finally:
        writer.end()
    assert host.run(start) == "0"


@pytest.mark.parametrize("lock", ["flock", "lockf"])
def test_a_lock_shows_what_another_machine_has_written(places: tuple[Home, Place, Host], lock: str) -> None:
    server, _, host = places
    server.run("open('counter', 'w').write('0')")
    guest = host.start(f"""
        fd = os.open('counter', os.O_RDWR)
        for _ in range(3):
            fcntl.{lock}(fd, fcntl.LOCK_EX); os.pread(fd, 9, 0); say(os.pread(fd, 9, 0).decode()); fcntl.{lock}(fd, fcntl.LOCK_UN)
            say("unlocked"); sys.stdin.readline()
    """)
    seen = []
    for i in 1, 2, 3:
        seen.append(guest.line())
        assert guest.line() == "unlocked"
        server.run(f"open('counter', 'r+').write('{i}')")
        if i < 3:
            guest.go_on()
    guest.end()
    assert seen == ["0", "1", "2"]
