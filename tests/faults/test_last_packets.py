"""A packet reaches a frozen process just before home starts to queue its packets, and changes its connection."""

from __future__ import annotations

import select
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.kernel import libc, procfs
from tests.faults.conftest import HOME
from tests.support.faults.helpers import only
from tests.support.lab.helpers import servant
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
