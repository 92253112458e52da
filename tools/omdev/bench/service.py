"""Compares a service address with HAProxy: the server runs on n2, the front and the proxy on n1, and the client on n3.

``python -m omdev.bench.service serve`` and ``... ask SECONDS ADDRESS:PORT`` are the two ends, which run inside the nodes.
"""

from __future__ import annotations

import contextlib
import json
import socket
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

from omtools.moslab import enter

from omdev.bench import lab, table

WAYS = DIRECT, OURS, HAPROXY = "directly", "service address", "HAProxy"
FIGURES = "connections a second", "round trip, µs", "download, MiB/s", "upload, MiB/s"
Results = dict[str, list[list[float]]]
"""For each way, the :data:`FIGURES` of each round."""

_PORT, _PROXY_PORT = 8000, 8080
_CHUNK, _CHUNKS = bytes(1 << 20), 16
_UNPACKED = Path(sys.prefix) / "haproxy"  # see omdev.setup.unpacked
_PROXY = """
PATH=$PATH:{tree}/usr/sbin LD_LIBRARY_PATH={tree}/usr/lib/x86_64-linux-gnu; export LD_LIBRARY_PATH
printf '%s\\n' 'global' 'maxconn 200' 'listen bench' 'mode tcp' 'option splice-auto' 'bind :{proxy}' 'server n2 {addr}:{port}' \\
    'timeout connect 60s' 'timeout client 60s' 'timeout server 60s' > /tmp/haproxy.cfg
haproxy -D -f /tmp/haproxy.cfg </dev/null >/dev/null 2>&1
"""
_UNTIL = "timeout 120 sh -c 'until mosctl service | grep -q \"$0\"; do sleep 0.2; done'"


def _serve() -> None:
    """Serve one client at a time. A request is one byte: ``d`` downloads, ``u`` uploads, anything else is echoed."""
    with socket.create_server(("", _PORT)) as listener:
        while True:
            with listener.accept()[0] as s, contextlib.suppress(ConnectionError):
                s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while request := s.recv(1):
                    if request in b"du":
                        _transfer(s, sends=request == b"d")
                    s.sendall(request)


def _transfer(s: socket.socket, *, sends: bool) -> None:
    buffer = bytearray(len(_CHUNK))
    for _ in range(_CHUNKS):
        if sends:
            s.sendall(_CHUNK)
        elif s.recv_into(buffer, len(buffer), socket.MSG_WAITALL) < len(buffer):
            raise ConnectionError("the stream is truncated")


def _ask(seconds: float, address: tuple[str, int]) -> list[float]:
    def request(s: socket.socket, what: bytes) -> None:
        s.sendall(what)
        if what in b"du":
            _transfer(s, sends=what == b"u")
        if s.recv(1) != what:
            raise ConnectionError("wrong answer")

    def connect() -> None:
        with socket.create_connection(address) as s:
            request(s, b"e")

    def rate(work: Callable[[], None]) -> float:
        began, count = time.perf_counter(), 0
        while (took := time.perf_counter() - began) < seconds:
            work()
            count += 1
        return count / took

    connections = rate(connect)
    with socket.create_connection(address) as s:
        s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        echoes, downloads, uploads = rate(lambda: request(s, b"e")), rate(lambda: request(s, b"d")), rate(lambda: request(s, b"u"))
    return [connections, 1e6 / echoes, _CHUNKS * downloads, _CHUNKS * uploads]


def measure(quick: bool) -> Results:
    """Measure each way in interleaved rounds, in a lab of its own. Raises :class:`mig.errors.MigError`."""
    program = [sys.executable, "-m", "omdev.bench.service"]
    with lab.up("--cpus", "2") as nodes:
        front, server, client = nodes.nodes
        address = f"{front.addr.rpartition('.')[0]}.100"
        enter.spawn(nodes, server, [*program, "serve"])
        for node, shown in ((front, " n1 "), (server, "n2 100%")):
            lab.run(nodes, node, "mosctl", "service", "add", "bench", address, str(_PORT))
            lab.run(nodes, front, "sh", "-c", f"{_UNTIL} '{shown}'; sleep 1")
        lab.run(nodes, front, "sh", "-ec", _PROXY.format(tree=_UNPACKED, proxy=_PROXY_PORT, addr=server.addr, port=_PORT))
        targets = {DIRECT: f"{server.addr}:{_PORT}", OURS: f"{address}:{_PORT}", HAPROXY: f"{front.addr}:{_PROXY_PORT}"}
        results: Results = {way: [] for way in WAYS}
        for _ in range(1 if quick else 5):
            for way, target in targets.items():
                results[way].append(json.loads(lab.run(nodes, client, *program, "ask", "0.05" if quick else "0.4", target)))
    return results


def report(results: Results) -> str:
    """Return the medians as a Markdown table."""
    body = []
    for i, figure in enumerate(FIGURES):
        medians = {way: statistics.median(figures[i] for figures in results[way]) for way in WAYS}
        body.append([figure, *(f"{median:,.0f}" for median in medians.values()), f"{medians[OURS] / medians[HAPROXY]:.2f}"])
    return table.table(["measurement", *WAYS, "ours ÷ HAProxy"], body)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        _serve()
    else:
        host, _, port = sys.argv[3].partition(":")
        print(json.dumps(_ask(float(sys.argv[2]), (host, int(port)))))
