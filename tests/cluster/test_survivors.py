"""Processes that outlive their parents: they move with the guest, and the guest lives until the last of them has exited."""

from __future__ import annotations

from typing import Any

from tests.support.lab.helpers import servant

ORPHANS = """
def orphan(*steps):
    r, down = os.pipe(); up, w = os.pipe()
    if parent := os.fork():
        os.close(r); os.close(w); os.waitpid(parent, 0)
        return down, up
    for step in steps:
        step()
    if os.fork():
        os._exit(0)
    os.close(down)
    secret = os.urandom(1 << 22)
    while os.read(r, 1):
        os.write(w, repr((os.getpid(), os.getppid(), os.getpgid(0), os.getsid(0), hash(secret))).encode())
    os._exit(0)
def who():
    return [os.write(down, b"?") and os.read(up, 1000) for down, up in orphans]
def has_children():
    try:
        return bool(os.waitpid(-1, os.WNOHANG | 0x40000000))
    except ChildProcessError:
        return False
orphans = [orphan(), orphan(os.setsid), orphan(os.setpgrp)]
"""


def test_orphans_move_with_a_living_root_and_stay_orphans(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do(ORPHANS)
        before = s.ask("who()")
        assert [answer.split(b", ")[1] for answer in before] == [b"1"] * 3
        for node in ("n3", "home", "n2"):
            s.move(node)
            assert s.ask("who()") == before
            assert not s.ask("has_children()")
