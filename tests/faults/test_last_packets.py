"""A packet reaches a frozen process just before home starts to queue its packets, and changes its connection."""

from __future__ import annotations

import errno
import select
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.kernel import libc, procfs
from tests.faults.conftest import HOME
from tests.support.faults.helpers import only
from tests.support.lab.helpers import servant
from tests.support.lab.split import pid_on, state_on
from tests.support.waiting import some

POINT = "before_packets_held"
READ = """
def read_all():
    got = b""
    try:
        while more := c.recv(99):
            got += more
            if got.endswith(b"."): break
    except ConnectionResetError:
        got += b" RESET"
    return got
"""
EVENTS = {
    "reset": ("c.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, bytes([1] + [0] * 7)); c.close()", b"first half RESET"),
    "urgent data": ("c.send(b'!', socket.MSG_OOB); c.send(b', second half.')", b"first half, second half."),
}


@pytest.mark.parametrize(
    ("source", "event"), some([(s, e) for s in (HOME, "n2") for e in EVENTS], ("n2", "reset"), others=pytest.mark.thorough)
)
def test_it_reads_what_an_unmoved_process_would(lab, faults, source, event):
    action, expected = EVENTS[event]
    with servant(lab) as guest, servant(lab) as peer, ThreadPoolExecutor(1) as pool:
        peer.do("import socket; listener = socket.create_server(('127.0.0.1', 0))")
        guest.do(f"import socket; c = socket.create_connection({peer.ask('listener.getsockname()')!r})\n{READ}")
        peer.do("c = listener.accept()[0]; c.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1); c.send(b'first half')")
        fd = guest.ask("c.fileno()")
        if source != HOME:
            guest.move(source)
        everybody = procfs.tree(
            only(lab, source, "mig.cell.keeper") if source != HOME else int(lab.lab.pid_file(lab.lab.node(HOME)).read_text())
        )
        pid = procfs.host_pid(everybody, guest.pid)
        faults.set(source, POINT, "hang")
        moved = pool.submit(lab.run, HOME, ["migrate", str(guest.pid), "n3"])
        faults.wait(source, POINT)
        with socket.socket(fileno=libc.pidfd_getfd(pid, fd)) as its:
            news = select.poll()
            news.register(its, select.POLLPRI)
            peer.do(action)
            lab.wait_for(lambda: news.poll(0), "the packet has arrived")
        faults.clear(source, POINT)
        result = moved.result()
        assert result.returncode == 0 if event == "reset" else "urgent data" in result.stderr, result.stderr
        assert guest.ask("read_all()") == expected


FULL_BACKLOG = """
import socket
listener = socket.create_server(('127.0.0.1', 0), backlog=0)
first = socket.create_connection(listener.getsockname())
"""
NR_CONNECT = "42"


@pytest.mark.parametrize(
    ("before", "after", "result"),
    some(
        [((), "n2", 0), (("n2",), "n3", 0), (("n2",), "home", 0), ((), "n2", errno.ECONNREFUSED), (("n2",), "n3", errno.ECONNREFUSED)],
        ((), "n2", 0), others=pytest.mark.thorough,
    ),
)  # fmt: skip
@pytest.mark.parametrize("waits", ["here", pytest.param("since its last move", marks=pytest.mark.thorough)])
def test_a_blocked_connect_returns_the_result_of_its_handshake(lab, before, after, result, waits):
    """The process is stopped, so that the handshake ends before it can return from the call, as it may after a freeze."""
    with servant(lab) as guest, servant(lab) as peer:
        peer.do(FULL_BACKLOG)  # the kernel drops the guest's SYN
        guest.do("import socket; c = socket.socket()")
        for node in before if waits == "here" else ():
            guest.move(node)
        guest.begin(f"c.connect_ex({peer.ask('listener.getsockname()')!r})")
        node = before[0] if before and waits == "here" else HOME
        lab.wait_for(lambda: lab.path(node, f"/proc/{pid_on(lab, node, guest.pid)}/syscall").read_text().split()[0] == NR_CONNECT)
        lab.signal(HOME, guest.pid, signal.SIGSTOP)
        lab.wait_for(lambda: state_on(lab, node, pid_on(lab, node, guest.pid)) == "T")
        for node in before if waits != "here" else ():
            guest.move(node)
        peer.do("listener.close()" if result else "listener.accept(); c = listener.accept()[0]; c.send(b'hello')")
        table = lab.path(node, f"/proc/{pid_on(lab, node, guest.pid)}/net/tcp")
        lab.wait_for(lambda: "02" not in [row.split()[3] for row in table.read_text().splitlines()], "no socket is in SYN_SENT")
        moved = lab.run(HOME, ["migrate", str(guest.pid), after])
        assert (moved.returncode, "connect has just failed" in moved.stderr) == ((4, True) if result else (0, False)), moved.stderr
        lab.signal(HOME, guest.pid, signal.SIGCONT)
        assert guest.answer() == result
        assert result or guest.ask("c.recv(9)") == b"hello"


ECHO = """
import socket, threading
listener = socket.create_server(('127.0.0.1', 0))
def serve():
    while c := listener.accept()[0]:
        with c: c.sendall(c.recv(9))
"""
CLIENT = """
import socket, threading, time
def visit():
    with socket.create_connection(address, timeout=60) as c:
        return c.sendall(b'x') or c.recv(9)
def work():
    first.recv(1), first.close(), os.mkdir('closed')
    while not os.path.exists('moved'): time.sleep(0.01)
    try: answers.extend(visit() for _ in range(100))
    except OSError as e: answers.append(repr(e))
    os.mkdir('done')
answers, first = [], socket.create_connection(address)
threading.Thread(target=work).start()
"""


@pytest.mark.thorough
def test_the_last_cell_gets_no_packets_if_the_guest_had_closed_its_sockets_by_the_freeze(lab, faults):
    """That cell would reset the connections that the guest makes on its next host."""
    lab.run(HOME, "rm -rf /tmp/last-cell; install -d -m 777 /tmp/last-cell", check=True)
    files = lab.path(HOME, "/tmp/last-cell")
    with servant(lab, cwd="/tmp/last-cell") as guest, servant(lab) as peer, ThreadPoolExecutor(1) as pool:
        peer.do(ECHO)
        guest.do(f"address = {peer.ask('listener.getsockname()')!r}\n{CLIENT}")
        guest.move("n2")
        faults.set("n2", "at_gate", "hang")
        faults.set("n3", "after_go", "hang")  # the guest runs, and its last cell still exists
        moved = pool.submit(lab.run, HOME, ["migrate", str(guest.pid), "n3"])
        faults.wait("n2", "at_gate")
        peer.do("listener.accept()[0].close(); threading.Thread(target=serve, daemon=True).start()")
        lab.wait_for((files / "closed").exists)
        faults.clear("n2", "at_gate")
        faults.wait("n3", "after_go")
        (files / "moved").touch()
        lab.wait_for((files / "done").exists)
        faults.clear("n3", "after_go")
        assert moved.result().returncode in (0, 5)  # the answer may come late
        assert guest.ask("answers") == [b"x"] * 100


SOCKET_AT_EACH_FREEZE = """
import socket, threading, time
def wait_until_captured(wanted):
    while ('mig-P' in open('/proc/self/cgroup').read()) != wanted: time.sleep(0.0005)
def work():
    while True:
        wait_until_captured(True)
        with socket.socket(): wait_until_captured(False)
threading.Thread(target=work, daemon=True).start()
"""


@pytest.mark.thorough
def test_a_client_moves_that_has_a_socket_at_each_freeze_and_at_no_inspection(lab):
    with servant(lab) as guest:
        guest.do(SOCKET_AT_EACH_FREEZE)
        guest.move("n2")
        assert guest.ask("threading.active_count()") == 2


@pytest.mark.thorough
@pytest.mark.parametrize("meanwhile", ["first.close()", "pass"])
def test_a_guest_has_its_network_if_it_made_its_first_socket_after_a_return_home(lab, faults, meanwhile):
    """Its next cell opens a tunnel for that socket, and home has had no reason to set up its side."""
    with servant(lab) as guest, servant(lab) as peer, ThreadPoolExecutor(1) as pool:
        peer.do(ECHO + "threading.Thread(target=serve, daemon=True).start()")
        guest.move("n2")
        guest.move("home")
        guest.do("import socket; first = socket.socket()")
        faults.set("n2", "before_prepare", "hang")
        moved = pool.submit(guest.move, "n2")
        faults.wait("n2", "before_prepare")
        guest.do(meanwhile)
        faults.clear("n2", "before_prepare")
        moved.result()
        guest.do(f"c = socket.create_connection({peer.ask('listener.getsockname()')!r}, timeout=60); c.sendall(b'x')")
        assert guest.ask("c.recv(9)") == b"x"


NEW_SERVER = """
import socket, threading, time
def work():
    while not os.path.exists('now'): time.sleep(0.01)
    with socket.create_server(('127.0.0.1', 0)) as s, socket.socket() as c:
        c.setblocking(False), c.connect_ex(s.getsockname()), os.mkdir('sent')
        select.select([], [c], [])
        errors.append(c.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
        errors[0] or s.accept()
errors, kept, thread = [], socket.socket(), threading.Thread(target=work)
thread.start()
"""


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("source", "node", "point"), [(HOME, "n3", "after_go"), ("n2", "n3", "after_go"), ("n2", "n2", "before_freeze")]
)
def test_a_port_that_is_opened_during_a_move_is_reached(lab, faults, source, node, point):
    """Home asks a keeper about the first packet for it. The last cell lacks a port of the next, and would lose a handshake of its own."""
    lab.run(HOME, "rm -rf /tmp/new-port; install -d -m 777 /tmp/new-port", check=True)
    files = lab.path(HOME, "/tmp/new-port")
    with servant(lab, cwd="/tmp/new-port") as guest, ThreadPoolExecutor(1) as pool:
        guest.do(NEW_SERVER)
        if source != HOME:
            guest.move(source)
        faults.set(node, point, "hang")
        moved = pool.submit(lab.run, HOME, ["migrate", str(guest.pid), "n3"])
        faults.wait(node, point)
        (files / "now").touch()
        lab.wait_for((files / "sent").exists)
        time.sleep(1.5)  # for a wrong answer
        faults.clear(node, point)
        assert moved.result().returncode in (0, 5)  # the answer may come late
        assert guest.ask("thread.join(), errors") == (None, [0])


CLIENTS = """
import socket, threading, time
def work():
    while not os.path.exists('now'): time.sleep(0.01)
    with socket.create_server(('127.0.0.1', 0)) as s, socket.socket() as c:
        os.makedirs('sent', exist_ok=True), s.settimeout(30), c.settimeout(120)
        try:
            c.connect(s.getsockname()), os.makedirs('connected', exist_ok=True), c.send(b'x')
            with s.accept()[0] as accepted:
                assert accepted.recv(1) == b'x'
        except OSError as e:
            errors.append(repr(e))
errors, kept, threads = [], socket.socket(), [threading.Thread(target=work) for _ in range(60)]
[thread.start() for thread in threads]
"""


@pytest.mark.thorough
def test_connections_to_its_new_ports_wait_for_the_arrival_and_are_not_reset(lab, faults):
    """A restored client resets the answers to its earlier SYNs, and a late reset would end the handshake that succeeds."""
    lab.run(HOME, "rm -rf /tmp/new-port; install -d -m 777 /tmp/new-port", check=True)
    files = lab.path(HOME, "/tmp/new-port")
    with servant(lab, cwd="/tmp/new-port") as guest, ThreadPoolExecutor(1) as pool:
        guest.do(CLIENTS)
        guest.move("n2")
        faults.set("n2", "before_freeze", "hang")
        moved = pool.submit(lab.run, HOME, ["migrate", str(guest.pid), "n3"])
        faults.wait("n2", "before_freeze")
        (files / "now").touch()
        lab.wait_for((files / "sent").exists)
        time.sleep(3.5)  # for several retransmissions
        has_connected = (files / "connected").exists()
        faults.clear("n2", "before_freeze")
        done = moved.result()
        assert guest.ask("[thread.join() for thread in threads] and errors") == []
        assert done.returncode == 0 and not has_connected, done.stderr
