"""A port that is only bound is taken on all nodes, as a lock must be."""

from __future__ import annotations

import os
from typing import Any

import pytest

from mig.network.home_names import MOST, MOST_PORTS
from tests.support.lab.helpers import Servant, servant
from tests.support.lab.network import TRY

pytestmark = pytest.mark.thorough

LOCK = """
held = {}
def lock(port, shared=False):
    held[port] = s = socket.socket()
    s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, shared)
    try:
        s.bind(('127.0.0.1', port))
    except OSError:
        return False
    return True
import struct
def bound():
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 4) as diag:
        diag.send(struct.pack('=IHHII BBBxI48x', 72, 20, 0x301, 0, 0, socket.AF_INET, socket.IPPROTO_TCP, 0, 1 << 13))
        ports = set()
        while (data := diag.recv(65536))[4] == 20:
            while data:
                ports.add(int.from_bytes(data[20:22], 'big'))
                data = data[int.from_bytes(data[:4], 'little'):]
        return ports
"""


def wait_until_taken(lab: Any, s: Servant, port: int, *, is_taken: bool = True) -> None:
    """Wait without binding the port, which would itself be a conflict."""
    lab.wait_for(lambda: (port in s.ask("list(bound())")) == is_taken, f"port {port} is {'taken' if is_taken else 'free'}")


def test_a_guests_port_is_taken_until_it_closes_it_or_exits(lab: Any) -> None:
    with servant(lab) as guest, servant(lab) as other, servant(lab) as at_home:
        guest.move("n2")
        other.move("n3")
        for s in (guest, other, at_home):
            s.do(LOCK)
        assert guest.ask("lock(4711), lock(4712)") == (True, True)
        for s in (at_home, other):
            wait_until_taken(lab, s, 4711)
            assert not s.ask("lock(4711, shared=True)")
        guest.move("n3")
        guest.do("held[4711].close()")
        wait_until_taken(lab, at_home, 4711, is_taken=False)
        assert not at_home.ask("lock(4712)")
        guest.move("home")
        guest.move("n2")
        wait_until_taken(lab, at_home, 4712)
        assert guest.end() == 0 and guest.last_words() == ""


def test_the_next_job_finds_it_free(lab: Any) -> None:
    with servant(lab) as guest, servant(lab) as at_home:
        guest.move("n2")
        for s in (guest, at_home):
            s.do(LOCK)
        assert guest.ask("lock(4713)")
        wait_until_taken(lab, at_home, 4713)
        assert guest.end() == 0 and at_home.ask("lock(4713)")


def test_it_can_still_listen_there(lab: Any) -> None:
    with servant(lab) as guest, servant(lab) as at_home:
        guest.move("n2")
        for s in (guest, at_home):
            s.do(LOCK)
        assert guest.ask("lock(4714)")
        wait_until_taken(lab, at_home, 4714)
        guest.do("held[4714].listen()")
        lab.wait_for(lambda: at_home.ask("socket.socket().connect_ex(('127.0.0.1', 4714))") == 0, "a client gets through")
        assert guest.ask("held[4714].accept()[1][0]") == "127.0.0.1"
        assert guest.end() == 0 and guest.last_words() == ""


def test_a_port_at_home_is_taken_for_a_guest_unless_it_is_shared(lab: Any) -> None:
    with servant(lab) as guest, servant(lab) as at_home:
        for s in (guest, at_home):
            s.do(LOCK)
        assert at_home.ask("lock(4715), lock(4716, shared=True)") == (True, True)
        guest.move("n2")
        assert guest.ask("lock(4715), lock(4716, shared=True)") == (False, True)
        assert guest.end() == 0 and guest.last_words() == ""


def test_a_port_that_both_have_bound_fails_the_guest(lab: Any) -> None:
    """Home has more ports than a cell mirrors, which has the same effect as binding at the same moment."""
    with servant(lab) as guest, servant(lab) as at_home:
        for s in (guest, at_home):
            s.do(LOCK)
        at_home.do("import resource; resource.setrlimit(7, (2048, 2048))")
        assert at_home.ask(f"all(map(lock, range(3000, {3000 + MOST_PORTS}))) and lock(4717)")
        guest.move("n2")
        assert guest.ask("lock(4717)")
        lab.wait_for(lambda: lab.events("n1", kind="network", pid=guest.pid), "its user is told")
        assert guest.end() == os.EX_IOERR and "it has bound TCP port 4717, and so has" in guest.last_words()


def test_a_brief_listener_that_both_had_is_reported(lab: Any) -> None:
    with servant(lab) as guest, servant(lab) as at_home:
        at_home.do("import resource; resource.setrlimit(7, (2048, 2048))")
        at_home.do(f"held = [socket.create_server(('127.0.0.1', port)) for port in (*range(3000, {3000 + MOST_PORTS}), 4718)]")
        guest.move("n2")
        guest.do("held = [socket.create_server(('127.0.0.1', port)) for port in (4718, 4719)]")
        lab.wait_for(lambda: any("tcp 4719" in r["ports"] for r in lab.guests("n1") if r["pid"] == guest.pid), "home has tried both")
        assert guest.end() == 0 and "its TCP port 4718" in guest.last_words()


@pytest.mark.parametrize(
    "bind",
    [
        "lock(port := 4720); copy = held[port].dup(); held[port].close()",
        "port = 4721\nif not os.fork(): lock(port); os.fork() or signal.pause(); os._exit(0)",
        "lock(0); port = held.pop(0).getsockname()[1]; lock(port)",
    ],
    ids=["dup", "daemon", "leased"],
)
def test_a_lock_is_found_in_any_descriptor_and_at_any_port(lab: Any, bind: str) -> None:
    with servant(lab) as guest, servant(lab) as at_home:
        guest.move("n2")
        for s in (guest, at_home):
            s.do(LOCK)
        guest.do(bind)
        wait_until_taken(lab, at_home, guest.ask("port"))


def test_a_port_of_the_kernels_choice_can_still_listen_connect_and_move(lab: Any) -> None:
    with servant(lab) as guest, servant(lab) as at_home:
        guest.move("n2")
        for s in (guest, at_home):
            s.do(LOCK)
        guest.do("server, client, idle = [lock(0) and held[0] for _ in range(3)]")
        for port in guest.ask("[s.getsockname()[1] for s in (server, client, idle)]"):
            wait_until_taken(lab, at_home, port)
        guest.do("server.listen(); client.connect(server.getsockname()); accepted = server.accept()[0]")
        for to in ("n3", "home", "n2"):
            guest.move(to)
            assert guest.ask("client.send(b'a') and accepted.recv(1)") == b"a"
        assert guest.end() == 0 and guest.last_words() == ""


@pytest.mark.parametrize("bind", ["lock(5000 + n)", "held.setdefault(n, socket.socket(socket.AF_UNIX)).bind(f'\\0many-{n}')"])
def test_more_locks_than_home_reserves_are_reported(lab: Any, bind: str) -> None:
    with servant(lab) as guest:
        guest.move("n2")
        guest.do(f"{LOCK}for n in range({MOST + 1}): {bind}")
        lab.wait_for(lambda: f"more than {MOST}" in str(lab.events("n1", pid=guest.pid)), "its user is told")
        assert guest.end() == 0 and guest.last_words().count(f"more than {MOST}") == 1


def test_a_udp_port_among_its_ephemeral_ports_is_taken_until_it_exits(lab: Any) -> None:
    with servant(lab) as guest, servant(lab) as at_home:
        guest.move("n2")
        for s in (guest, at_home):
            s.do(f"{TRY}\nheld = socket.socket(type=socket.SOCK_DGRAM)")
        port = guest.ask("held.bind(('127.0.0.1', 0)) or held.getsockname()[1]")
        lab.wait_for(lambda: any(f"udp {port}" in r["ports"] for r in lab.guests("n1") if r["pid"] == guest.pid), "home reserves it")
        bind = f"trying(lambda: held.bind(('127.0.0.1', {port})))"
        assert at_home.ask(bind) == "OSError"
        assert guest.end() == 0 and at_home.ask(bind) is None
        assert guest.last_words() == ""
