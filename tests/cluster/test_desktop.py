"""Home's D-Bus and X server, real ones, for a guest."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Any

import pytest

from mig.errors import CannotMove
from tests.support.lab.helpers import GUESTS, Servant, migrate, servant
from tests.support.waiting import first


@pytest.fixture
def guest(lab: Any) -> Iterator[Servant]:
    with servant(lab, 1000) as s:
        s.do((GUESTS / "desktop.py").read_text())
        yield s


def started(lab: Any, command: str, uid: int) -> str:
    """The line by which a server at home says where it is."""
    pid = lab.spawn("n1", f"exec {command} 2>/dev/null", uid=uid)
    lab.wait_for(lambda: lab.output("n1", pid).endswith("\n") or not lab.alive("n1", pid), what=command)
    assert lab.alive("n1", pid), command
    return str(lab.output("n1", pid).strip())


@pytest.mark.parametrize("kind", first(1, ["abstract", "path"]))
@pytest.mark.thorough
def test_dbus(lab: Any, guest: Servant, kind: str) -> None:
    lab.run("n1", "getent passwd 1000 || useradd -u 1000 somebody", check=True)  # a bus lets in nobody without a name
    address = started(lab, f"dbus-daemon --session --print-address --address unix:{kind}=/tmp/any-name", 1000)
    guest.do(f"old = Bus({address!r})")
    me = guest.ask("old.who()")
    with pytest.raises(CannotMove) as e:  # as each move that its user has not ordered
        lab.ask("n1", "save", wait=120, pid=guest.pid)
    assert "is connected to D-Bus" in str(e.value.reasons)
    migrate(lab, guest.pid, "n2")
    guest.do(f"new = Bus({address!r})")
    assert guest.ask("new.who()[1], new.send_descriptor()") == (guest.pid, errno.EOPNOTSUPP)
    migrate(lab, guest.pid, "n3")
    assert guest.ask("old.who(), new.who()[1]") == (me, guest.pid)
    send = ["dbus-send", f"--bus={address}", "--print-reply", "--dest=org.freedesktop.DBus", "/", "org.freedesktop.DBus.ListNames"]
    assert me[0] in guest.ask(f"subprocess.check_output({send})")
    guest.do("old.send_descriptor()")
    [event] = lab.wait_for(lambda: lab.events("n1", kind="connection", pid=guest.pid), what="its user is told")
    assert "/tmp/any-name" in event["reason"] and "descriptor" in event["reason"]


@pytest.mark.long
def test_x11(lab: Any, guest: Servant) -> None:
    display = ":" + started(lab, "Xvfb -displayfd 1 -noreset -screen 0 640x480x24", 0)
    guest.do(f"old = Screen({display!r})")
    assert guest.ask("old.has('MIT-SHM')")
    migrate(lab, guest.pid, "n2")
    guest.do(f"new = Screen({display!r})")
    for n, to in enumerate(("n3", "home", "n2")):
        migrate(lab, guest.pid, to)
        assert guest.ask(f"old.draw({n}), new.draw({n})") == ([*range(n + 1)],) * 2
        assert guest.ask("new.has('MIT-SHM'), new.has('RENDER'), gets_segment()") == (False, True, to == "home")
    assert not lab.events("n1", kind="connection", pid=guest.pid)
