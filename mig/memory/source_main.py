"""The page source of one move, ``python -m mig.memory.source_main CONTROL LISTENER``: a helper of the source's agent or keeper.

The helper has no state that its death could lose. The memory is in the frozen process, read through descriptors of /proc/PID/mem that
pin the address space even across an exec. The pager knows what has arrived. The listener belongs to the parent, which restarts a dead
helper.

The protocol with the parent is in :mod:`mig.messages.page_source`, and that with the pager in :mod:`mig.messages.pages`.
"""

from __future__ import annotations

import hmac
import logging
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Mapping
from typing import NamedTuple

from mig import faults, logs, process_names, timeouts, wire
from mig.faults import Fault
from mig.kernel import libc
from mig.memory import frames
from mig.memory.frames import CHUNK, PAGE, Kind, Range
from mig.memory.ranges import subtract
from mig.memory.source import on_disk, precopy, tracking
from mig.memory.source.final_copy import CopyBuffer, PageCopy, copy, copy_ahead
from mig.memory.source.fingerprints import Fingerprints, Part
from mig.memory.source.push_order import WIDEST
from mig.memory.source.pusher import Memory, MemoryLost, Pusher, Served
from mig.memory.source.send_queue import SendQueue, hot_last
from mig.memory.source.sender import Sender
from mig.memory.source.store import Store
from mig.messages import pages
from mig.messages.message import Message, read
from mig.messages.page_source import ORDERS, All, Begin, Done, Failed, FromDisk, Layout, Lost, Rounds, Saved, Standing
from mig.trust import direct
from mig.trust.direct import Connection

log = logging.getLogger(__name__)

SEND_BUFFER, EARLY_BUFFER = 64 << 10, 512 << 10
"""Socket buffer sizes in bytes, after and before the freeze. Buffered data delays demanded pages, or before the freeze the images."""
SWITCH = 0.0002
"""The interpreter's thread switch interval in seconds. It is short because a demanded page needs the GIL three times."""
AHEAD = 512 << 10
"""Bytes of the hottest pages that are sent during the restore, because the guest needs them at once. They take 4 ms at 1 Gbit/s; more
would delay the images.
"""
_HANDSHAKES = 64
"""The maximum number of concurrent TLS handshakes, each of which has a thread."""
_ZERO = bytes(PAGE)
_ROOM = 1.5
"""The size of a checkpoint's copy buffer, as a multiple of the dirty bytes in the last scan."""


class Plan(NamedTuple):
    """The work of post-copy: the ``empty`` ranges to announce as zero, and the queue of pages to send."""

    empty: list[Range]
    todo: SendQueue


class PageServer:
    """Serves the memory of one frozen tree."""

    def __init__(self, control: socket.socket, listener: socket.socket, token: bytes) -> None:
        self.control, self.listener, self.token = control, listener, token
        self.frozen: dict[int, Memory] = {}
        self.memories: Mapping[int, Served] = self.frozen
        self.processes: list[precopy.Process] = []
        self.ahead: dict[int, PageCopy] = {}  # of a checkpoint, while CRIU dumped
        self.copies: dict[int, PageCopy] = {}
        self.tracker: precopy.Tracker = precopy.NoTracking()
        self.todo = SendQueue(())
        self.lock = threading.Lock()
        self.handshakes = threading.Semaphore(_HANDSHAKES)
        self.ready = threading.Event()
        self.marked = threading.Event()
        self.current: list[Range] = []  # of the store, told to the destination
        self.plan: Plan | None = None  # for the connection that filled the store
        self.filled: Store | None = None
        self.had: Fingerprints | None = None  # what home has of a checkpoint
        self.room: CopyBuffer | None = None
        self.push_conn: Connection | None = None
        self.sender: Sender | None = None
        self.connected = threading.Event()
        self.sent = 0
        self.zeros = 0
        self.ended = False

    def run(self) -> None:
        """Handle the parent's commands until it closes the control socket."""
        threading.Thread(target=self._accept, daemon=True).start()
        while True:
            try:
                m = read(wire.recv(self.control), *ORDERS)
            except (EOFError, OSError):
                os._exit(0)
            match m:
                case Layout():
                    self._layout(m)
                case Standing() if self.room is not None:
                    self.ahead = copy_ahead(self.tracker, self.room)
                case FromDisk():
                    self._from_disk(m)
                case Saved():
                    for process, addr, page in m.pages:
                        self.frozen[int(process)].saved[int(addr)] = bytes(page)
                    self._report(Done())
                case Rounds():
                    threading.Thread(target=self._rounds, args=(m,), daemon=True).start()

    def _report(self, m: Message) -> None:
        with self.lock:
            wire.send(self.control, **m.to_map())

    # -- before the freeze -----------------------------------------------------------------------------------------------------

    def _rounds(self, m: Rounds) -> None:
        processes = [precopy.Process(int(i), int(p), [(int(a), int(b)) for a, b in r]) for i, p, r in m.processes]
        try:
            if not self.connected.wait(m.wait_s or timeouts.PAGER()):
                raise OSError("the destination's pager has not connected")
            if (sender := self.sender) is None:
                raise OSError("the connection to the destination's pager is lost")
            self.filled = Store(sender)
            self.tracker = tracking.start(
                processes, self.filled, limit_bps=m.limit_bps, max_rounds=m.max_rounds, to_the_end=m.to_the_end, known=self.had
            )
            done = self.tracker.rounds()
            if self.had is not None:
                self.room = CopyBuffer(round(_ROOM * self.tracker.last()))
        except OSError as e:
            self._report(Failed(error=str(e)))
        except Exception as e:  # whoever waits for us must not wait for ever
            log.exception("pre-copy")
            self._report(Failed(error=f"{type(e).__name__}: {e}"))
        else:
            self._report(Done(rounds=done.rounds, wire=done.wire, bytes=done.bytes, why=self.tracker.why))

    # -- from the freeze on ----------------------------------------------------------------------------------------------------

    def _layout(self, m: Layout) -> None:
        """Handle ``layout``: receive two descriptors for each process, and start serving its hidden ranges."""
        fds: list[int] = []
        while len(fds) < 2 * len(m.processes):
            _, some, _, _ = socket.recv_fds(self.control, 1, 64)
            if not some:
                raise EOFError("the descriptors of the frozen processes did not arrive")
            fds += some
        for n, (index, ranges) in enumerate(m.processes):
            known = [(int(a), int(b)) for a, b in ranges]
            self.frozen[int(index)] = Memory(fds[2 * n], fds[2 * n + 1], known, {int(a): bytes(p) for a, p in m.saved.get(index, ())})
        self.processes = [precopy.Process(int(i), int(p), self.memories[int(i)].ranges) for i, p in m.pids]
        if m.runs_on:
            self._copy()
            return
        self.ready.set()
        threading.Thread(target=self._mark, daemon=True).start()
        self._report(Done())

    def _from_disk(self, m: FromDisk) -> None:
        processes = [(int(i), int(p), [(int(a), int(b)) for a, b in ranges]) for i, p, ranges in m.processes]
        try:
            self.memories = on_disk.load(m.directory, processes)
        except MemoryLost as e:
            self._report(Failed(error=str(e)))
            return
        self.ready.set()
        self.marked.set()
        self._report(Done())

    def _copy(self) -> None:
        """Copy a checkpoint's dirty pages, and serve only the copy, because the processes resume as soon as we reply."""
        try:
            self.copies, self.current = copy(self.processes, self.tracker, self.memories, self.room, self.ahead)
        except OSError as e:
            self._report(Failed(error=e.strerror or str(e)))
            return
        except MemoryLost as e:
            self._report(Failed(error=str(e)))
            return
        self._report(Done(bytes=sum(c.bytes for c in self.copies.values())))
        for m in self.frozen.values():
            m.close()
        self.plan = Plan([], SendQueue([Range(i, a, b) for i, c in self.copies.items() for a, b in c.copied()]))
        self.ready.set()
        threading.Thread(target=self._tell_current, daemon=True).start()

    def _tell_current(self) -> None:
        try:
            self.tracker.close()  # first: the next to track them may be a move
            self._note_current()
        except OSError:
            pass  # that connection is broken: home gives the checkpoint up
        finally:
            self.marked.set()

    def _note_current(self) -> None:
        assert self.filled is not None
        push = Pusher(self.filled.sender, self.tracker.known, self.memories)
        for r in hot_last(self.current, self.tracker.hot()):  # what is told last gets to its place first
            push.note(Kind.STORED, r.process, r.start, r.end)
        push.flush()

    def _mark(self) -> None:
        """During the restore, announce the current pages of the page store, so that the first faults find them there.

        Also plan the push order now, which takes a tenth of a second if memory is fragmented.
        """
        try:
            if self.filled is not None:
                self.current = self.tracker.current(self.processes)
                self._note_current()
                self.plan = self._planned(self._everything(), self.current)
                if not self._send_ahead(self.filled, self.plan.todo):
                    self.plan = None
        except (OSError, MemoryLost):
            self.plan = None  # that connection is broken, and what it carried does not count
        finally:
            self.marked.set()

    def _send_ahead(self, store: Store, todo: SendQueue) -> bool:
        """Send the hottest missing pages to the page store, up to :data:`AHEAD` bytes. Return whether all of them could be read."""
        taken = sent = 0
        push = Pusher(store.sender, self.tracker.known, self.memories)
        while taken < AHEAD and (chunk := todo.take(min(AHEAD - taken, CHUNK))):
            for index, start, end in chunk:
                taken += end - start
                for at, contents in self.memories[index].read(start, end - start):
                    for part, a, b in self.tracker.known.split(index, at, contents, keep=True):
                        if part is not Part.SAME:
                            store.store(index, at + a, memoryview(contents)[a:b])
                    push.note(Kind.STORED, index, at, at + len(contents))
                    self.current.append(Range(index, at, at + len(contents)))
                    sent += len(contents)
        push.flush()
        return sent == taken

    def _everything(self) -> list[Range]:
        return [Range(i, a, b) for i, m in self.memories.items() for a, b in m.ranges]

    def _accept(self) -> None:
        while True:
            self.handshakes.acquire()  # the others wait in the backlog
            s, _ = self.listener.accept()
            try:
                threading.Thread(target=self._answer, args=(s,), daemon=True).start()
            except RuntimeError as e:  # the pager comes again
                log.warning("a connection from the pager is refused: %s", e)
                self.handshakes.release()
                s.close()

    def _answer(self, conn: socket.socket) -> None:
        try:
            conn.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, EARLY_BUFFER)
            s, _ = direct.answer(conn, self.token, dead_after=timeouts.SILENCE())
        except OSError as e:
            log.info("no connection from the pager: %s", e)
            return
        finally:
            self.handshakes.release()
        self._serve(s)

    def _serve(self, s: Connection) -> None:
        try:
            s.settimeout(timeouts.GREETING())
            hello = pages.Greeting.from_map(wire.recv(s))
            if not hmac.compare_digest(hello.token, self.token):
                raise wire.WireError("wrong token")
            s.settimeout(None)
            if hello.role == "push":
                old, self.push_conn, self.sender = self.push_conn, s, Sender(s)
                if old is not None:
                    _shut(old)  # its pager is dead, and an fd holder keeps the connection open
                if hello.key:
                    self.had = _known(s, hello)
                self.connected.set()
                self._push(s, marks=hello.marks)
            else:
                self._demand(s, marks=hello.marks)
        except MemoryLost as e:
            self._lost(str(e))
        except (OSError, EOFError, TypeError) as e:
            log.info("a connection from the pager was closed: %s", e or type(e).__name__)
        finally:
            if self.push_conn is s:
                self.push_conn = self.sender = None
            s.close()

    def _lost(self, why: str) -> None:
        if not self.ended:
            log.error("%s", why)
            self._report(Lost(why=why))

    def _demand(self, s: Connection, *, marks: bool) -> None:
        """Serve page requests on the demand connection, one at a time and uncompressed."""
        while True:
            addr, index = frames.REQUEST.unpack(wire.recv_exact(s, frames.REQUEST.size))
            self.ready.wait()
            memory = self.memories.get(index)
            if memory is None or addr % PAGE or not any(a <= addr < b for a, b in memory.ranges):
                raise wire.WireError(f"the pager requested an unknown page: {addr:#x} of process {index}")
            page = next((contents for _, contents in memory.read(addr, PAGE)), None)
            with self.lock:
                self.todo.fault(index, addr)
            if page is None:
                if not marks:
                    raise MemoryLost(f"the page at {addr:#x} is damaged, and the other node cannot mark one as such (Linux 6.6)")
                s.sendall(frames.note(Kind.DAMAGED, index, addr, addr + PAGE))
            elif page == _ZERO:
                s.sendall(frames.note(Kind.ZERO, index, addr, addr + PAGE))
            else:
                s.sendall(frames.data(Kind.DATA, index, addr, PAGE) + page)
                self.sent += PAGE

    def _push(self, s: Connection, *, marks: bool) -> None:
        """Wait for the pager's ``push`` request, then send all remaining pages."""
        while True:
            match read(wire.recv(s), pages.Push, pages.All):
                case pages.Push(missing=missing):
                    break
                case pages.All() as early:
                    self._all(early)
                    return
        if not self.copies:
            s.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
        self.ready.wait()
        began = time.monotonic()
        wanted = [Range(int(i), int(a), int(b)) for i, a, b in missing] if missing is not None else self._everything()
        sender = self.sender if self.sender is not None and self.sender.sock is s else Sender(s)
        filled = self.filled is not None and self.filled.sender is sender
        if self.copies and not filled:
            raise OSError("home has lost its copy of the pages; the guest keeps running")
        memories = self.copies or self.memories
        push = Pusher(sender, self.tracker.known if filled else Fingerprints(), memories, marks=marks)
        self._announce(push, wanted, filled=filled)
        todo = self.todo
        try:
            self._push_all(push, todo)
            last = read(wire.recv(s), pages.All)
        finally:
            self.sent, self.zeros = self.sent + push.bytes, self.zeros + push.zeros
        log.info("everything sent in %.2f s: %d bytes, %d of zeros", time.monotonic() - began, self.sent, self.zeros)
        if last is None:
            raise wire.WireError("the pager sent an unexpected message instead of its completion")
        self._all(last)

    def _push_all(self, push: Pusher, todo: SendQueue) -> None:
        half, size, faults_seen = todo.bytes // 2, CHUNK, todo.faults
        while chunk := self._take(todo, size):
            # Large chunks cost less CPU time, but delay the readahead after a fault.
            delays_guest = push.send(chunk) and todo.faults != faults_seen
            size, faults_seen = max(CHUNK, size // 2) if delays_guest else min(2 * size, WIDEST), todo.faults
            if half and faults.enabled and todo.bytes < half:
                faults.reach_blocking(Fault.MID_POSTCOPY)
                half = 0
            if _readable(push.sender.sock):
                return  # a last word: the guest has ended
        push.note(Kind.ALL)
        push.flush()

    def _take(self, todo: SendQueue, size: int) -> list[Range]:
        with self.lock:
            return todo.take(size)

    def _announce(self, push: Pusher, wanted: list[Range], *, filled: bool) -> None:
        """Announce the zero pages, and set up the send queue without them. ``filled`` says that this connection filled the page store."""
        self.marked.wait()
        plan, self.plan = self.plan, None
        if plan is None or not filled or wanted != self._everything():
            plan = self._planned(wanted, self.current if filled else [])
        for r in plan.empty:
            push.note(Kind.ZERO, r.process, r.start, r.end)
        push.flush()
        with self.lock:
            self.todo = plan.todo

    def _planned(self, wanted: list[Range], current: list[Range]) -> Plan:
        empty: list[Range] = []
        rest: list[Range] = []
        for index, m in self.memories.items():
            ranges = [(r.start, r.end) for r in wanted if r.process == index]
            full = [piece for start, end in ranges for piece in m.contents(start, end)]
            empty += [Range(index, a, b) for a, b in subtract(ranges, full)]
            rest += [Range(index, a, b) for a, b in subtract(full, [(r.start, r.end) for r in current if r.process == index])]
        return Plan(empty, SendQueue(rest, self.tracker.hot()))

    def _all(self, said: pages.All) -> None:
        self.ended = True
        self._report(All(bytes=self.sent, zeros=self.zeros, faults=said.faults))


def _known(s: Connection, hello: pages.Greeting) -> Fingerprints:
    """Receive the fingerprints of the pages that home already has for a checkpoint."""
    known = Fingerprints(hello.key)
    for _ in range(hello.known):
        for index, number, prints in pages.Known.from_map(wire.recv(s)).blocks:
            known.put(int(index), int(number), bytes(prints))
    return known


def _shut(s: Connection) -> None:
    try:
        s.shutdown(socket.SHUT_RDWR)
    except OSError:
        pass  # it is closed by its own thread


def _readable(s: Connection) -> bool:
    try:
        return bool(s.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except BlockingIOError:
        return False


def main() -> None:
    """Run one page source until its parent closes the control socket."""
    logs.to_stderr(who="page source")
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    libc.pdeathsig()
    faults.enabled = os.environ.get("MIG_FAULTS") == "1"
    control = socket.socket(fileno=int(sys.argv[1]))
    listener = socket.socket(fileno=int(sys.argv[2]))
    listener.setblocking(True)
    sys.setswitchinterval(SWITCH)
    begin = Begin.from_map(wire.recv(control))
    direct.prepare()
    PageServer(control, listener, begin.token).run()


if __name__ == "__main__":
    process_names.run_main(main)
