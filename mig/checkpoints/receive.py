"""Receive an incremental checkpoint onto home's disk: memory while the guest runs, then the images, then the pages dirtied meanwhile.

The host serves memory as for a move (:mod:`mig.memory.source_main`).  Home sends it the fingerprints of the pages that it already has,
so only other pages are transferred.  Everything here blocks, and runs in its own threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import select
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

from mig import eventloop, timeouts, wire
from mig.checkpoints.disk import CheckpointDir, State
from mig.criu import images
from mig.errors import MigError
from mig.kernel import clocks, pidfd
from mig.memory.checkpoint_pages import WINDOW, Damaged, Memory
from mig.memory.frames import PAGE, Codec, Kind
from mig.memory.pager.stream import Frame, Stream, Unpacked, raw_length
from mig.memory.ranges import intersect, join
from mig.memory.source.fingerprints import Fingerprints
from mig.messages import pages
from mig.messages.message import read
from mig.messages.migration import Images, MemorySource, PagesAhead, Ready
from mig.migration.peer import receive_images
from mig.model import ProcessFacts
from mig.trust import direct, links

log = logging.getLogger(__name__)

_HOMES = ("pid", "uid", "gid", "uids", "gids", "groups", "rights", "privileges", "hostname", "domainname")
"""The process facts for which home's values override those that the host sends."""
_AT_ONCE = 256
"""Blocks of fingerprints in one message: 2 MiB."""
_LOOK_S = 1.0


class PageReceiver:
    """The receiver of one checkpoint's pages into ``memory``.  ``pids`` are the guest's processes, in the order of their indices."""

    def __init__(self, memory: Memory, source: MemorySource, pids: list[int]) -> None:
        self.memory = memory
        self.places = {index: int(pid) for index, pid in enumerate(pids)}
        self.received = 0
        """Bytes of memory received so far."""
        self.error: Exception | None = None
        self.known = Fingerprints(memory.key)
        memory.key = self.known.key
        self._there: dict[int, list[tuple[int, int]]] = {}
        self._unpacked = Unpacked()
        self._whole = False
        self._line = self._greet(source)
        self._stream = Stream(self._line)
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _greet(self, source: MemorySource) -> direct.Connection:
        addr = links.addresses().of(source.node) or source.addr
        key = source.token if source.signs else None
        line = direct.dial(source.node, addr, source.port, key, timeout=timeouts.PAGER_CONNECTS(), dead_after=timeouts.SILENCE())
        try:
            known = [
                (index, number, prints) for index, pid in self.places.items() for number, prints in self.memory.prints.get(pid, {}).items()
            ]
            parts = [known[i : i + _AT_ONCE] for i in range(0, len(known), _AT_ONCE)]
            wire.send(line, **pages.Greeting(token=source.token, role="push", key=self.known.key, known=len(parts)).to_map())
            for part in parts:
                wire.send(line, **pages.Known(blocks=part).to_map())
            for index, number, prints in known:
                self.known.put(index, number, prints)
        except BaseException:
            line.close()
            raise
        line.setblocking(False)
        return line

    def start(self, failed: Callable[[], None]) -> None:
        """Start the receiving thread, which calls ``failed`` on an error."""
        self._failed = failed
        self._thread.start()

    def _run(self) -> None:
        try:
            poll = select.poll()
            poll.register(self._line, select.POLLIN)
            while not self._whole:
                if not self._stream.more:
                    poll.poll(_LOOK_S * 1000)
                files = {p << 47 - WINDOW | w: fd for p, w, fd in self._files()}
                self.received += self._stream.keep(files, window=WINDOW, known=self.known.handle)
                for f in self._stream.frames():
                    self._frame(f)
        except Exception as e:  # whatever it is, somebody waits for us
            self.error = e
            self._failed()

    def _files(self) -> list[tuple[int, int, int]]:
        indices = {pid: index for index, pid in self.places.items()}
        return [(indices[pid], window, fd) for (pid, window), fd in self.memory.open_files().items() if pid in indices]

    def _frame(self, f: Frame) -> None:
        match f.kind:
            case Kind.STORE | Kind.DATA:
                if f.codec is not Codec.RAW:
                    f = self._unpacked.unpack(f, raw_length(f))
                self.memory.write(self._pid(f), f.addr, f.payload)
                self.known.split(f.process, f.addr, f.payload, keep=True)
                self.received += f.length
                if f.kind is Kind.DATA:
                    self._there.setdefault(f.process, []).append((f.addr, f.addr + f.length))
            case Kind.STORED:
                self._there.setdefault(f.process, []).append((f.addr, f.addr + f.length * PAGE))
            case Kind.DAMAGED:
                raise MigError(f"the page at {f.addr:#x} is damaged on the host")
            case Kind.ALL:
                self._whole = True

    def _pid(self, f: Frame) -> int:
        if (pid := self.places.get(f.process)) is None or f.addr % PAGE or f.length % PAGE:
            raise wire.WireError(f"{f.length} bytes at {f.addr:#x} of process {f.process}, which is not part of this checkpoint")
        return pid

    def finish(self, lacking: list[Any]) -> int:
        """Receive and sync the remaining pages of the ranges that the images are ``lacking``, and return the memory's size.

        Raises any error of the receiving thread.
        """
        self.places = self.places | {int(index): int(pid) for index, pid, _ in lacking}  # a new one: the other thread looks at it
        wire.send(self._line, **pages.Push().to_map())
        self._thread.join()
        if self.error is not None:
            raise self.error
        wire.send(self._line, **pages.All().to_map())
        there = {
            int(pid): intersect(join(self._there.get(int(index), ())), join((int(a), int(b)) for a, b in ranges))
            for index, pid, ranges in lacking
        }
        self.memory.finish(there, self.known, {pid: index for index, pid in self.places.items()})
        return self.memory.size

    def close(self, *, whole: bool) -> None:
        """Close the connection and wait for the thread.  Unless the checkpoint is ``whole``, keep the received pages for the next one."""
        with contextlib.suppress(OSError):
            self._line.shutdown(socket.SHUT_RDWR)
        if self._thread.is_alive():
            self._thread.join()
        self._line.close()
        if not whole and (self.error is None or isinstance(self.error, (EOFError, ConnectionError))):  # else who knows what was written
            with contextlib.suppress(OSError):
                self.memory.give_up(self.known, {pid: index for index, pid in self.places.items()})
        self.memory.close()


class CheckpointReceiver:
    """The receiver of the checkpoint ``number`` of a guest that runs on the node ``where`` with ``size`` bytes of memory.

    ``facts`` describes the guest as home knows it; the host is not trusted with its identity.  ``ahead`` returns the offsets of its
    clocks (:mod:`mig.agent.clocks`).
    """

    def __init__(
        self, kept: CheckpointDir, number: int, where: str, facts: ProcessFacts, size: int, ahead: Callable[[], clocks.Pair]
    ) -> None:
        self.kept, self.number, self.where, self.facts, self.size = kept, number, where, facts, size
        self._ahead = ahead
        self.why = ""
        """The reason why the checkpoint was aborted, if it was."""
        self.connection: socket.socket | None = None
        """The connection from the guest's keeper."""
        self.manifest: list[Any] | None = None
        """The manifest of the guest's files, set once the guest is frozen."""
        self.warnings: list[str] = []
        """As in :class:`State`, like ``unreliable`` and ``pid_ranges``; set with the manifest."""
        self.unreliable, self.pid_ranges = False, list[list[int]]()
        self.frozen_at: tuple[float, clocks.Pair] | None = None
        """The wall time and the guest's clocks at the mark.  Its pages may take minutes longer, while it runs again."""
        self.sync: Callable[[list[Any]], None] = lambda manifest: None
        """A callback that syncs the file copies that the manifest refers to."""
        self._pages: PageReceiver | None = None
        self._memory: Memory | None = None

    @property
    def progress(self) -> int:
        """A counter that grows as long as data arrives."""
        return self._pages.received if self._pages is not None else 0

    def now(self) -> tuple[float, clocks.Pair]:
        """Return the wall time and the guest's clocks."""
        return time.time(), clocks.now(self._ahead())

    def abort(self, why: str) -> None:
        """Abort the checkpoint by shutting down the keeper's connection.  Idempotent, and callable from any thread."""
        self.why = self.why or why
        if self._memory is not None:
            self._memory.stopped = True
        self._hang_up()

    def _hang_up(self) -> None:
        if self.connection is not None:
            with contextlib.suppress(OSError):
                self.connection.shutdown(socket.SHUT_RDWR)

    def receive(self) -> int:
        """Receive the checkpoint, acknowledge it once it is complete, and return its size.  After a failure its pages are kept for the
        next one.
        """
        assert self.connection is not None
        whole = False
        try:
            size = eventloop.run(self._receive(self.connection))
            whole = True
            return size
        except (OSError, EOFError) as e:
            if self._pages is not None and self._pages.error is not None:
                raise self._pages.error from e
            raise
        finally:
            if self._pages is not None:
                self._pages.close(whole=whole)
            if not whole:
                self.kept.abort(self.number)
            self.connection.close()

    async def _receive(self, conn: socket.socket) -> int:
        m = await wire.arecv(conn)
        if (ahead := read(m, PagesAhead)) is not None:
            self._pages = await asyncio.to_thread(self._begin, ahead)
            m = await wire.arecv(conn)
        head = Images.from_map(m)
        assert head.facts is not None
        facts = dataclasses.replace(head.facts, **{name: getattr(self.facts, name) for name in _HOMES})
        facts.pid = facts.pid or head.facts.pid  # after the root's exit, the host chooses the process that stands in for it
        if (self._pages is None) != (head.lacking is None):
            raise wire.WireError("the images and the memory that was sent ahead do not belong together")
        img = self.kept.begin(self.number, sum(int(size) for _, size in head.files), memory=self._pages is not None)
        await receive_images(conn, head.files, str(img))
        images.forget_sizes(str(img))
        memory = await asyncio.to_thread(self._pages.finish, head.lacking) if self._pages is not None and head.lacking is not None else 0
        rest = {int(k): bytes(v) for k, v in head.rest.items()}
        taken, its_clocks = self.frozen_at or self.now()
        state = State(facts, taken, self.where, rest, head.settings, head.uses, head.lacking, sockets=head.sockets)
        state.clocks, state.ahead, state.boot = list(its_clocks), list(self._ahead()), pidfd.boot_id()
        state.files, state.warnings, state.unreliable = self.manifest, self.warnings, self.unreliable
        state.pid_ranges = self.pid_ranges
        self.sync(self.manifest or [])
        size = self.kept.finish(self.number, state, memory)
        await wire.asend(conn, **Ready().to_map())
        return size

    def _begin(self, ahead: PagesAhead) -> PageReceiver:
        """Prepare a memory store that equals the last checkpoint's, and start receiving the pages that differ."""
        last = self.kept.last_memory()
        memory = self._memory = self.kept.memory_for(self.number, self.size)
        memory.begin()
        if last is not None:
            try:
                memory.follow(last)
            except Damaged as e:
                log.error("the last checkpoint cannot serve as the base of the next one: %s", e.message)
                memory.clear()
            finally:
                last.close()
        found = PageReceiver(memory, ahead.source, ahead.pids)
        found.start(self._hang_up)
        return found
