"""Pipes that a guest opens anew by their names, as ``> /dev/stderr``, ``tee /dev/stderr`` and ``>(command)`` do."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.lab.helpers import USERS, migrate, servant

OPENS = "os.fstat(os.open('{name}', os.O_{how} | os.O_NONBLOCK)).st_ino == os.fstat({fd}).st_ino"


@pytest.mark.parametrize("uid", USERS)
@pytest.mark.thorough
def test_its_own_descriptors(lab: Any, uid: int) -> None:
    with servant(lab, uid) as s:
        s.do("global r, w; r, w = os.pipe(); os.write(w, b'inside')")
        inside = s.ask("[r, w]")
        names = [("/dev/stdin", "RDONLY", 0), ("/dev/stdout", "WRONLY", 1), ("/dev/stderr", "WRONLY", 2), ("/dev/fd/2", "WRONLY", 2)]
        names += [(f"/proc/self/fd/{inside[0]}", "RDONLY", inside[0]), (f"/dev/fd/{inside[1]}", "RDWR", inside[1])]
        for to in ("n2", "n3", "home", "n2"):
            migrate(lab, s.pid, to)
            assert [name for name, how, fd in names if not s.ask(OPENS.format(name=name, how=how, fd=fd))] == []
            assert s.ask(f"os.stat('/dev/stdout').st_uid, os.stat('/dev/fd/{inside[0]}').st_uid") == (uid, uid)
        assert s.ask("os.read(r, 100)") == b"inside"
