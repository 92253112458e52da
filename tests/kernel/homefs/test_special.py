"""Files whose size is not their length, and mounts that come and go at home."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from tests.support.kernel.homefs_host import Home, Host, home, host, served

__all__ = ["home", "host"]


@pytest.mark.parametrize("path", ["/proc/version", "/sys/devices/system/cpu/possible"])
def test_a_file_of_the_kernel_has_its_contents(host: Host, path: str) -> None:
    """Their sizes are 0 and 4096, as in cgroup file systems and sysfs."""
    text = Path(path).read_text()
    assert host.run(f"for _ in 1, 2: print(open({host.root + path!r}).read() == {text!r})") == "True\nTrue"


def test_a_short_read_at_home_is_not_the_end_of_the_file() -> None:
    """A network file system, or a disk with a bad block, returns less than was asked for."""
    short = "import os; preadv = os.preadv; os.preadv = lambda fd, buffers, at: preadv(fd, [buffers[0][:1000]], at)"
    with served(short) as home:
        home.run('open("file", "wb").write(bytes(range(1, 251)) * 400)')
        assert home.host().run('print(open("file", "rb").read() == bytes(range(1, 251)) * 400)') == "True"


def test_a_mount_at_home_is_seen_at_once(home: Home, host: Host) -> None:
    home.run('os.mkdir("disk"); open("disk/data", "w").write("covered")')
    guest = host.start("""
        while not os.path.exists("go"):
            open("disk/data").read(); open("ready", "w").close()
        say(open("disk/data").read()); sys.stdin.readline()
    """)
    home.run("""
        while not os.path.exists("ready"): time.sleep(0.01)
        libc.mount("tmpfs", "small", "tmpfs"); open("small/data", "w").write("mounted")
        libc.mount("small", "disk", None, libc.MS_BIND); open("go", "w").close()
    """)
    assert guest.line() == "mounted"
    guest.end()


@pytest.mark.parametrize("path", ["/sys", "/sys/devices/system/cpu/online"])
def test_a_file_keeps_its_inode_number_although_one_in_sysfs_has_it_too(home: Home, host: Host, path: str) -> None:
    """Otherwise the order of the lookups decides, and that differs from host to host."""
    number = Path(path).stat().st_ino
    name = home.run(f"""
        name = "small"
        while os.stat(name).st_ino < {number}:
            if name != "small": os.unlink(name)
            open(name := "small/file", "w").close()
        print(name)
    """)
    in_sysfs, stored = map(int, host.run(f"print(os.stat({host.root + path!r}).st_ino, os.stat({name!r}).st_ino)").split())
    assert in_sysfs != stored == number


_TWINS = """
    for name in "one", "two":
        os.mkdir(name); libc.mount("tmpfs", name, "tmpfs")
        for made in "takes the number of ext4's root", "file": open(f"{name}/{made}", "w").close()
    assert os.stat("one/file").st_ino == os.stat("two/file").st_ino
"""


def test_files_with_the_same_inode_number_keep_theirs_from_host_to_host(home: Home, host: Host) -> None:
    home.run(_TWINS)
    numbers = "print({{name: os.stat(name + '/file').st_ino for name in {}}} == {})"
    first = host.run("print({name: os.stat(name + '/file').st_ino for name in ('one', 'two')})")
    assert home.host().run(numbers.format(("two", "one"), first)) == "True"
    assert len(set(ast.literal_eval(first).values())) == 2


def test_an_inode_number_does_not_pass_to_another_file_when_the_host_forgets_one(home: Home, host: Host) -> None:
    home.run(_TWINS)
    host.run("""
        one = os.stat("one/file")
        os.unlink("one/file")
        for _ in range(10): os.statvfs(".")  # FORGET has no reply
        assert not os.path.samestat(one, os.stat("two/file"))
    """)
