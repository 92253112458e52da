"""The exporter (``python -m omtools.metrics.exporter FD``): serves ``/metrics`` and ``/targets`` on the listening socket FD.

omdiscd starts it (:mod:`omdiscd.metrics.exporter_process`), and it exits when its standard input ends. It becomes ``nobody`` before it
accepts a connection, but after its imports, because that user may be unable to read the installation. The only request that it ever sends
to omdiscd is ``metrics``, and nothing that a client sends is part of it.
"""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import socket
import socketserver
import sys
import threading
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any

from mig import process_names
from mig.errors import MigError
from mig.kernel import libc, priority
from mig.messages.metrics import AskMetrics, Metrics
from omtools.client import Client, Lost
from omtools.metrics import discovery, exposition

MAX_CONNECTIONS = 32
"""Beyond this many, the oldest connection is closed, so that idle clients cannot keep Prometheus out."""
_CACHE_S = 0.5
"""Seconds for which omdiscd's answer is reused. This bounds the load that clients can put on omdiscd."""
_IDLE_S = 10.0
_NOBODY = 65534
_PR_SET_NO_NEW_PRIVS = 38
_TEXT = "text/plain; charset=utf-8"


class Server(socketserver.ThreadingMixIn, socketserver.TCPServer):
    """The HTTP server on ``listener``, with a thread for each connection."""

    daemon_threads = True

    def __init__(self, listener: socket.socket) -> None:
        socketserver.BaseServer.__init__(self, listener.getsockname(), Handler)  # TCPServer's would create a socket
        self.socket = listener
        self._connections: list[socket.socket] = []
        self._lock = threading.Lock()
        self._cached: Metrics | str = ""
        self._expires = 0.0

    def metrics(self) -> Metrics | str:
        """Return omdiscd's report, or the reason why there is none."""
        with self._lock:
            if time.monotonic() >= self._expires:
                try:
                    with Client() as client:
                        self._cached = client.call(AskMetrics.op)["metrics"]
                except (MigError, Lost, OSError) as e:
                    self._cached = str(e)
                self._expires = time.monotonic() + _CACHE_S
            return self._cached

    def process_request(self, request: Any, client_address: Any) -> None:
        self._connections = [c for c in self._connections if c.fileno() >= 0]
        if len(self._connections) >= MAX_CONNECTIONS:
            with contextlib.suppress(OSError):  # its thread has just closed it
                self._connections.pop(0).shutdown(socket.SHUT_RDWR)
        self._connections.append(request)
        super().process_request(request, client_address)

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError):  # a client that disconnects must not fill omdiscd's log
            super().handle_error(request, client_address)


class Handler(BaseHTTPRequestHandler):
    """The handler of one connection. Its base class refuses every method but GET."""

    server: Server
    timeout = _IDLE_S

    def do_GET(self) -> None:
        """Answer a request for the metrics or the targets."""
        path = self.path.partition("?")[0]
        if path not in ("/metrics", "/targets"):
            self._reply(HTTPStatus.OK if path == "/" else HTTPStatus.NOT_FOUND, _TEXT, b"openMosix exporter: see /metrics and /targets\n")
        elif isinstance(metrics := self.server.metrics(), str):
            self._reply(HTTPStatus.SERVICE_UNAVAILABLE, _TEXT, f"{metrics}\n".encode(errors="replace"))
        elif path == "/metrics":
            self._reply(HTTPStatus.OK, exposition.CONTENT_TYPE, exposition.render(metrics))
        else:
            groups = discovery.targets(metrics["nodes"], *self.server.socket.getsockname()[:2])
            self._reply(HTTPStatus.OK, "application/json", json.dumps(groups).encode())

    def _reply(self, status: HTTPStatus, content_type: str, body: bytes) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.connection.sendall(body)

    def version_string(self) -> str:
        return "openmosix-exporter"

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing: standard error is omdiscd's log, and the clients are not authenticated."""


def drop_privileges() -> None:
    """Become ``nobody`` for good, without supplementary groups and at ordinary priority."""
    try:
        user = pwd.getpwnam("nobody")
        uid, gid = user.pw_uid, user.pw_gid
    except KeyError:
        uid = gid = _NOBODY
    priority.ordinary()
    libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    os.setgroups([])
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)


def main() -> int:
    """Serve until standard input ends."""
    server = Server(socket.socket(fileno=int(sys.argv[1])))
    drop_privileges()
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    server.serve_forever(poll_interval=3600)
    return 0


def _exit_with_parent() -> None:
    os.read(0, 1)
    os._exit(0)


if __name__ == "__main__":
    process_names.run_main(main)
