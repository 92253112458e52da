"""inotify on a host reports the guest's own changes, and either reports those of programs at home or fails visibly."""

from __future__ import annotations

import os
from typing import Any

import pytest

from tests.support.lab.helpers import servant

IN_ACCESS, IN_MODIFY, IN_ATTRIB, IN_CLOSE_WRITE, IN_CREATE, IN_IGNORED = 0x1, 0x2, 0x4, 0x8, 0x100, 0x8000
IN_ISDIR = 0x40000000
WATCHER = """
import ctypes, select, struct, tempfile
libc, top = ctypes.CDLL(None), tempfile.mkdtemp()
for name in ("own", "inbox"):
    os.mkdir(f"{top}/{name}")
open(f"{top}/log", "w").close()
def watch(name, mask):
    return libc.inotify_add_watch(instance, f"{top}/{name}".encode(), mask)
def event():
    wd, mask, _, length = struct.unpack_from("=iIII", data := os.read(instance, 32))
    return wd, mask, data[16 : 16 + length].rstrip(b"\\0")
"""


def test_a_watch_fails_if_and_only_if_it_misses_a_change(lab: Any) -> None:
    with servant(lab) as s:
        s.do(WATCHER)
        top = s.ask("top")
        s.move("n2")
        s.do("instance = libc.inotify_init()")
        own = s.ask(f"watch('own', {IN_CREATE})")
        wd = s.ask(f"watch('inbox', {IN_CREATE})")
        s.do("os.mknod(f'{top}/own/a')")
        assert s.ask("event()") == (own, IN_CREATE, b"a")
        assert lab.run("n1", f"echo x >> {top}/inbox/new", 1000).returncode == 0  # probably before the keeper has seen the watch
        assert s.ask("event()") == (wd, IN_IGNORED, b"")
        s.do("os.mknod(f'{top}/own/b')")  # the keeper has seen the other watch too, and has left it alone
        assert s.ask("event()") == (own, IN_CREATE, b"b")
        assert lab.run("n1", f"touch {top}/own/c", 1000).returncode == 0
        assert s.ask("event()") == (own, IN_IGNORED, b"")
        assert s.end() == os.EX_IOERR
        (error,) = (e["error"] for e in lab.events("n1") if e.get("pid") == s.pid and e["kind"] == "error")
        assert f"inotify could not report what a program at home did to {top}/inbox," in error
        lab.run("n1", ["rm", "-r", top], 1000)


@pytest.mark.thorough
def test_the_guests_own_change_does_not_hide_an_early_one_from_home(lab: Any) -> None:
    with servant(lab) as s:
        s.do(WATCHER)
        top = s.ask("top")
        s.move("n2")
        s.do("instance = libc.inotify_init()")
        wd = s.ask(f"watch('inbox', {IN_CREATE})")
        lab.path("n1", f"{top}/inbox/new").touch()  # probably before the keeper has seen the watch
        s.do("os.mknod(f'{top}/inbox/own')")
        assert s.ask(f"next(e for e in iter(event, None) if e[1] != {IN_CREATE})") == (wd, IN_IGNORED, b"")
        assert s.end() == os.EX_IOERR
        lab.run("n1", ["rm", "-r", top], 1000)


@pytest.mark.thorough
def test_events_on_contents_and_attributes_arrive_from_home(lab: Any) -> None:
    with servant(lab) as s:
        s.do(WATCHER)
        top = s.ask("top")
        s.move("n2")
        s.do("os.mkdir(f'{top}/inbox/sub'); instance = libc.inotify_init()")
        inbox, log = s.ask(f"watch('inbox', {IN_CLOSE_WRITE | IN_ATTRIB}), watch('log', {IN_MODIFY | IN_ACCESS})")
        for _ in range(2):  # a watch that is added again fails again; by then the keeper has registered the others
            own = s.ask(f"watch('own', {IN_CREATE})")
            lab.run("n1", ["mktemp", "-p", f"{top}/own"], 1000, check=True)
            assert s.ask("event()") == (own, IN_IGNORED, b"")
        for command, event in (
            ("echo text > inbox/new", (inbox, IN_CLOSE_WRITE, b"new")),
            ("chmod 400 inbox/new", (inbox, IN_ATTRIB, b"new")),
            ("chmod 700 inbox/sub", (inbox, IN_ATTRIB | IN_ISDIR, b"sub")),
            ("echo line >> log", (log, IN_MODIFY, b"")),
            ("read line < log", (log, IN_ACCESS, b"")),
        ):
            lab.run("n1", f"cd {top}; {command}", 1000, check=True)
            assert s.ask("event()") == event
        assert s.ask("open(f'{top}/inbox/new').read()") == "text\n"
        at_home = lab.path("n1", f"{top}/log").stat()
        assert at_home.st_mtime_ns == at_home.st_ctime_ns == s.ask("os.stat(f'{top}/log').st_mtime_ns"), "a replay changes nothing"
        assert not s.ask("select.select([instance], [], [], 0)[0]")
        assert any("watch for reads" in e.get("reason", "") for e in lab.events("n1", kind="error", pid=s.pid))
        lab.run("n1", ["rm", "-rf", top], 1000)


def test_a_watch_that_is_too_short_to_be_monitored_is_reported(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do("import ctypes; libc = ctypes.CDLL(None); instance = libc.inotify_init()")
        s.do(f"for _ in range(50): libc.inotify_rm_watch(instance, libc.inotify_add_watch(instance, b'/usr', {IN_CREATE}))")
        assert s.end() == 0 and "an inotify watch ended before home could monitor its file" in s.last_words()


@pytest.mark.parametrize("is_disturbed", [True, pytest.param(False, marks=pytest.mark.thorough)])
def test_a_short_watch_is_reported_if_it_has_missed_an_event(lab: Any, is_disturbed: bool) -> None:
    with servant(lab) as s:
        s.do(WATCHER)
        top = s.ask("top")
        s.move("n2")
        s.do("instance = libc.inotify_init()")
        s.do(f"watch('inbox', {IN_CREATE})")
        if is_disturbed:
            lab.path("n1", f"{top}/inbox/new").touch()
        else:  # the failure of a later watch shows that the keeper has seen the first
            s.do(f"first, instance = instance, libc.inotify_init(); watch('own', {IN_CREATE})")
            lab.path("n1", f"{top}/own/new").touch()
            s.do("event(); os.close(first)")
        s.do("os.close(instance)")
        s.end()
        about_first = [line for line in s.last_words().splitlines() if "inotify" in line and f"{top}/own" not in line]
        assert bool(about_first) == is_disturbed
        lab.run("n1", ["rm", "-r", top], 1000)
