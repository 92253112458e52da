"""What a log of changes tells, where home lost power before it was told that the last one was refused."""

from __future__ import annotations

import stat

import pytest

from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.history import History

TOP, A, B = (1, 10), (1, 11), (1, 12)


def directory(slot: int, key: r.Key, path: bytes) -> r.Found:
    return r.Found(slot, key, stat.S_IFDIR | 0o755, 0, 0, 0, 0, 0, 0, 2, path, {})


@pytest.mark.parametrize(
    "rename",
    [
        r.Rename(1, b"a", 3, b"c", A, True, None, False, 0, False),
        r.Rename(2, b"b", 1, b"a", B, True, A, True, 0, True),
        r.Rename(1, b"a", 2, b"b", A, True, B, True, 0, True),
    ],
    ids=["into what is in it", "with what it is in", "with what is in it"],
)
def test_a_directory_never_comes_into_itself(rename: r.Rename) -> None:
    history = History(b"/log")
    found = [directory(1, TOP, b"/top"), directory(2, A, b"/top/a"), directory(3, B, b"/top/a/b")]
    history.add(1, [*found, rename], lambda _: r.Seen(0, 0, 2), None)
    assert [place.path() for place in sorted(history.directories, key=lambda p: p.key or TOP)] == [b"/top", b"/top/a", b"/top/a/b"]
    assert all(place.is_in(history.root) for place in history.directories)
    for step in reversed(history.steps):
        history.revert(step)
