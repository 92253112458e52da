"""CRIU does not save a memfd's extended attributes, so a move that would lose them is refused, or gives a warning."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough


def test_a_move_is_refused_until_they_are_removed(lab: Any) -> None:
    with servant(lab) as s:
        s.do("os.setxattr(fd := os.memfd_create('data'), 'user.a', b'1')")
        refused = lab.run("n1", f"migrate {s.pid} n2")
        assert refused.returncode and "extended attributes on a memfd" in refused.stderr, refused
        assert s.ask("os.getxattr(fd, 'user.a')") == b"1"
        s.do("os.removexattr(fd, 'user.a')")
        s.move("n2")


def test_a_return_home_gives_a_warning(lab: Any) -> None:
    with servant(lab) as s:
        s.move("n2")
        s.do("os.setxattr(fd := os.memfd_create('data'), 'user.a', b'1')")
        s.move("home")
        assert s.end() == 0 and "loses extended attributes on a memfd" in s.last_words()
