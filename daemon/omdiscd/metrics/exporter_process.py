"""Runs the exporter (:mod:`omtools.metrics.exporter`) while ``metrics_listen`` is set.

omdiscd opens the listening socket, but never reads from it. A failure of the exporter is logged and retried, and does not stop omdiscd.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
import subprocess
import sys
import time

from mig.config import METRICS_PORT, Config, split_address
from mig.kernel import ports
from mig.tasks import beat

log = logging.getLogger(__name__)

MODULE = "omtools.metrics.exporter"
_RETRY_S = 5.0
"""Minimum seconds between two starts with the same setting."""


class ExporterProcess:
    """The supervisor of the exporter. It follows ``config``, which a reload changes in place, and keeps its PID in ``helpers``."""

    def __init__(self, config: Config, helpers: set[int]) -> None:
        self._config, self._helpers = config, helpers
        self._setting = ""
        self._child: subprocess.Popen[bytes] | None = None
        self._next_start = 0.0
        self._failure = ""

    async def run(self) -> None:
        """Supervise the exporter until cancelled, and then kill it."""
        try:
            while True:
                self._reconcile()
                await beat(1)
        finally:
            self._stop()

    def _reconcile(self) -> None:
        if self._setting != self._config.metrics_listen:
            self._stop()
            self._setting, self._next_start, self._failure = self._config.metrics_listen, 0.0, ""
        if self._child is not None and (status := self._child.poll()) is not None:
            self._stop()
            self._report(f"the exporter has exited with status {status}")
        if self._setting and self._child is None and time.monotonic() >= self._next_start:
            self._next_start = time.monotonic() + _RETRY_S
            self._start(*split_address(self._setting, METRICS_PORT))

    def _start(self, addr: str, port: int) -> None:
        family = socket.AF_INET6 if ":" in addr else socket.AF_INET
        try:
            with socket.socket(family, socket.SOCK_STREAM) as listener:
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                if family == socket.AF_INET6:
                    listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
                listener.bind((addr, port))
                listener.listen()
                # Its standard input ends when omdiscd dies, and the exporter then exits.
                self._child = subprocess.Popen(
                    [sys.executable, "-m", MODULE, str(listener.fileno())], stdin=subprocess.PIPE, pass_fds=[listener.fileno()], cwd="/",
                    env={k: v for k, v in os.environ.items() if k != "NOTIFY_SOCKET"}, start_new_session=True,
                )  # fmt: skip
        except OSError as e:
            holders = ", ".join(ports.holders(port)) if e.errno == errno.EADDRINUSE else ""
            self._report(f"the exporter cannot listen on {addr} port {port}: {f'{holders} has it' if holders else e.strerror}")
        else:
            self._helpers.add(self._child.pid)
            log.info("metrics are served on %s port %d", addr, port)

    def _report(self, failure: str) -> None:
        if failure != self._failure:
            log.error("%s; retrying every %g s", failure, _RETRY_S)
        self._failure = failure

    def _stop(self) -> None:
        if self._child is not None:
            with self._child:  # closes the pipe, and reaps
                self._child.kill()
            self._helpers.discard(self._child.pid)
            self._child = None
