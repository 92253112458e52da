"""Measures what connections cost a guest: a longer pause, and the detour of all traffic through home.

The server starts on n1 and moves to n2; its clients run on n3. Each of them is this module, run as a program in a node (:data:`_WORK`).
"""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import socket
import ssl
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from omtools.client import Client
from omtools.moslab import lab as labs
from omtools.moslab import ready

from mig.errors import MigError

Seen = dict[str, list[float]]
"""Maps each measured quantity to its figure in each run."""
ALONE, CONNECTED, STALL = "pause without a connection, ms", "pause with 100, ms", "the longest wait of a client meanwhile, ms"
HOME, AWAY = "a question to it at home, µs", "a question to it on n2, µs"
LONGER, LINE = "which is longer by, µs", "a question from n1 to n2, µs"
TLS, TO, FROM = "by TLS between two nodes, Gbit/s", "to the guest, Gbit/s", "from the guest, Gbit/s"
COMPARED = {CONNECTED: ALONE, STALL: CONNECTED, AWAY: HOME, LONGER: LINE, TO: TLS, FROM: TLS}
"""Maps each quantity to the baseline that it is compared with."""
CONNECTIONS = 100
_QUESTIONS = 500
_TURN_S = 0.001
_PIECE = 1 << 20
_PEM = "/run/mig/trust/node.pem"
_TLS_PORT = 7290


def times(lab: labs.Lab, mib: int, runs: int) -> Seen:
    """Measure pauses, round trips and streams of ``mib`` MiB, ``runs`` times; raises :class:`MigError`."""
    found: Seen = {}
    for _ in range(runs):
        for name, value in _run(lab, mib).items():
            found.setdefault(name, []).append(value)
    return found


def _run(lab: labs.Lab, mib: int) -> dict[str, float]:
    n1, n2 = lab.node("n1"), lab.node("n2")
    with _program(lab, "n2", "hear", str(mib)) as hear:
        hear.ask()
        with _program(lab, "n1", "say", n2.addr, str(mib)) as say:
            found = {TLS: say.ask()}
    with _program(lab, "n2", "serve") as server:
        server.ask()
        with _program(lab, "n1", "talk", n2.addr, str(int(server.ask())), "2") as client:
            client.ask()
            found[LINE] = client.ask("question")
    with _program(lab, "n1", "serve") as server:
        pid, _ = server.ask(), server.ask()
        found[ALONE] = _pause(lab, server, int(pid))
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(_program(lab, "n1", "serve"))
        pid = server.ask()
        clients = stack.enter_context(_program(lab, "n3", "talk", n1.addr, str(int(server.ask())), str(CONNECTIONS)))
        clients.ask()
        found[HOME] = clients.ask("question")
        clients.ask("longest")
        found[CONNECTED] = _pause(lab, server, int(pid))
        found[AWAY] = clients.ask("question")
        found[LONGER] = found[AWAY] - found[HOME]
        found[STALL] = clients.ask("longest")  # of questions that are answered: one may have waited for the end of the move
        return found | {TO: clients.ask(f"to {mib}"), FROM: clients.ask(f"from {mib}")}


def _pause(lab: labs.Lab, server: _Program, pid: int) -> float:
    """Move the server to n2 and return the pause that it observed itself, in milliseconds."""
    server.ask("longest")
    with Client(ready.tree(lab, lab.node("n1")) / ready.CONTROL) as control:
        control.call("migrate", wait=120, pid=pid, to="n2")
    return server.ask("longest")


class _Program:
    """A helper program in a node that answers each input line with a number."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def ask(self, line: str = "") -> float:
        """Send ``line``, if any, and return the next number that the program prints."""
        assert self._process.stdin is not None and self._process.stdout is not None
        if line:
            self._process.stdin.write(line + "\n")
            self._process.stdin.flush()
        told = self._process.stdout.readline()
        try:
            return float(json.loads(told))
        except ValueError as e:
            self._process.stdin.close()
            raise MigError("connections could not be measured", reasons=(told + self._process.stdout.read()).splitlines()) from e


@contextlib.contextmanager
def _program(lab: labs.Lab, node: str, *args: str) -> Iterator[_Program]:
    argv = [str(Path(sys.prefix) / "bin" / "moslab"), "--lab", lab.name, "run", node, "--", sys.executable, "-m", __name__, *args]
    # what a program complains of is no file of the caller's: one from outside of the node would keep the server from moving
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        yield _Program(process)
        assert process.stdin is not None
        process.stdin.close()


# -- in the nodes -----------------------------------------------------------------------------------------------------------------


def _tell(number: float) -> None:
    print(json.dumps(number), flush=True)


def _serve() -> None:
    """Print PID and port, then serve clients until standard input ends. For each input line, print the longest stall since the last."""
    listener = socket.create_server(("", 0), backlog=2 * CONNECTIONS)
    _tell(os.getpid())
    _tell(listener.getsockname()[1])
    with selectors.DefaultSelector() as ready:
        for f in (sys.stdin, listener):
            ready.register(f, selectors.EVENT_READ)
        longest, last = 0.0, time.time()
        while True:
            found = ready.select(_TURN_S)
            now = time.time()
            longest, last = max(longest, now - last), now
            for key, _ in found:
                if key.fileobj is sys.stdin:
                    if not os.read(0, _PIECE):
                        return
                    _tell(longest * 1e3)
                    longest = 0.0
                    continue
                if key.fileobj is listener:
                    ready.register(listener.accept()[0], selectors.EVENT_READ)
                    continue
                assert isinstance(key.fileobj, socket.socket)
                if not _attend(key.fileobj):
                    ready.unregister(key.fileobj)
                    key.fileobj.close()


def _word(kind: str, mib: int = 0) -> bytes:
    return f"{kind}{mib:06}\n".encode()


def _attend(s: socket.socket) -> bool:
    """Serve one request (echo, receive a stream, or send one); return whether the connection stays open."""
    word = s.recv(8, socket.MSG_WAITALL)
    if word.startswith(b"q"):
        s.sendall(word)
        return True
    if word.startswith(b"t"):
        total = 0
        while got := len(s.recv(_PIECE)):
            total += got
        s.sendall(b"%d" % total)
    elif word:
        for _ in range(int(word[1:])):
            s.sendall(bytes(_PIECE))
    return False


def _talk(host: str, port: int, connections: int) -> None:
    """Keep ``connections`` clients talking to the server, and print their measurements on request."""
    longest = 0.0

    def question(s: socket.socket) -> float:
        began = time.perf_counter()
        s.sendall(_word("q"))
        s.recv(8, socket.MSG_WAITALL)
        return time.perf_counter() - began

    def always(s: socket.socket) -> None:
        nonlocal longest
        while True:
            longest = max(longest, question(s))
            time.sleep(0.001)

    def connect() -> socket.socket:
        s = socket.create_connection((host, port))
        s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return s

    idle = [connect() for _ in range(connections)]
    threading.Thread(target=always, args=(idle[0],), daemon=True).start()
    _tell(len(idle))
    for line in sys.stdin:
        word, _, mib = line.strip().partition(" ")
        if word == "longest":
            longest, told = 0.0, longest
            _tell(told * 1e3)
        elif word == "question":
            _tell(statistics.median(question(idle[1]) for _ in range(_QUESTIONS)) * 1e6)
        else:
            with connect() as s:
                _tell(_rate(int(mib), partial(_give if word == "to" else _take, s, int(mib))))


def _rate(mib: int, work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return mib * (8 << 20) / 1e9 / (time.perf_counter() - began)


def _give(s: socket.socket, mib: int) -> None:
    s.sendall(_word("t"))
    for _ in range(mib):
        s.sendall(bytes(_PIECE))
    s.shutdown(socket.SHUT_WR)
    s.recv(99)


def _take(s: socket.socket, mib: int) -> None:
    s.sendall(_word("g", mib))
    while s.recv(_PIECE):
        pass


def _hear(mib: int) -> None:
    """Receive one TLS stream."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(_PEM)
    with socket.create_server(("", _TLS_PORT)) as listener:
        _tell(0)
        s = context.wrap_socket(listener.accept()[0], server_side=True)
        left = mib * _PIECE
        while left:
            left -= len(s.recv(_PIECE))
        s.sendall(b"all")


def _say(host: str, mib: int) -> None:
    """Send one TLS stream and print its throughput."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    s = context.wrap_socket(socket.create_connection((host, _TLS_PORT)))

    def work() -> None:
        for _ in range(mib):
            s.sendall(bytes(_PIECE))
        s.recv(9)

    _tell(_rate(mib, work))
    s.close()


_WORK: dict[str, Callable[[list[str]], None]] = {
    "serve": lambda _: _serve(),
    "talk": lambda a: _talk(a[0], int(a[1]), int(a[2])),
    "hear": lambda a: _hear(int(a[0])),
    "say": lambda a: _say(a[0], int(a[1])),
}

if __name__ == "__main__":
    _WORK[sys.argv[1]](sys.argv[2:])
