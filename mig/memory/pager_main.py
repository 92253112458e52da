"""The pager's process, ``python -m mig.memory.pager_main CONTROL``, which the keeper starts before the cell.

The protocol on CONTROL is in :mod:`mig.messages.pager`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import select
import signal
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any

from mig import faults, logs, process_names, timeouts, wire
from mig.faults import Fault, InjectedFault
from mig.kernel import libc, portable, uffd
from mig.memory.pager import fd_holder
from mig.memory.pager.eventlog import EventLog
from mig.memory.pager.pager import Pager
from mig.memory.pager.time_slices import TimeSlicer
from mig.messages import pager as messages
from mig.messages.message import Message, read
from mig.messages.pages import Greeting
from mig.trust import direct, links
from mig.trust.direct import Connection

log = logging.getLogger(__name__)

REFUSED = 3.0
"""Seconds of refused connections after which the page source counts as gone: its machine responds, but nothing listens."""
REFUSED_ELSEWHERE = 30.0
"""The same timeout if the source's node has changed its address, because it listens there only after noticing the change."""
RETRY = 0.25
LATE = 60.0
"""Seconds to keep trying to tell an unreachable source that its memory is no longer needed."""


def _connect(start: messages.Begin, addr: str) -> tuple[Connection, Connection]:
    pair, key = [], start.token if start.signs else None
    for role in ("demand", "push"):
        s = direct.dial(start.node, addr, start.port, key, timeout=timeouts.PAGER_CONNECTS(), dead_after=timeouts.SILENCE())
        wire.send(s, **Greeting(token=start.token, role=role, marks=uffd.poisons()).to_map())
        pair.append(s)
    return pair[0], pair[1]


def _layout(processes: list[Any]) -> list[tuple[int, int, list[tuple[int, int]]]]:
    return [(int(i), int(p), [(int(a), int(b)) for a, b in ranges]) for i, p, ranges in processes]


class Process:
    """The pager's process: its connections to the keeper and the page source, and its fd holders."""

    def __init__(self, control: socket.socket) -> None:
        self.control = control
        self.start = messages.Begin.from_map(wire.recv(control))
        self.cell = Path(self.start.cell)
        self.holders: dict[int, int] = {}  # pid by pidfd
        self.pairs: queue.SimpleQueue[tuple[Connection, Connection] | str] = queue.SimpleQueue()
        self.gone = False  # the source
        self.has_layout = bool(self.start.adopt)  # until then the move cannot be committed, so the source needs no release
        self.placed = self.released = False
        self.bell, self.ring = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)

    def run(self) -> None:
        """Serve faults until all memory is installed or the keeper ends the transfer."""
        adopt = self.start.adopt
        listener = None if adopt else socket.socket(socket.AF_UNIX)
        events = EventLog()
        pager = Pager(listener, self.say, self._reconnect, events)
        pair = None
        try:
            if listener is not None:
                pair = self._first_pair()
                listener.bind(self.start.socket)
                listener.listen(1)
            if adopt:
                pager.guest.layout(_layout(adopt.processes))
                old = EventLog(libc.pidfd_getfd(adopt.guardian, adopt.log))
                pager.take_over(adopt.guardian, old, whole=adopt.whole)
            while len(self.holders) < fd_holder.COUNT:
                self._start_holder()
        except (OSError, EOFError, KeyError) as e:
            self.say(messages.Failed(error=str(e) or type(e).__name__))
            return
        if pair is not None:
            pager.connected(*pair)
        else:
            self._reconnect()  # a replacement outlasts an outage; even with all memory, it may still have to release the source
        for fd in self.holders:
            pager.poll.register(fd, select.EPOLLIN)
        faults.reach_blocking(Fault.BEFORE_CONNECTED)
        self.say(messages.Connected(guardians=list(self.holders.values()), log=events.fd))
        if adopt and adopt.pushing:
            pager.start_push()
        try:
            self._loop(pager)
        except (OSError, EOFError, InjectedFault):
            log.exception("the pager has failed; the fd holders keep the guest's memory registered")
            os._exit(1)
        for fd in self.holders:
            with contextlib.suppress(ProcessLookupError):
                portable.pidfd_send_signal(fd, signal.SIGKILL)

    def _start_holder(self) -> int:
        """Start another fd holder, and return its pidfd."""
        pid = fd_holder.start(self.start.keeper, self.cell)
        fd = portable.pidfd_open(pid)
        self.holders[fd] = pid
        return fd

    def _replace_holder(self, pager: Pager, fd: int) -> None:
        """Replace the dead fd holder whose pidfd is ``fd``."""
        fresh = self._start_holder()
        pager.poll.register(fresh, select.EPOLLIN)
        pager.poll.unregister(fd)
        os.close(fd)
        os.waitpid(self.holders.pop(fd), 0)
        log.warning("an fd holder died; %d replaces it", self.holders[fresh])
        self.say(messages.Guardians(pids=list(self.holders.values())))

    def _first_pair(self) -> tuple[Connection, Connection]:
        return _connect(self.start, self._addr())

    def _addr(self) -> str:
        """Return the current address of the source's node."""
        return links.addresses().of(self.start.node) or self.start.addr

    def say(self, m: Message) -> None:
        """Send a message to the keeper, ignoring errors: the fd holders deal with a dead keeper."""
        with contextlib.suppress(OSError):
            wire.send(self.control, **m.to_map())

    def _loop(self, pager: Pager) -> None:
        pager.poll.register(self.control, select.EPOLLIN)
        pager.poll.register(self.bell, select.EPOLLIN)
        reported = 0.0
        half, whole, turns = 0, pager.whole, TimeSlicer()
        while not (pager.finished() and self._released(pager)):
            fds = pager.ready(1.0 if pager.idle else turns.rest() if pager.pushing else 0)
            if self.control.fileno() in fds and not self._handle_command(pager):
                fd_holder.end(self.cell)  # the keeper died: nothing may run any more when the userfaultfds are closed
                return
            for fd in [fd for fd in fds if fd in self.holders]:
                self._replace_holder(pager, fd)
            if self.bell in fds:
                os.read(self.bell, 64)
                self._reconnected(pager)
            pager.step(fds)
            half = half or (pager.missing // 2 if faults.enabled and pager.pushing else 0)
            if half and pager.missing < half:
                faults.reach_blocking(Fault.MID_POSTCOPY)
                half = -1
            if pager.whole and not whole and faults.enabled:
                faults.reach_blocking(Fault.BEFORE_PLACED)
            whole = pager.whole
            if pager.pushing and time.monotonic() - reported > 1:
                reported = time.monotonic()
                self.say(messages.Missing(bytes=pager.missing, silent=pager.silent))
        pager.finish()
        self._linger(pager)

    def _released(self, pager: Pager) -> bool:
        """Report once that all pages are installed, and return whether the keeper has closed its userfaultfds. Faults are served until
        then.
        """
        if not self.placed:
            self.placed = True
            self.say(messages.Placed())
        return self.released or pager.over

    def _handle_command(self, pager: Pager) -> bool:
        try:
            m = read(wire.recv(self.control), *messages.ORDERS)
        except (EOFError, OSError):
            return False
        match m:
            case messages.Layout():
                pager.guest.layout(_layout(m.processes))
                self.has_layout = True
            case messages.Push():
                pager.start_push()
            case messages.KnownWhole():
                if not pager.release_source():
                    self._reconnect()
            case messages.LetGo():
                self.released = True
            case messages.End():
                pager.over = True
        return True

    def _linger(self, pager: Pager) -> None:
        """Read and discard the source's last frames, so that closing does not reset the connection and lose our final message."""
        s = pager.push.sock if pager.push is not None and pager.released else self._again(pager)
        if s is None:
            return
        s.settimeout(5)
        with contextlib.suppress(OSError):
            s.shutdown(socket.SHUT_WR)
            while s.recv(1 << 20):
                pass

    def _again(self, pager: Pager) -> Connection | None:
        """Release the source over a new connection, if the old one was lost after all memory had arrived."""
        if pager.released or not self.has_layout:
            return None
        pair: tuple[Connection, Connection] | str = ""
        with contextlib.suppress(queue.Empty):
            pair = "" if self.gone else self.pairs.get(timeout=LATE)
        if isinstance(pair, str):
            return None
        pager.release_source(pair[1])
        return pair[1]

    # -- connections -----------------------------------------------------------------------------------------------------------

    def _reconnect(self) -> None:
        threading.Thread(target=self._keep_trying, daemon=True).start()

    def _keep_trying(self) -> None:
        refused = 0.0
        while True:
            try:
                self.pairs.put(self._first_pair())
                break
            except ConnectionRefusedError:
                refused = refused or time.monotonic()
                if time.monotonic() - refused > (REFUSED if self._addr() == self.start.addr else REFUSED_ELSEWHERE):
                    self.pairs.put("the source of its memory is gone")
                    break
            except (OSError, EOFError, TimeoutError) as e:
                refused = 0.0
                log.info("the page source cannot be reached: %s", e or type(e).__name__)
            time.sleep(RETRY)
        os.write(self.ring, b"x")

    def _reconnected(self, pager: Pager) -> None:
        while not self.pairs.empty():
            match self.pairs.get():
                case str(why) if pager.whole:
                    log.info("%s, but all memory has arrived", why)
                    self.gone = True
                case str(why):
                    self.say(messages.Lost(why=why))
                    self.gone = True
                case pair if pager.whole:
                    pager.release_source(pair[1])
                    for s in pair:
                        s.close()
                case pair:
                    log.info("connected to the page source again, %d bytes are missing", pager.missing)
                    pager.connected(*pair)


def main() -> None:
    """Run one pager."""
    logs.to_stderr(who="pager")
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    faults.enabled = os.environ.get("MIG_FAULTS") == "1"
    Process(socket.socket(fileno=int(sys.argv[1]))).run()


if __name__ == "__main__":
    process_names.run_main(main)
