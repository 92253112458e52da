"""What may cross the border between a subtree and the rest of its guest."""

from __future__ import annotations

import os
import socket
import stat
from typing import Any

import pytest

from mig.inspect.cut import Cut, Route, Scene, plan
from mig.inspect.snapshot import Mapping, Member, OpenFile, Socket

PIPE = "pipe:[7]"
READS, WRITES = OpenFile(3, PIPE, os.O_RDONLY), OpenFile(4, PIPE, os.O_WRONLY)


def regular(flags: int, **more: Any) -> OpenFile:
    return OpenFile(5, "/tmp/f", flags, mode=stat.S_IFREG, ino=9, **more)


def cut(ours: list[OpenFile], theirs: list[OpenFile], **more: Any) -> Cut:
    return plan(Scene([Member(20, "child", files=tuple(ours))], [Member(10, "root", files=tuple(theirs))], **more))


@pytest.mark.parametrize(
    ("ours", "theirs", "more", "route"),
    [
        ([WRITES], [READS], {}, Route.TO_REST),
        ([WRITES], [READS, WRITES], {}, Route.TO_REST_WITH_OTHERS),
        ([WRITES], [WRITES], {"externals": {PIPE}}, Route.HOME),
        ([READS], [WRITES], {}, Route.FROM_REST),
        ([READS], [READS], {"ended": {PIPE}}, Route.ENDED),
        ([READS, WRITES], [], {}, None),
    ],
)
def test_route_of_a_pipe(ours: list[OpenFile], theirs: list[OpenFile], more: dict[str, Any], route: Route | None) -> None:
    found = cut(ours, theirs, **more)
    assert (found.pipes.get(PIPE), found.reasons) == (route, [])


@pytest.mark.parametrize(
    ("ours", "theirs", "more", "reason"),
    [
        ([READS], [READS, WRITES], {}, "start it with 3</dev/null"),
        ([READS], [], {"externals": {PIPE}}, "comes from home"),
        ([READS, WRITES], [READS], {}, "job server"),
        ([regular(os.O_RDONLY)], [regular(os.O_RDONLY)], {"same": {(20, 5)}}, "at a file position that it shares"),
        ([regular(os.O_WRONLY)], [], {"locked": {9}}, "holds a lock"),
        ([regular(os.O_RDWR, nlink=0)], [], {}, "deleted file"),
        ([OpenFile(3, "anon_inode:[eventfd]")], [], {"same": {(20, 3)}}, "shares anon_inode:[eventfd]"),
        ([OpenFile(3, "socket:[1]", socket=Socket(socket.AF_UNIX, socket.SOCK_STREAM, 1, peer=2))], [], {}, "has a socket"),
        ([], [OpenFile(3, "socket:[1]", socket=Socket(socket.AF_UNIX, socket.SOCK_STREAM, 1, bound=True))], {}, "serves a unix socket"),
    ],
)
def test_refusals(ours: list[OpenFile], theirs: list[OpenFile], more: dict[str, Any], reason: str) -> None:
    assert {reason in found for found in cut(ours, theirs, **more).reasons} == {True}


def test_only_a_shared_output_file_needs_home() -> None:
    assert cut([regular(os.O_WRONLY)], [], same={(20, 5)}).files == [(20, 5)]
    assert cut([regular(os.O_WRONLY | os.O_APPEND)], [], same={(20, 5)}).files == [(20, 5)]
    assert cut([regular(os.O_RDWR | os.O_APPEND)], [], same={(20, 5)}).files == [(20, 5)]
    assert cut([regular(os.O_WRONLY)], []) == Cut()


@pytest.mark.parametrize(("path", "writable", "refused"), [("/dev/zero (deleted)", False, True), ("/f", True, True), ("/f", False, False)])
def test_shared_memory(path: str, writable: bool, refused: bool) -> None:
    both = (Mapping(path, True, writable, (0, 1), 9),)
    assert bool(plan(Scene([Member(20, "child", mappings=both)], [Member(10, "root", mappings=both)])).reasons) == refused
