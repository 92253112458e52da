"""The pager, which serves the page faults of a guest during post-copy and installs the pages that arrive.

It is one loop in one thread, so the guest's events (:mod:`mig.memory.pager.guest_spaces`) and the installation of pages are strictly
ordered, as the rules in :mod:`mig.memory.ranges` require.

A page is installed once and never overwrites anything, because ``UFFDIO_COPY`` refuses a page that is present. A fault at an address
that is not missing concerns a page that was never written or was discarded, and gets a zero page.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import mmap
import os
import select
import socket
import struct
import time
from collections.abc import Callable

from mig import wire
from mig.kernel import uffd
from mig.memory import frames
from mig.memory.compression import DecompressionError
from mig.memory.frames import CHUNK, PAGE, RAW_LENGTH, Codec, Kind
from mig.memory.pager.eventlog import EventLog
from mig.memory.pager.guest_spaces import GuestSpaces
from mig.memory.pager.store import PageStore
from mig.memory.pager.stream import Frame, Stream, Unpacked, raw_length
from mig.memory.ranges import subtract
from mig.messages import pages
from mig.messages.message import Message
from mig.messages.pager import All, Forked, Lost, NoMemory, Restored, Whole
from mig.trust.direct import Connection

log = logging.getLogger(__name__)

FIN = 0x52535446
"""CRIU's final message on its socket, sent after every process has handed over its userfaultfd."""
FEED = 256 << 10
"""Bytes that are installed from the page store between two checks for faults."""
FRAMES = 32
"""Frames handled between two checks for faults, because one read may return thousands of tiny frames."""
WAITS = 8
"""Short waits for further pre-copied pages between two checks for the keeper's orders."""
MANY = 100_000
"""The maximum number of ranges in one message."""
NO_MEMORY_S = 0.05
"""Seconds between two attempts to install a page for which the kernel has no memory."""


class Pager:
    """The pager of one guest. ``say`` sends a message to the keeper, and ``reconnect`` starts reconnecting to the page source."""

    def __init__(
        self, listener: socket.socket | None, say: Callable[[Message], None], reconnect: Callable[[], None], log: EventLog
    ) -> None:
        self.listener, self.say, self.reconnect = listener, say, reconnect
        self.criu: socket.socket | None = None
        self.demand: Stream | None = None
        self.push: Stream | None = None
        self.poll = select.epoll()
        if listener is not None:
            self.poll.register(listener, select.EPOLLIN)
        self.guest = GuestSpaces(log, self.poll, lambda: say(Forked()))
        self.asked: dict[tuple[int, int], float] = {}
        self.store = PageStore()
        self.complete = False  # the source has sent everything on this connection
        self.whole = False  # all that was missing is here, in its place or in the store: the source is not needed any more
        self.released = False  # the source knows that it is not needed
        self.placing = False  # what is in the store goes where it belongs
        self.pushing = False
        self.over = False
        self.counts = {"faults": 0, "demanded": 0, "zeros": 0, "bytes": 0, "stored": 0}
        self.latencies: list[float] = []
        self._took_over_whole = False
        self._last_received = time.monotonic()
        self._unpacked = Unpacked()
        self._page = mmap.mmap(-1, FEED)
        self._page_address = ctypes.addressof(ctypes.c_char.from_buffer(self._page))

    # -- the loop --------------------------------------------------------------------------------------------------------------

    def ready(self, seconds: float) -> list[int]:
        """Wait up to ``seconds``, and return the descriptors that are ready."""
        more = {s.sock.fileno() for s in (self.demand, self.push) if s is not None and s.more and not self.whole}
        return list(more.union(fd for fd, _ in self.poll.poll(0 if more else seconds)))

    def step(self, fds: list[int]) -> None:
        """Handle the ready descriptors, faults first, then install some pages from the store."""
        if self.listener is not None and self.listener.fileno() in fds:
            self.criu, _ = self.listener.accept()
            self.poll.register(self.criu, select.EPOLLIN)
        if self.criu is not None and self.criu.fileno() in fds:
            self._read_criu(self.criu)
        # faults and events first: somebody waits
        for fd in fds:
            if fd in self.guest.owner:
                self.guest.drain(fd)
        self._serve_faults()
        for stream in (self.demand, self.push):
            if stream is not None and stream.sock.fileno() in fds:
                self._receive(stream)
                self._serve_faults()
        if self.complete and not self.asked and not self.whole:
            self._check_whole()
        if self.placing and (self.push is None or self.push.sock.fileno() not in fds):  # network input has priority
            self._feed()
            if not self.pushing:
                os.sched_yield()  # CRIU and the keeper, for whom the guest waits, may have been woken on this CPU

    @property
    def idle(self) -> bool:
        """Whether the pager has no work until a descriptor becomes ready."""
        return not (self.placing and any(True for _ in self.store.chunks(PAGE)))

    # -- CRIU ------------------------------------------------------------------------------------------------------------------

    def _read_criu(self, s: socket.socket) -> None:
        word = s.recv(4, socket.MSG_WAITALL)
        if len(word) < 4:
            self.poll.unregister(s)
            s.close()
            self.criu = None
            return
        (pid,) = struct.unpack("<i", word)
        if pid == FIN:
            self.placing = True  # until the guest may run nobody misses a page, and each one that is there by then spares it a wait
            self.say(Restored(processes=len(self.guest.owner)))
        elif pid > 0:
            _, fds, _, _ = socket.recv_fds(s, 1, 1)
            self.guest.adopt(fds[0], pid)

    def take_over(self, holder: int, old: EventLog, *, whole: bool) -> None:
        """Continue the work of a dead pager. With ``whole``, its page store has all pages that are not installed yet."""
        self.guest.take_over(holder, old)
        if whole:
            self.whole = self.complete = self._took_over_whole = True
            self.store.adopt(holder)

    # -- the guest's faults ----------------------------------------------------------------------------------------------------

    def _serve_faults(self) -> None:
        while self.guest.faults:
            fd, addr = self.guest.faults.popleft()
            if fd in self.guest.owner:
                self.counts["faults"] += 1
                self._fault(fd, addr)

    def _fault(self, fd: int, addr: int) -> None:
        index = self.guest.owner[fd]
        piece = self.guest.spaces[index].find(fd, addr, PAGE)
        if piece is None:
            self._zero(fd, addr)
        elif self.store.find(index, piece.source, PAGE):
            near = self.store.around(index, piece.source)
            self._place_stored(index, piece.source, PAGE)  # somebody waits
            for start, end in subtract(near, [(piece.source, piece.source + PAGE)]):
                for at in range(start, end, FEED):
                    self._place_stored(index, at, min(FEED, end - at))
        elif self._took_over_whole:
            self._zero(fd, addr)  # neither in its place nor in the store: it holds nothing, as the dead one had been told
        elif self.whole:
            self.say(Lost(why=f"the page at {addr:#x} is missing though all had arrived"))
        elif (index, piece.source) not in self.asked:
            self.asked[index, piece.source] = time.monotonic()
            self._request(index, piece.source)

    def _zero(self, fd: int, addr: int) -> None:
        _, e = uffd.zeropage(fd, addr, PAGE)
        if e == errno.EAGAIN:
            self.guest.let_change(fd)
            self.guest.faults.append((fd, addr))  # what we have read meanwhile may have changed what is there
        elif e == errno.ESRCH:
            self.guest.close(fd)
        elif e:
            uffd.wake(fd, addr, PAGE)  # it is there already, or nothing is mapped any more
        else:
            self.counts["zeros"] += 1

    def _place(self, index: int, source: int, where: int, length: int) -> None:
        """Install the source's pages at ``source``, buffered at our address ``where``, in every address space that lacks them."""
        self._put(index, source, length, lambda space, start, at, size: uffd.copy(space, start, where + at - source, size))

    def _put(self, index: int, source: int, length: int, put: Callable[[int, int, int, int], tuple[int, int]]) -> None:
        """Call ``put(userfaultfd, guest address, source address, bytes)`` for every place where these source pages are missing."""
        spaces = self.guest.spaces.get(index)
        if spaces is None:
            raise wire.WireError(f"received pages of the unknown process {index}")
        single = lacks_memory = False
        while places := spaces.places(source, source + length):
            p = places[0]
            done, e = put(p.space, p.start, p.source, PAGE if single else p.end - p.start)
            if done:
                spaces.arrived(p.space, p.start, p.start + done)
            at, single = p.start + done, False
            if e == errno.EAGAIN:
                if not done:
                    self.guest.let_change(p.space)
            elif e == errno.ENOENT and (uffd.changing(p.space) or self.guest.drain(p.space)):
                self.guest.let_change(p.space)  # the kernel looks for the area first: it may have been moved just now, and that is not read
            elif e == errno.ENOENT and p.end - p.start > PAGE:
                single = True  # it takes one area at a time, and there may be several
            elif e in (errno.EEXIST, errno.ENOENT):
                spaces.arrived(p.space, at, at + PAGE)
                uffd.wake(p.space, at, PAGE)
            elif e == errno.ESRCH:
                self.guest.close(p.space)
            elif e == errno.ENOMEM:
                if not lacks_memory:
                    lacks_memory = True
                    log.warning("there is no memory for the guest's page at %#x; waiting for some", at)
                    self.say(NoMemory(on=True))
                self._wait_for_memory()
            elif e:
                raise OSError(e, f"{p.end - p.start} bytes cannot be installed at {p.start:#x}: {os.strerror(e)}")
        if lacks_memory:
            self.say(NoMemory(on=False))

    def _wait_for_memory(self) -> None:
        """Pause, as the guest's own page fault would until memory is freed or the OOM killer ends it. Its munmap waits for us."""
        time.sleep(NO_MEMORY_S)
        for fd in list(self.guest.owner):
            self.guest.drain(fd)

    # -- the source ------------------------------------------------------------------------------------------------------------

    def connected(self, demand: Connection, push: Connection) -> None:
        """Start using new connections to the page source, and repeat the requests that were pending on any earlier ones."""
        for s in (demand, push):
            s.setblocking(False)
            self.poll.register(s, select.EPOLLIN)
        self.demand, self.push = Stream(demand), Stream(push)
        self._last_received = time.monotonic()
        if self.pushing:
            self._send(push, pages.Push(missing=self.missing_ranges()))
            self.asked = dict.fromkeys((k for k in self.asked if self.guest.spaces[k[0]].places(k[1], k[1] + PAGE)), time.monotonic())
        for index, source in self.asked:
            self._request(index, source)

    def start_push(self) -> None:
        """Request all memory, because the guest is running. Without a connection, :meth:`connected` sends the request."""
        self.placing = self.pushing = True
        self._last_received = time.monotonic()
        if self.push is not None and not self.whole:
            self._send(self.push.sock, pages.Push(missing=None))

    def missing_ranges(self) -> list[tuple[int, int, int]]:
        """Return the ranges that are neither installed nor in the page store, as (process index, start, end)."""
        out = [(i, a, b) for i, spaces in self.guest.spaces.items() for a, b in subtract(spaces.left(), self.store.current(i))]
        if len(out) > MANY:  # more than a message holds: what comes twice is dropped
            return [(i, a, b) for i, ranges in self.guest.ranges.items() for a, b in ranges]
        return out

    def _send(self, s: Connection, m: pages.Push) -> None:
        try:
            s.setblocking(True)
            wire.send(s, **m.to_map())
            s.setblocking(False)
        except OSError as e:
            self._disconnected(e)

    def _request(self, index: int, source: int) -> None:
        if self.demand is None:
            return
        self.counts["demanded"] += 1
        try:
            self.demand.sock.sendall(frames.REQUEST.pack(source, index))
        except BlockingIOError:
            self._disconnected(OSError(errno.EAGAIN, "the page source accepts no requests"))
        except OSError as e:
            self._disconnected(e)

    def _receive(self, stream: Stream) -> None:
        waits = 0 if self.guest.ranges else WAITS  # with the layout the restore begins, whose faults must not wait
        try:
            if stream is self.push and not self.pushing and (kept := stream.keep(self.store.plain(), waits=waits)):
                self.store.bytes += kept
                self._last_received = time.monotonic()
            for n, f in enumerate(stream.frames(), 1):
                self._last_received = time.monotonic()
                self._frame(f)
                if n % FRAMES == 0 and stream is self.push:
                    self._serve_urgent()
        except (OSError, EOFError) as e:
            if not self.over:
                self._disconnected(e)

    def _serve_urgent(self) -> None:
        """Serve new faults and demanded pages in the middle of a long run of pushed frames."""
        for fd in list(self.guest.owner):
            self.guest.drain(fd)
        self._serve_faults()
        if self.demand is not None:
            self._receive(self.demand)

    def _disconnected(self, why: BaseException) -> None:
        """Drop the broken connections and start reconnecting. Threads that need pages wait meanwhile."""
        if self.demand is None or self.whole:
            return
        if isinstance(why, OSError) and why.errno in (errno.ENOMEM, errno.ENOSPC):  # only so does the source learn of lost pages
            log.warning("there is no memory to receive or store pages (%s); connecting to the page source again", why)
        else:
            log.warning("the connection to the page source broke: %s", why or type(why).__name__)
        for stream in (self.demand, self.push):
            if stream is not None:
                self.poll.unregister(stream.sock)
                stream.close()
        self.demand = self.push = None
        self.complete = False
        self.reconnect()

    def _frame(self, f: Frame) -> None:
        if f.codec is not Codec.RAW and f.kind in (Kind.DATA, Kind.STORE):
            length = raw_length(f)
            if f.kind is Kind.STORE and length >= CHUNK:
                self.store.put_packed(f.process, f.addr, length, f.codec, f.payload[RAW_LENGTH.size :])
                return
            f = self._unpacked.unpack(f, length)
        match f.kind:
            case Kind.DATA:
                self.counts["bytes"] += f.length
                self._place(f.process, f.addr, f.where, f.length)
                if f.length == PAGE and (since := self.asked.pop((f.process, f.addr), None)) is not None:
                    self.latencies.append(time.monotonic() - since)
                else:
                    self._came(f.process, f.addr, f.length)
            case Kind.STORE:
                self.store.put(f.process, f.addr, f.payload)
            case Kind.ZERO:
                self._are_zero(f.process, f.addr, f.addr + f.length * PAGE)
            case Kind.DAMAGED:
                self._put(f.process, f.addr, f.length * PAGE, lambda space, start, _, size: uffd.poison(space, start, size))
                self._came(f.process, f.addr, f.length * PAGE)
            case Kind.STORED:
                self.store.mark(f.process, f.addr, f.addr + f.length * PAGE)
            case Kind.ALL:
                self.complete = True

    def _are_zero(self, index: int, start: int, end: int) -> None:
        """Mark a range as no longer missing, so that present and future faults in it get a zero page."""
        spaces = self.guest.spaces[index]
        waiting = [k for k in self.asked if k[0] == index and start <= k[1] < end]
        for k in waiting:
            self.asked.pop(k)
            self.guest.faults.extend((p.space, p.start) for p in spaces.places(k[1], k[1] + PAGE))
        for p in spaces.places(start, end):
            spaces.arrived(p.space, p.start, p.end)

    # -- the page store --------------------------------------------------------------------------------------------------------

    def _place_stored(self, index: int, addr: int, length: int) -> None:
        try:
            self.store.read(index, addr, memoryview(self._page)[:length])
        except DecompressionError as e:
            self.say(Lost(why=f"the pages at {addr:#x} cannot be read: {e}"))
            raise wire.WireError(str(e)) from e
        self._place(index, addr, self._page_address, length)
        self.store.forget(index, addr, length)
        self.counts["stored"] += length
        self._came(index, addr, length)

    def _came(self, index: int, addr: int, length: int) -> None:
        for asked in [k for k in self.asked if k[0] == index and addr <= k[1] < addr + length]:
            del self.asked[asked]

    def _feed(self) -> None:
        """Install one chunk from the page store."""
        for r in self.store.chunks(FEED):
            self._place_stored(r.process, r.start, r.end - r.start)
            return

    # -- the end ---------------------------------------------------------------------------------------------------------------

    @property
    def missing(self) -> int:
        """Bytes that have not arrived."""
        if self.whole:
            return 0
        return max(0, sum(m.bytes for s in self.guest.spaces.values() for m in s.missing.values()) - self.store.held)

    def _check_whole(self) -> None:
        """After the source has sent everything, check that each page is installed or stored, and if so report ``whole``.

        From then on the guest depends neither on the source nor on this process, because the fd holders keep the page store.
        """
        if rest := self.missing_ranges()[:16]:  # none, if the source has done its work
            for index, start, _ in rest:
                self.asked[index, start] = time.monotonic()
                self._request(index, start)
            return
        self.store.keep_current()
        self.whole = True
        for stream in (self.demand, self.push):
            if stream is not None:
                self.poll.unregister(stream.sock)  # nothing more comes on them
        self.say(Whole(**self._figures()))  # the source is released only after the keeper has acknowledged this

    def release_source(self, s: Connection | None = None) -> bool:
        """Tell the source, on ``s`` or the push connection, that its memory is no longer needed. Return whether that succeeded."""
        if s is None:
            if self.push is None:
                return False
            s = self.push.sock
        try:
            s.setblocking(True)
            wire.send(s, **pages.All(faults=self.counts["faults"]).to_map())
            s.shutdown(socket.SHUT_WR)
        except OSError:
            return False
        self.released = True
        return True

    def _figures(self) -> dict[str, int]:
        ordered = sorted(self.latencies)
        return self.counts | {"fault_p50_us": round((ordered[len(ordered) // 2] if ordered else 0.0) * 1e6)}

    @property
    def silent(self) -> float:
        """Seconds since the last data from the source, or 0 if no data is expected."""
        owes = self.pushing and not self.whole
        return time.monotonic() - self._last_received if owes else 0.0

    def finished(self) -> bool:
        """Return whether all pages are installed, or no address space is left."""
        if not self.pushing or self.over:
            return self.over
        if not self.guest.owner:
            return True
        return self.whole and not self.asked and self.idle and not self.guest.faults

    def finish(self) -> None:
        """Close the userfaultfds, release the source if that has not happened yet, and report the statistics."""
        self.over = True
        for fd in list(self.guest.owner):
            self.guest.close(fd)
        if not self.released:
            self.release_source()
        self.say(All(**self._figures()))
