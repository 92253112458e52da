"""Standby: an agent and a keeper outlive their guest, and serve the next one of the same user, home and host.

Between them stay the file server, the relays and the mount, and with that the host's page cache. They serve one guest at a time, so locks,
open files and failures are never shared. A helper stands by only if it can prove that nothing else of its guest is left; otherwise it
exits, which releases everything. omdiscd's side is :mod:`omdiscd.guests.idle`.
"""

from __future__ import annotations

import contextlib
import gc
import hashlib
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping

from mig import losses, process_names, spawn, wire
from mig.kernel import libc, priority, procfs
from mig.kernel.ready import readable
from mig.messages.migration import KeepersRequest
from mig.messages.standby import Idle, Mounted, Wake
from mig.model import NodeInfo

log = logging.getLogger(__name__)

OPTION = "--standby-fd"
"""The option with a helper's socket to omdiscd. Without it, the helper exits with its guest."""
KEY = "--standby-key"
"""The option with an agent's key (:func:`agent_key`)."""
NAME = process_names.STANDBY
_PACKET, _FDS = 1 << 17, 8
_THREADS_S = 1.0
"""Seconds for which a helper waits for its guest's last threads. Those that close a netfilter socket or a tracepoint take some 50 ms."""


def agent_key(pid: int, home: NodeInfo, host: NodeInfo) -> str:
    """Return the key of the agents that may serve process ``pid`` on ``host``; "" if it needs a new one."""
    try:
        status = procfs.status(pid)
    except ProcessLookupError:
        return ""
    if 0 in status.uids or home.id == host.id:
        return ""
    return _digest(status.uids, status.gids, sorted(status.groups), home.addr, host.id, host.addr, host.boot)


def keeper_key(request: KeepersRequest, mount: str) -> str:
    """Return the key of the keeper that has this mount of home's files, for the guest of ``request``; "" if that needs a new one."""
    facts = request.facts
    if not mount or request.kind != "remote" or request.saves or request.network is None or not request.home_decides:
        return ""
    if facts.groups is None or facts.rights.caps or facts.sandbox is not None:
        return ""
    return _digest(request.home.id, facts.uid, facts.gid, sorted(facts.groups), mount)


def _digest(*about: object) -> str:
    return hashlib.sha256(repr(about).encode()).hexdigest()[:32]


class Standby:
    """A helper's socket to omdiscd. Create it first, because the descriptors that are open then may stay so.

    ``given`` is the helper's command line, and ``of_guest`` are the options with descriptors that belong to its first guest.
    """

    def __init__(self, given: dict[str, str], *of_guest: str) -> None:
        self._sock = socket.socket(fileno=int(given[OPTION])) if OPTION in given else None
        if self._sock is not None:
            self._sock.set_inheritable(False)
        self._own = _descriptors() - {int(given[option]) for option in of_guest if option in given}

    @property
    def is_offered(self) -> bool:
        """Whether omdiscd may want this helper for another guest."""
        return self._sock is not None and not readable(self._sock, seconds=0)

    def announce(self, mount: str) -> None:
        """Tell omdiscd which mount of home's files this keeper has."""
        if self._sock is not None:
            with contextlib.suppress(ConnectionError):
                self._sock.send(wire.dumps(Mounted(mount=mount).to_map()))  # atomic: a packet

    def wait(
        self, key: str, *, fds: Collection[int], children: Collection[int], threads: Collection[str], until: Collection[int],
        serve: Mapping[int, Callable[[], None]] | None = None,
    ) -> dict[str, str] | None:  # fmt: skip
        """Wait for the next guest, and return the command line for it. Return None if the helper is to exit.

        ``fds``, ``children`` and ``threads`` (by name) are what the helper keeps on purpose. The standby ends when one of ``until`` is
        readable. ``serve`` has what to call when one of its descriptors is.
        """
        if self._sock is None or not key:
            return None
        if left := self._leftovers(fds, children, threads):
            log.info("no standby, because the guest has left %s", ", ".join(left))
            return None
        module, name = sys.argv[0], procfs.comm(os.getpid())
        priority.ordinary()
        libc.set_name(NAME)
        spawn.set_title([sys.executable, "-m", __name__])
        try:
            self._sock.send(wire.dumps(Idle(key=key).to_map()))  # atomic: a packet
            serve = serve or {}
            while serve.keys() >= set(ready := readable(self._sock.fileno(), *until, *serve)):
                serve[ready[0]]()
            if self._sock.fileno() not in ready:
                self._sock.shutdown(socket.SHUT_RD)  # omdiscd's next send fails; what it has sent is still served
            packet, received, _, _ = socket.recv_fds(self._sock, _PACKET, _FDS)
        except ConnectionError:
            return None
        if not packet:
            return None
        wake = Wake.from_map(wire.unpack(packet))
        out, *rest = received
        for fd in (1, 2):
            os.dup2(out, fd)
        os.close(out)
        logging.root.handlers.clear()
        spawn.inherit(wake.env, (), ())
        given = wake.options | {option: str(fd) for option, fd in zip(wake.fds, rest, strict=True)}
        libc.set_name(name)
        spawn.set_title([sys.executable, "-m", module, *(word for pair in given.items() for word in pair)])
        return given

    def _leftovers(self, fds: Collection[int], children: Collection[int], threads: Collection[str]) -> list[str]:
        """Describe what this process still has of its last guest."""
        deadline = time.monotonic() + _THREADS_S
        others = [t for t in threading.enumerate() if t is not threading.current_thread() and t.name not in threads]
        for thread in others:
            thread.join(max(0.0, deadline - time.monotonic()))
        gc.collect()  # a finalizer must not run beside the next guest
        left = [f"the thread {t.name}" for t in others if t.is_alive()]
        left += [f"the process {pid}" for pid in procfs.children(os.getpid()) if pid not in children]
        while (unknown := _descriptors() - self._own - set(fds)) and not left and time.monotonic() < deadline:
            time.sleep(0.01)  # a thread that stays may be reading a file
        for fd in unknown:
            with contextlib.suppress(FileNotFoundError):
                left.append(f"a descriptor of {os.readlink(f'/proc/self/fd/{fd}')}")
        return left + ["an unhandled error"] * losses.has_unhandled() + losses.take() + losses.take_warnings()


def _descriptors() -> set[int]:
    return {int(fd) for fd in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{fd}")}  # without the listing's own
