"""Accept and authenticate the file server's connections.  Each begins with a greeting: token, kind, mount id."""

from __future__ import annotations

import contextlib
import errno
import hmac
import logging
import socket
import threading
import time
from collections.abc import Callable

from mig import timeouts, wire
from mig.homefs import protocol as p
from mig.os_errors import shortage
from mig.trust import listening
from mig.trust.links import Resumed
from mig.trust.rejected_peers import Strangers

log = logging.getLogger(__name__)

GREETERS = 64
"""Maximum number of connections that have not sent their greeting yet.  Further ones are dropped, so strangers cannot exhaust threads."""
SEND_BUFFER = 4 << 20
"""Socket send buffer in bytes: four replies of the largest size, so that a thread can take the next request while a reply is in flight."""
SO_SNDBUFFORCE = 32


class Acceptor:
    """Gives each connection a thread, which calls ``serve(socket, source, kind, mount)`` if the peer knows ``token``.

    ``secure`` wraps a socket in TLS.
    """

    def __init__(
        self, token: bytes, secure: Callable[[socket.socket], socket.socket] | None, serve: Callable[[socket.socket, str, bytes, str], None]
    ) -> None:
        self.token, self._secure, self._serve = token, secure, serve
        self.strangers = Strangers()
        self._greeting = threading.BoundedSemaphore(GREETERS)

    def run(self, listener: socket.socket) -> None:
        """Accept connections until ``listener`` is shut down."""
        while True:
            try:
                s, (source, *_) = listener.accept()
            except OSError as e:
                if e.errno in (errno.EINVAL, errno.EBADF):  # shut down
                    return
                if e.errno in (errno.ECONNABORTED, errno.EINTR):
                    continue
                if not shortage(e):
                    raise
                time.sleep(0.1)
                continue
            if self._greeting.acquire(blocking=False):
                with contextlib.suppress(RuntimeError):  # no thread: that move fails, and the next one is served
                    threading.Thread(target=self._greet, args=(s, listening.plain(str(source))), name="homefs", daemon=True).start()
                    continue
                self._greeting.release()
            s.close()

    def _greet(self, s: socket.socket, source: str) -> None:
        with contextlib.ExitStack() as held:
            held.enter_context(s)
            try:
                if self._secure is not None:
                    s = held.enter_context(self._secure(s))
                s.settimeout(timeouts.GREETING())
                token, kind, mount_id = p.GREETING.unpack(wire.recv_exact(s, p.GREETING.size))
            except Resumed:
                log.info("%s has resumed an earlier connection", source)
                return
            except (OSError, EOFError) as e:
                self.strangers.say(log, source, f"connections are rejected: {e or 'no greeting in time'}")
                return
            finally:
                self._greeting.release()
            if not hmac.compare_digest(token, self.token) or kind not in (p.REQUESTS, p.NOTIFICATIONS):
                self.strangers.say(log, source, "connections are rejected: they do not know the token")
                return
            s.settimeout(None)
            tune(s)
            self._serve(s, source, kind, mount_id.hex())


def tune(s: socket.socket) -> None:
    """Tune a socket like :func:`wire.tune`, and force a large send buffer if we have CAP_NET_ADMIN.

    Plain SO_SNDBUF is capped by net.core.wmem_max and disables autotuning, so it is no fallback.
    """
    if s.family in (socket.AF_INET, socket.AF_INET6):
        wire.tune(s)
    try:
        s.setsockopt(socket.SOL_SOCKET, SO_SNDBUFFORCE, SEND_BUFFER)
    except PermissionError:
        pass
