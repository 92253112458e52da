"""Nodes whose settings are not the kernel's defaults."""

from __future__ import annotations

import ctypes
import errno

import pytest

from mig.network import plain
from tests.faults.conftest import HOME
from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough

SERVERS = """
import socket
def server(port, v6only=None):
    s = socket.socket(socket.AF_INET6)
    if v6only is not None:
        s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, v6only)
    s.bind(('::', port))
    s.listen(64)
    return s
def v6only(s):
    return s.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
def bind_error(port):
    with socket.socket() as s:
        try:
            s.bind(('', port))
        except OSError as e:
            return e.errno
"""


def tuned_lab(own_lab, settings):
    lab = own_lab("--set", "auto=none")
    lab.run(HOME, ["sh", "-ec", "; ".join(f"echo {value} > /proc/sys/net/{name}" for name, value in settings.items())], check=True)
    return lab


def test_a_guest_has_homes_socket_defaults(own_lab):
    """systemd raises the length of a datagram queue from 10 to 512."""
    settings = {
        "unix/max_dgram_qlen": 512, "core/somaxconn": 8192, "ipv4/tcp_keepalive_time": 60, "ipv4/ip_default_ttl": 128,
        "ipv4/tcp_syn_retries": 2, "ipv4/ip_nonlocal_bind": 1,
    }  # fmt: skip
    with servant(tuned_lab(own_lab, settings)) as s:
        s.move("n2")
        assert s.ask(f"{{name: int(open('/proc/sys/net/' + name).read()) for name in {list(settings)}}}") == settings


def test_sockets_keep_their_families_where_ipv6_only_is_the_default(own_lab):
    lab = tuned_lab(own_lab, {"ipv6/bindv6only": 1})
    with servant(lab, 1000) as s, servant(lab, 0) as client:
        s.do(f"{SERVERS}\nboth, one, accepted = server(7301, v6only=0), server(7302), []")
        client.do("import socket; made = []")
        for to in ("n2", "n3", "home"):
            client.do("made.append(socket.create_connection(('127.0.0.1', 7301), timeout=60))")
            s.do("accepted.append(both.accept()[0])")
            s.move(to)
            assert s.ask("v6only(both), v6only(one), v6only(socket.socket(socket.AF_INET6))") == (0, 1, 1), to
            s.do("for c in accepted: c.sendall(b'x')")
            assert client.ask("all(c.recv(9) == b'x' for c in made)"), to


def test_a_user_has_the_low_ports_that_home_allows(own_lab):
    lab = tuned_lab(own_lab, {"ipv4/ip_unprivileged_port_start": 80})
    with servant(lab, 1000) as s, servant(lab, 0) as client:
        s.do(f"{SERVERS}\nservers = {{80: server(80)}}")
        for to, port in [("n2", 81), ("n3", 82), ("home", 83)]:
            s.move(to)
            s.do(f"servers[{port}] = server({port})")
            for known in range(80, port + 1):
                client.do(f"import socket; c = socket.create_connection(('127.0.0.1', {known}), timeout=60); c.sendall(b'x')")
                assert s.ask(f"servers[{known}].accept()[0].recv(9)") == b"x"
            assert s.ask("bind_error(79)") == errno.EACCES


def test_a_user_lacks_the_ports_that_home_reserves_for_root(own_lab):
    with servant(tuned_lab(own_lab, {"ipv4/ip_unprivileged_port_start": 20000}), 1000) as s:
        s.do(SERVERS)
        s.move("n2")
        assert s.ask("bind_error(2049), bind_error(30000)") == (errno.EACCES, None)


UPLOAD = """
import threading
def upload():
    return threading.Thread(target=lambda: [c.sendall(bytes(range(256)) * 4096) for c in made]).start()
def send_window(c):
    return int.from_bytes(c.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 232)[228:], 'little')
"""


@pytest.mark.parametrize("count", [1, plain.FEW])
def test_a_connection_without_window_scaling_goes_on(own_lab, count):
    """Either end can decline it, and SYN cookies without timestamps lose it. CRIU restores few connections, and the keeper many."""
    lab = tuned_lab(own_lab, {"ipv4/tcp_window_scaling": 0})
    with servant(lab, 1000) as s, servant(lab, 0) as client:
        s.do(f"{SERVERS}\nlistener = server(7301)")
        client.do(f"import socket\nmade = [socket.create_connection(('127.0.0.1', 7301)) for _ in range({count})]{UPLOAD}")
        s.do(f"accepted = [listener.accept()[0] for _ in range({count})]")
        for to in ("n2", "home"):
            s.move(to)
            client.do("upload()")
            assert s.ask("all(c.recv(1 << 20, socket.MSG_WAITALL) == bytes(range(256)) * 4096 for c in accepted)")
            assert client.ask("min(map(send_window, made))") > 4096, "the window is not misread as a scaled one"


ADDR_NO_RANDOMIZE = 0x40000
ROOM = """
import ctypes, mmap
def room_below_stack():
    area = mmap.mmap(-1, 64 << 20)
    stack = next(int(line.partition('-')[0], 16) for line in open('/proc/self/maps') if '[stack]' in line)
    return stack - ctypes.addressof(ctypes.c_char.from_buffer(area)) - len(area)
"""


@pytest.mark.parametrize(("limit", "room"), [("unlimited", 1 << 40), (64 << 20, 63 << 30)])
def test_new_mappings_leave_room_for_a_large_stack_without_aslr(own_lab, limit, room):
    """Fortran programs keep their arrays there. The nodes inherit the personality, which acts like kernel.randomize_va_space = 0."""
    personality = ctypes.CDLL(None).personality
    before = personality(ADDR_NO_RANDOMIZE)
    try:
        lab = own_lab("--set", "auto=none")
    finally:
        personality(before)
    with servant(lab, wrapper=["sh", "-c", f'ulimit -s {limit}; exec "$@"', "sh"]) as s:
        s.do(ROOM)
        for to in ("n2", "n3", "home"):
            s.move(to)
            assert s.ask("room_below_stack()") > room, to
