"""An abstract unix socket name that a guest binds is taken for the programs at home and for other guests, as a lock must be."""

from __future__ import annotations

import os
from typing import Any

import pytest

from mig.network.home_names import MOST
from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough

LOCK = """
import socket
def lock(name):
    global held
    held = socket.socket(socket.AF_UNIX)
    try:
        held.bind('\\0' + name)
    except OSError:
        return False
    return True
def is_refused(name):
    try:
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b'x', '\\0' + name)
    except BrokenPipeError:
        return True
def is_taken(name):
    with open('/proc/net/unix') as f:
        return any(line.split()[-1] == '@' + name for line in f)
"""


def test_a_guests_name_is_taken_until_it_closes_it_or_exits(lab: Any) -> None:
    with servant(lab) as guest, servant(lab) as other, servant(lab) as at_home:
        guest.move("n2")
        other.move("n3")
        for s in (guest, other, at_home):
            s.do(LOCK)
        guest.do("mailbox = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); mailbox.bind('\\0mailbox')")
        assert guest.ask("lock('first')")
        for s in (at_home, other):
            lab.wait_for(lambda s=s: s.ask("is_taken('first') and is_taken('mailbox')"), "the names are reserved")
            assert not s.ask("lock('first')")
        for s in (at_home, other):
            lab.wait_for(lambda s=s: s.ask("is_refused('mailbox')"), "no datagram is lost in a reservation")
        assert guest.ask("held.close(), lock('first'), held.close(), lock('second')") == (None, True, None, True)
        lab.wait_for(lambda: at_home.ask("is_taken('second') and not is_taken('first')"), "the reservation follows")
        assert guest.end() == 0 and guest.last_words() == ""
        assert at_home.ask("lock('second')")
        assert other.end() == 0


def test_a_name_that_both_have_bound_fails_the_guest(lab: Any) -> None:
    """Home has more names than a cell mirrors, which has the same effect as binding at the same moment."""
    with servant(lab) as guest, servant(lab) as at_home:
        guest.move("n2")
        for s in (guest, at_home):
            s.do(LOCK)
        at_home.do(f"many = [socket.create_server(f'\\0many{{i}}', family=socket.AF_UNIX) for i in range({MOST})]")
        assert at_home.ask("lock('both')") and guest.ask("lock('both')")
        lab.wait_for(lambda: any("@both" in e["error"] for e in lab.events("n1", kind="error", pid=guest.pid)), "its user is told")
        assert guest.end() == os.EX_IOERR and "@both" in guest.last_words()


@pytest.mark.parametrize(("name", "warns"), [("'\\0brief'", True), ("''", False), ("f'/tmp/brief-{os.getpid()}-{i}'", False)])
def test_a_name_that_is_gone_before_home_has_it_is_reported_unless_it_is_autobound_or_a_file(lab: Any, name: str, warns: bool) -> None:
    with servant(lab) as guest:
        guest.move("n2")
        guest.do(f"for i in range(50):\n with socket.socket(socket.AF_UNIX) as s: s.bind({name})")
        guest.do("os.system(f'rm -f /tmp/brief-{os.getpid()}-*')")
        assert guest.end() == 0 and ("for too short a time to reserve it" in guest.last_words()) == warns
