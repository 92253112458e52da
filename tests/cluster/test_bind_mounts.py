"""A guest uses a directory that home shows under two paths, or under none."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import pytest

from mig.kernel.inotify import IN_CREATE, IN_MODIFY
from tests.support.lab.helpers import Servant, servant

pytestmark = pytest.mark.thorough

IN_IGNORED = 0x8000
SETUP = """
import ctypes, errno, mmap, select, struct, subprocess
libc = ctypes.CDLL(None)
for name in ("disk", "rw", "ro", "other"):
    os.mkdir(name)
    with open(f"{name}/f", "w") as f: f.write(name)
def attempt(call, *args):
    try: call(*args)
    except OSError as e: return errno.errorcode[e.errno]
def changes(name):
    return [attempt(open, name, "a"), attempt(os.chmod, name, 0o600), attempt(os.truncate, name, 4)]
def mapped():
    return [line.split()[-1] for line in open("/proc/self/maps") if top in line]
def event():
    return select.select([instance], [], [], 30)[0] and struct.unpack_from("=iI", os.read(instance, 32))
"""
RIGHTS = """
for d in ("disk", "rw", "ro"): os.symlink(d, "to-" + d)
def link(old, new, **options):
    os.link(old, new, **options)
    os.unlink(new)
def rights(d):
    name, here, fd = d + "/program", os.open(d, 0), os.open(d + "/program", 0)
    found = {"access": os.access(name, os.X_OK), "run": attempt(subprocess.run, name)}
    for to in ("disk", "rw", "ro"):
        found[to] = [attempt(link, old, to + "/new") for old in (name, f"{top}/to-{name}")]
        found[to] += [attempt(lambda: link("program", to + "/new", src_dir_fd=here))]
    found["descriptor"] = attempt(os.chmod, fd, 0o755), attempt(os.utime, fd), attempt(os.removexattr, fd, "user.none") == "EROFS"
    os.close(fd), os.close(here)
    return found
"""


def as_root(s: Servant, command: str) -> None:
    s.lab.run("n1", command, cwd=f"/var/tmp/bind-{s.pid}", check=True)


@pytest.fixture
def s(lab: Any) -> Iterator[Servant]:
    """A process at home, where ``rw`` and ``ro`` are bind mounts of ``disk``."""
    with servant(lab) as s:
        s.do(f"top = '/var/tmp/bind-{s.pid}'; os.mkdir(top); os.chdir(top)\n{SETUP}")
        as_root(s, "mount --bind --make-private disk rw && mount --bind --make-private -o ro disk ro")
        yield s
    as_root(s, 'umount -l ro rw rw; rm -r "$PWD"')


@pytest.mark.parametrize("order", [("ro", "disk"), ("disk", "ro")], ids="-".join)
def test_the_read_only_name_of_a_file_refuses_changes(s: Servant, order: tuple[str, str]) -> None:
    expected = {"ro": ["EROFS"] * 3, "disk": [None] * 3}
    s.move("n2")
    for name in order * 2:
        assert s.ask(f"open('{name}/f').read(), changes('{name}/f')") == ("disk", expected[name])
    assert s.end() == 0


@pytest.mark.parametrize("order", [("rw", "disk"), ("disk", "rw")], ids="-".join)
def test_each_name_of_a_file_has_the_rights_of_its_mount(s: Servant, order: tuple[str, str]) -> None:
    as_root(s, "mount -o remount,bind,noexec rw")
    s.do("os.system('cp /bin/true disk/program')")
    s.do(RIGHTS)
    ask = f"[rights(d) for d in {(*order, 'ro') * 2}]"
    at_home = s.ask(ask)
    s.move("n2")
    assert s.ask(ask) == at_home
    assert s.end() == 0


def test_working_directories_and_descriptors_keep_their_paths(s: Servant) -> None:
    s.do("fds = [os.open(*a) for a in (('ro/f', 0), ('disk/f', 2), ('rw/f', 1), ('ro', 0), ('disk', 0))]")
    s.do("children = [subprocess.Popen('cat', stdin=-1, cwd=d) for d in ('ro', 'rw', 'disk')]")
    paths = "[os.readlink(f'/proc/{c.pid}/cwd') for c in children], [os.readlink(f'/proc/self/fd/{fd}') for fd in fds]"
    before = s.ask(paths)
    for to in ("n2", "n3", "home"):
        s.move(to)
        assert s.ask(paths) == before
        assert s.ask(f"os.pwrite(fds[1], b'{to:4}', 0) and os.pread(fds[0], 4, 0).decode()") == f"{to:4}"
    s.do("for c in children: c.communicate()")
    assert s.end() == 0


@pytest.mark.parametrize("order", [("ro", "disk"), ("disk", "ro")], ids="-".join)
def test_mappings_keep_their_paths(s: Servant, order: tuple[str, str]) -> None:
    s.do(f"maps = {{d: mmap.mmap(os.open(d + '/f', 2 * (d != 'ro')), 0, prot=1 if d == 'ro' else 3) for d in {order}}}")
    before = s.ask("mapped()")
    for to in ("n2", "n3", "home"):
        s.move(to)
        s.do(f"maps['disk'][:] = b'{to:4}'")
        assert s.ask("mapped(), maps['ro'][:].decode()") == (before, f"{to:4}")
    assert s.end() == 0


@pytest.mark.parametrize("start", ["home", "n2"])
@pytest.mark.parametrize("change", ["mount --bind other rw", "umount -l rw"], ids=["covered", "detached"])
@pytest.mark.parametrize("held", ["directory", "file"])
def test_a_move_does_not_replace_what_has_lost_its_path(s: Servant, held: str, change: str, start: str) -> None:
    s.do("os.chdir('rw')" if held == "directory" else "fd = os.open('rw/f', 0)")
    if start != "home":
        s.move(start)
    as_root(s, change)
    for to in ("n3", "home"):
        moved = s.lab.run("n1", ["migrate", str(s.pid), to])
        assert s.ask("open('f').read()" if held == "directory" else "os.pread(fd, 9, 0).decode()") == "disk", moved
    assert s.end() == 0


@pytest.mark.parametrize("is_registered", [False, True])
@pytest.mark.parametrize(("mask", "change"), [(IN_CREATE, "os.mkdir('rw/new')"), (IN_MODIFY, "os.truncate('rw/f', 1)")])
def test_a_watch_reports_a_change_through_another_path_or_fails(s: Servant, mask: int, change: str, is_registered: bool) -> None:
    s.move("n2")
    s.do(f"instance = libc.inotify_init(); wd = libc.inotify_add_watch(instance, b'disk', {mask})")
    for _ in range(2 * is_registered):  # when a later watch has failed twice, the keeper has registered the first
        later = s.ask(f"libc.inotify_add_watch(instance, b'other', {IN_CREATE})")
        as_root(s, "mktemp -p other")
        assert s.ask("event()") == (later, IN_IGNORED)
    s.do(change)
    assert s.ask("event()") == (s.ask("wd"), IN_IGNORED)
    assert s.end() == os.EX_IOERR


def test_noexec_prevents_execution_by_any_path_but_not_a_mapping(s: Servant) -> None:
    as_root(s, "mount -o remount,bind,noexec rw; cp /bin/true disk/program")
    s.do("fd = os.open('rw/program', 0)")
    runs = "[attempt(lambda: subprocess.run(path, pass_fds=[fd])) for path in ('rw/program', f'/proc/self/fd/{fd}')]"
    s.move("n2")
    assert s.ask(runs) == ["EACCES"] * 2
    s.do("code = mmap.mmap(fd, 0, mmap.MAP_PRIVATE, mmap.PROT_READ | mmap.PROT_EXEC)")
    s.move("n3")
    assert "still running on n3" in s.lab.run("n1", ["migrate", str(s.pid), "home"], 1000).stderr
    s.do("code.close()")
    s.move("home")
    assert s.end() == 0
