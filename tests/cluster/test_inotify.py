"""inotify on a host reports the guest's own changes, and fails visibly when it misses one that a program at home has made."""

from __future__ import annotations

import os
from typing import Any

import pytest

from tests.support.lab.helpers import servant

IN_MODIFY, IN_CREATE, IN_IGNORED = 0x2, 0x100, 0x8000
WATCHER = """
import ctypes, struct, tempfile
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


@pytest.mark.parametrize(
    ("name", "mask", "file"), [("inbox", IN_CREATE, "inbox/new"), pytest.param("log", IN_MODIFY, "log", marks=pytest.mark.thorough)]
)
def test_a_watch_fails_if_and_only_if_it_misses_a_change(lab: Any, name: str, mask: int, file: str) -> None:
    with servant(lab) as s:
        s.do(WATCHER)
        top = s.ask("top")
        s.move("n2")
        s.do("instance = libc.inotify_init()")
        own = s.ask(f"watch('own', {IN_CREATE})")
        wd = s.ask(f"watch({name!r}, {mask})")
        s.do("os.mknod(f'{top}/own/a')")
        assert s.ask("event()") == (own, IN_CREATE, b"a")
        assert lab.run("n1", f"echo x >> {top}/{file}", 1000).returncode == 0  # probably before the keeper has seen the watch
        assert s.ask("event()") == (wd, IN_IGNORED, b"")
        s.do("os.mknod(f'{top}/own/b')")  # the keeper has seen the other watch too, and has left it alone
        assert s.ask("event()") == (own, IN_CREATE, b"b")
        assert lab.run("n1", f"touch {top}/own/c", 1000).returncode == 0
        assert s.ask("event()") == (own, IN_IGNORED, b"")
        assert s.end() == os.EX_IOERR
        (error,) = (e["error"] for e in lab.events("n1") if e.get("pid") == s.pid and e["kind"] == "error")
        assert f"inotify could not report a change that a program at home made to {top}/{name}," in error
        lab.run("n1", ["rm", "-r", top], 1000)
